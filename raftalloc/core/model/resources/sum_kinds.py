"""Sum kinds, such as `disk.*`, which stands for `disk` and all its subtypes. Only limits name one."""

import re
from collections.abc import Collection
from typing import Final

from raftalloc.core.model.quantities import GPU, Vector, base_kind
from raftalloc.core.model.resources.custom_kinds import is_kind
from raftalloc.core.model.resources.gpu_models import is_model_kind, requested_kind

_SUFFIX: Final = ".*"
POD_SLOTS: Final = "cpu.pods"
"""Every Kubernetes node offers this kind, and every pod takes one. It is in no sum."""
_KUBERNETES_NAME: Final = re.compile(r"memory\.hugepages-.+|cpu\.(.+_.+|rdma)_.+")


def is_sum_kind(kind: str) -> bool:
    base = base_kind(kind)
    return kind == base + _SUFFIX and base != GPU and is_kind(base)


def is_derived_kind(kind: str) -> bool:
    """Return whether a kind only repeats the usage of others, for the sake of quotas."""
    return is_model_kind(kind) or is_sum_kind(kind)


def has_kubernetes_name(kind: str) -> bool:
    """Return whether a kind is named like huge pages or an extended resource (`example.com/fpga`, `rdma/hca`)."""
    return bool(_KUBERNETES_NAME.fullmatch(kind))


def kubernetes_kinds(kinds: Collection[str]) -> list[str]:
    """Return the huge pages and extended resources among the kinds of one node or request."""
    return list(filter(has_kubernetes_name, kinds)) if POD_SLOTS in kinds else []


def sum_kind_of(kind: str) -> str:
    """Return the sum that includes a kind unless it comes from Kubernetes, or "" if none can."""
    if is_derived_kind(kind) or kind == POD_SLOTS:
        return ""
    return base_kind(kind) + _SUFFIX


def counts_against(kind: str, limited: str) -> bool:
    """Return whether a requested kind may count against a limit on any sort of kind."""
    if limited.endswith(_SUFFIX):
        return sum_kind_of(kind) == limited
    return kind == requested_kind(limited)


def amount_against(demand: Vector, limited: str) -> int:
    """Return the most that a demand counts against a limit."""
    unsummed = kubernetes_kinds(dict(demand)) if limited.endswith(_SUFFIX) else ()
    counted = (pair for pair in demand if pair[0] not in unsummed)
    return sum(amount for kind, amount in counted if counts_against(kind, limited))
