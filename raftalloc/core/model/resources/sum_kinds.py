"""Sum kinds, such as `disk.*`, which stands for `disk` and all its subtypes. Only limits name one."""

from __future__ import annotations

import re
from typing import Final

from raftalloc.core.model.quantities import GPU, Vector, base_kind
from raftalloc.core.model.resources.custom_kinds import is_kind
from raftalloc.core.model.resources.gpu_models import is_model_kind, requested_kind

_SUFFIX: Final = ".*"
_KUBERNETES_KIND: Final = re.compile(r"cpu\.pods|memory\.hugepages-.+|cpu\.(.+_.+|rdma)_.+")
"""Pod slots, huge pages and extended resources (`example.com/fpga`, `rdma/hca`), but not `cpu.x86_64`."""


def is_sum_kind(kind: str) -> bool:
    base = base_kind(kind)
    return kind == base + _SUFFIX and base != GPU and is_kind(base)


def is_derived_kind(kind: str) -> bool:
    """Return whether a kind only repeats the usage of others, for the sake of quotas."""
    return is_model_kind(kind) or is_sum_kind(kind)


def sum_kind_of(kind: str) -> str:
    """Return the name of the sum that would include a kind, or "" if none can."""
    if is_derived_kind(kind) or _KUBERNETES_KIND.fullmatch(kind):
        return ""
    return base_kind(kind) + _SUFFIX


def counts_against(kind: str, limited: str) -> bool:
    """Return whether a requested kind may count against a limit on any sort of kind."""
    if limited.endswith(_SUFFIX):
        return sum_kind_of(kind) == limited
    return kind == requested_kind(limited)


def amount_against(demand: Vector, limited: str) -> int:
    """Return the most that a demand counts against a limit."""
    return sum(amount for kind, amount in demand if counts_against(kind, limited))
