"""Translate between the `hard` limits of a ResourceQuota and the limits of a raftalloc quota.

For example, `requests.cpu: "2"` and `pods: "10"` correspond to `{"cpu": 2000, "allocations": 10}`.
"""

from fractions import Fraction
from math import ceil
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.quantities import AMOUNT_MAX, DEVICE_UNITS, GPU
from raftalloc.integrations.kubernetes.model.devices import GPU_DRIVERS
from raftalloc.integrations.kubernetes.model.quantities import GPU_RESOURCES, parse_quantity

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from raftalloc.api.v1 import quotas_pb2

ALLOCATIONS: Final = "allocations"
"""The key in `Limits` for a quota's `allocations_max`, which corresponds to the number of pods."""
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
"""A burst factor of 1, in thousandths."""


def import_limits(
    hard_limits: Iterable[Mapping[str, str]],
    rounding: Mapping[str, int] = {},
    gpu_classes: Iterable[str] = (),
) -> Limits:
    """Return the tightest limits of several ResourceQuotas. The GPUs of all vendors and classes add up.

    `rounding` is added to the limits. It has the bytes, by kind, that raftalloc charges beyond what
    Kubernetes counts, because it rounds each pod up to a MiB.
    """
    tightest: dict[str, Fraction] = {}
    for hard in hard_limits:
        for key, text in hard.items():
            name = _ALIASES.get(key, key)
            amount = parse_quantity(text)
            tightest[name] = min(amount, tightest.get(name, amount))
    limits: Limits = {}
    for kind, names in (_NAMES | {GPU: _gpu_limit_names(tightest, gpu_classes)}).items():
        amounts = [tightest[name] for name in names if name in tightest]
        if not amounts:
            continue
        total = sum(amounts, Fraction())
        if any(amounts):  # A limit of 0 must stay 0.
            total += rounding.get(kind, 0)
        unit = parse_quantity(f"1{_UNITS[kind]}")
        limits[kind] = min(ceil(total / unit), AMOUNT_MAX)
    return limits


def _gpu_limit_names(limited: Container[str], gpu_classes: Iterable[str]) -> tuple[str, ...]:
    """Return the names whose limits add up to `gpu`.

    A limit on a narrower class, such as MIG devices, says nothing about the other GPUs. So it counts
    only beside a limit on a vendor's GPUs.
    """
    by_class = {name: f"{name}.deviceclass.resource.k8s.io/devices" for name in gpu_classes}
    general = (*_NAMES[GPU], *(by_class[name] for name in GPU_DRIVERS if name in by_class))
    if not any(name in limited for name in general):
        return ()
    return (*_NAMES[GPU], *by_class.values())


def export_limits(limits: Limits) -> dict[str, str]:
    """Return the `hard` limits of a ResourceQuota, which counts only whole GPUs."""
    return {
        name: _to_quantity(kind, limit) for kind, limit in limits.items() for name in _NAMES[kind]
    }


def _to_quantity(kind: str, limit: int) -> str:
    if kind == GPU:
        return str((limit + DEVICE_UNITS - 1) // DEVICE_UNITS)
    return f"{limit}{_UNITS[kind]}"


def is_same_hard(first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    """Compare by value, because the API server rewrites 2000m as 2."""
    return first.keys() == second.keys() and all(
        parse_quantity(first[name]) == parse_quantity(second[name]) for name in first
    )


def configured_limits(quota: quotas_pb2.QuotaUsage | None) -> Limits:
    """Return the limits that are set on the quota itself, without adjustments or bursts."""
    if quota is None:
        return {}
    limits = {
        usage.kind: usage.limit for usage in quota.kinds if usage.limited and usage.kind in _NAMES
    }
    if quota.allowance.HasField("allocations_max"):
        limits[ALLOCATIONS] = quota.allowance.allocations_max
    return limits


def effective_limits(ancestry: Iterable[quotas_pb2.QuotaUsage]) -> Limits:
    """Return the most that a quota and its ancestors can allow, with adjustments and bursts."""
    tightest: Limits = {}
    for quota in ancestry:
        if quota.allowance.soft:  # A soft limit is only reported, not enforced.
            continue
        limits = configured_limits(quota)
        for usage in quota.kinds:
            if usage.kind in limits:
                # `limit_now` is set while an adjustment rule has changed the limit.
                limit = usage.limit_now if usage.HasField("limit_now") else usage.limit
                limits[usage.kind] = limit * max(quota.allowance.burst, _NO_BURST) // _NO_BURST
        for kind, limit in limits.items():
            tightest[kind] = min(limit, tightest.get(kind, AMOUNT_MAX))
    return tightest


def replace_limits(quota: quotas_pb2.QuotaNode, limits: Limits) -> None:
    """Set or remove each limit that both systems know, and keep all other settings."""
    for kind in _NAMES:
        quota.limits.pop(kind, None)
    quota.limits.update({kind: limit for kind, limit in limits.items() if kind != ALLOCATIONS})
    quota.allowance.ClearField("allocations_max")
    if ALLOCATIONS in limits:
        quota.allowance.allocations_max = limits[ALLOCATIONS]
