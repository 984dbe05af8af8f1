"""Extrapolate a start range from the number of similar requests ahead, where none was simulated.

On a busy cluster, the simulations reach only seconds ahead and are outdated before they may run
again. The same traffic gives a good measure of how fast the queue moves.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.core import work
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import Allocate
from raftalloc.service.reads.forecast import HYPOTHETICAL, NOT_READY, TOO_FAR
from raftalloc.service.reads.start_ranges import StartRange

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.analytics.start_intervals import RequestClass, StartIntervals
    from raftalloc.core.model.events import Queued
    from raftalloc.core.state.root import State
    from raftalloc.service.reads.start_ranges import StartRanges


class _Target(NamedTuple):
    request: Allocate | Queued
    queued_ms: int
    deadline_ms: int


def complete_ranges(
    ranges: StartRanges,
    state: State,
    intervals: Mapping[RequestClass, StartIntervals],
    request_ids: Sequence[int],
    request: bytes = b"",
    now_ms: int = 0,
) -> StartRanges:
    """Add the ranges that took too long to simulate, for pending requests or a hypothetical one."""
    now_ms = max(now_ms, state.now_ms)
    targets = {
        request_id: target
        for request_id, target in _find_targets(state, request_ids, request, now_ms).items()
        if ranges.get(request_id).unknown in (NOT_READY, TOO_FAR)
        # Gangs and draws do not wait for the same thing as the rest of their class.
        and not (target.request.gang or target.request.reservation_id)
        and (known := intervals.get(_class_of(target.request)))
        and not known.is_stalled(now_ms - target.queued_ms)
    }
    if not targets:
        return ranges
    found = dict(ranges.by_id)
    for request_id, ahead in work.counted(_count_ahead(state, targets).items(), 5):
        waiting, _, deadline_ms = targets[request_id]
        waits = intervals[_class_of(waiting)].wait_percentiles(ahead)
        plan = state.planned_starts.by_id.get(request_id)
        if plan and not plan.is_overdue_hold and plan.event.start_ms > now_ms:
            waits = [min(each, plan.event.start_ms - now_ms) for each in waits]
        earliest, median, latest = (now_ms + each for each in waits)
        if median <= deadline_ms:
            found[request_id] = StartRange(earliest, median, latest if latest <= deadline_ms else 0)
    return replace(ranges, by_id=found)


def _find_targets(
    state: State, request_ids: Sequence[int], request: bytes, now_ms: int
) -> dict[int, _Target]:
    if request:
        command = entries.decode_entry(request).envelopes[0].command
        assert isinstance(command, Allocate)
        return {HYPOTHETICAL: _Target(command, now_ms, now_ms + command.wait_ms)}
    return {
        each: _Target(pending.queued, pending.queued_ms, pending.queued.deadline_ms)
        for each in request_ids
        if (pending := state.queue.requests.get(each))
    }


def _count_ahead(state: State, targets: Mapping[int, _Target]) -> dict[int, int]:
    """Count the members in each target's class with a higher priority, or the same and older."""
    by_class = {_class_of(each.request): Counter[int]() for each in targets.values()}
    older = {}
    for request_id, pending in work.counted(state.queue.requests.items(), 1):
        queued = pending.queued
        if (by_priority := by_class.get(_class_of(queued))) is not None:
            older[request_id] = by_priority[queued.priority]
            by_priority[queued.priority] += pending.remaining
    ahead = {}
    for request_id, (request, _, _) in targets.items():
        counts = by_class[_class_of(request)]
        higher = sum(count for priority, count in counts.items() if priority > request.priority)
        ahead[request_id] = higher + older.get(request_id, counts[request.priority])
    return ahead


def _class_of(request: Allocate | Queued) -> RequestClass:
    return request.agent_type, request.demand
