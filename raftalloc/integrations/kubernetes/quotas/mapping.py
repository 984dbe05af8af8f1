"""Translate between the `hard` limits of a ResourceQuota and the limits of a raftalloc quota."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.quantities import AMOUNT_MAX, DEVICE_UNITS, GPU
from raftalloc.integrations.kubernetes.model.quantities import GPU_RESOURCES, parse_quantity

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from fractions import Fraction

    from raftalloc.api.v1 import quotas_pb2

ALLOCATIONS: Final = "allocations"
"""Stands for `allocations_max` among the kinds."""
Limits = dict[str, int]
"""Canonical units by kind, for the kinds that both systems know."""

_NAMES: Final = {
    "cpu": ("requests.cpu",),
    "memory": ("requests.memory",),
    "disk": ("requests.ephemeral-storage",),
    GPU: tuple(f"requests.{name}" for name in GPU_RESOURCES),
    ALLOCATIONS: ("pods",),
}
_UNITS: Final = {"cpu": "m", "memory": "Mi", "disk": "Mi", GPU: "m", ALLOCATIONS: ""}
"""The suffix of a Kubernetes quantity in canonical units."""
_ALIASES: Final = {name: f"requests.{name}" for name in ("cpu", "memory", "ephemeral-storage")}
_NO_BURST: Final = 1000


def import_limits(
    hard_limits: Iterable[Mapping[str, str]], rounding: Mapping[str, int] = {}
) -> Limits:
    """Return the tightest limits of several ResourceQuotas. The GPUs of all vendors add up.

    `rounding` has the bytes by which pods are charged more than Kubernetes counts, by kind.
    """
    tightest: dict[str, Fraction] = {}
    for hard in hard_limits:
        for key, text in hard.items():
            name = _ALIASES.get(key, key)
            amount = parse_quantity(text)
            tightest[name] = min(amount, tightest.get(name, amount))
    return {
        kind: min(
            ceil(
                sum(amounts, rounding.get(kind, 0) if any(amounts) else 0)
                / parse_quantity(f"1{_UNITS[kind]}")
            ),
            AMOUNT_MAX,
        )
        for kind, names in _NAMES.items()
        if (amounts := [tightest[name] for name in names if name in tightest])
    }


def export_limits(limits: Limits) -> dict[str, str]:
    """Return the `hard` limits of a ResourceQuota, which counts only whole GPUs."""
    return {
        name: str(-(-limit // DEVICE_UNITS)) if kind == GPU else f"{limit}{_UNITS[kind]}"
        for kind, limit in limits.items()
        for name in _NAMES[kind]
    }


def is_same_hard(first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    """Compare by value, because the API server rewrites 2000m as 2."""
    return first.keys() == second.keys() and all(
        parse_quantity(first[name]) == parse_quantity(second[name]) for name in first
    )


def configured_limits(quota: quotas_pb2.QuotaUsage | None) -> Limits:
    """Return a quota's own settings."""
    if quota is None:
        return {}
    limits = {each.kind: each.limit for each in quota.kinds if each.limited and each.kind in _NAMES}
    if quota.allowance.HasField("allocations_max"):
        limits[ALLOCATIONS] = quota.allowance.allocations_max
    return limits


def effective_limits(ancestry: Iterable[quotas_pb2.QuotaUsage]) -> Limits:
    """Return the most that a quota and its ancestors can allow, with adjustments and bursts."""
    tightest: Limits = {}
    for quota in ancestry:
        if quota.allowance.soft:
            continue
        limits = configured_limits(quota)
        for each in quota.kinds:
            if each.kind in limits:
                limit = each.limit_now if each.HasField("limit_now") else each.limit
                limits[each.kind] = limit * max(quota.allowance.burst, _NO_BURST) // _NO_BURST
        for kind, limit in limits.items():
            tightest[kind] = min(limit, tightest.get(kind, AMOUNT_MAX))
    return tightest


def replace_limits(node: quotas_pb2.QuotaNode, limits: Limits) -> None:
    """Set or remove each limit that both systems know, and keep all other settings."""
    for kind in _NAMES:
        node.limits.pop(kind, None)
    node.limits.update({kind: limit for kind, limit in limits.items() if kind != ALLOCATIONS})
    node.allowance.ClearField("allocations_max")
    if ALLOCATIONS in limits:
        node.allowance.allocations_max = limits[ALLOCATIONS]
