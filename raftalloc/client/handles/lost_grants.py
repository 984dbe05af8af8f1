"""Remember the GPU grants that this process has lost, so that its requests may have those cards again.

The cluster withholds such a card while the process fills it. All managers of a process share the record.
While its block is open, a grant counts only inside that block, which may have given the card to a child process.
"""

import os
from collections import OrderedDict
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.core.model.quantities import DEVICE_UNITS, FORMER_GRANTS_MAX, GPU

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftalloc.api.v1 import allocator_pb2, types_pb2


class _Grant(NamedTuple):
    """The time tells clusters apart."""

    allocation_id: int
    fencing_token: int
    granted_ms: int

    @classmethod
    def of(cls, allocation: types_pb2.Allocation) -> _Grant:
        return cls(allocation.id, allocation.fencing_token, allocation.granted_ms)


@dataclass(slots=True)
class _Loss:
    cards: set[tuple[str, int]]
    """The node and number of each card that may be withheld."""
    has_open_block: bool


_LOST: Final[OrderedDict[_Grant, _Loss]] = OrderedDict()
"""Several threads use it, in single operations."""
os.register_at_fork(after_in_child=_LOST.clear)
_IS_FOR_OTHERS: Final = ContextVar("raftalloc_for_other_processes", default=False)


@contextmanager
def for_other_processes() -> Iterator[None]:
    """Make the block's requests wait for a card that an earlier job of this process still fills."""
    token = _IS_FOR_OTHERS.set(True)
    try:
        yield
    finally:
        _IS_FOR_OTHERS.reset(token)


def record_lost(allocation: types_pb2.Allocation, *, has_open_block: bool = False) -> None:
    """Remember a grant that has ended or may have. Only the latest `FORMER_GRANTS_MAX` are kept."""
    if allocation.devices and allocation.fencing_token:
        _LOST.setdefault(_Grant.of(allocation), _Loss(_cards(allocation), has_open_block))
        if len(_LOST) > FORMER_GRANTS_MAX:
            _LOST.popitem(last=False)


def record_release(allocation: types_pb2.Allocation) -> None:
    """Let requests outside its block name a grant, if it was lost."""
    if _LOST and (loss := _LOST.get(_Grant.of(allocation))):
        loss.has_open_block = False


def forget(allocation: types_pb2.Allocation) -> None:
    """Forget a grant that has turned out to be live."""
    if _LOST:
        _LOST.pop(_Grant.of(allocation), None)


def forget_regained(allocations: Iterable[types_pb2.Allocation]) -> None:
    """Forget the cards that have since been granted whole, as nothing of them is withheld."""
    for allocation in allocations if _LOST else ():
        if allocation.resources.get(GPU, 0) < DEVICE_UNITS:
            continue
        for grant, loss in _LOST.copy().items():
            if grant.granted_ms < allocation.granted_ms:
                loss.cards.difference_update(_cards(allocation))
                if not loss.cards:
                    _LOST.pop(grant, None)


def name_lost_grants(
    request: allocator_pb2.AllocateRequest, is_in_block_of: Callable[[int], bool]
) -> None:
    """Add the lost grants to a request for GPUs."""
    is_requeued = request.on_preempt == request.ON_PREEMPT_REQUEUE
    if not (_LOST or is_requeued) or _IS_FOR_OTHERS.get() or not _needs_gpu(request):
        return
    request.same_process = is_requeued
    del request.lost_grants[:]
    for grant, loss in list(_LOST.copy().items())[-FORMER_GRANTS_MAX:]:
        if not loss.has_open_block or is_in_block_of(grant.allocation_id):
            request.lost_grants.add(**grant._asdict())


def _needs_gpu(request: allocator_pb2.AllocateRequest) -> bool:
    return (
        GPU in request.resources
        or request.gpu_memory_mib > 0
        or any(GPU in each.resources for each in request.terms.alternatives)
        or any(GPU in each.resources for each in request.terms.roles)
    )


def _cards(allocation: types_pb2.Allocation) -> set[tuple[str, int]]:
    return {(allocation.node_id, device) for device in allocation.devices}
