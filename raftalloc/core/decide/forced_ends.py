"""End the allocations on a node or provider that can no longer keep them."""

from collections.abc import Iterator

from raftalloc.core import work
from raftalloc.core.decide.allocations import build_ended_event
from raftalloc.core.model.events import MIGRATED, Event
from raftalloc.core.model.events.preemption import FOR_GANG, FOR_NODE
from raftalloc.core.preemption.eligibility import Gangs, column, with_other_half
from raftalloc.core.preemption.notices import build_preempting_event
from raftalloc.core.scheduler.requeue import build_requeued_request
from raftalloc.core.state.root import State


def end_all(
    state: State, ids: list[int], reason: str, *, completes_moves: bool = False
) -> Iterator[Event]:
    """End allocations now, and with the rule `forced_ends_requeue` requeue those that asked for it.

    With `completes_moves`, one that lives on in its replacement ends as `MIGRATED`.
    """
    allocations = state.allocations
    rows = [allocations.row(allocation_id) for allocation_id in work.counted(ids, 1)]
    if returning := [row for row in work.counted(rows, 1) if _requeues(state, row)]:
        yield from _give_notice(state, returning)
    for row in rows:
        has_moved = allocations.row(allocations.get(row, "replacement")) >= 0
        requeued = build_requeued_request(state, row) if _requeues(state, row) else None
        yield build_ended_event(state, row, MIGRATED if has_moved and completes_moves else reason)
        if requeued is not None:
            yield requeued


def _give_notice(state: State, rows: list[int]) -> Iterator[Event]:
    """Notify allocations that end now, and give a grace period to the gangs that they leave too small.

    A gang is requeued as a whole only if all its members have a notice when the first ends.
    """
    get = state.allocations.get
    stranded = Gangs(state, column(state, "id") > 0).with_stranded(rows)[len(rows) :]
    for row in work.counted(rows, 1):
        if not get(row, "preempt_ms"):
            yield build_preempting_event(state, row, FOR_NODE, state.now_ms)
    grace_end_ms = state.grace_end_ms
    for row in work.counted(stranded, 1):
        if not get(row, "preempt_ms"):
            yield build_preempting_event(state, row, FOR_GANG, grace_end_ms)


def _requeues(state: State, row: int) -> bool:
    """Return whether an allocation returns to the queue. Half of a migration lives on in the other."""
    is_wanted = state.rules.forced_ends_requeue and state.allocations.get(row, "again") != 0
    return is_wanted and with_other_half(state, row) == [row]
