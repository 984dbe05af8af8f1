"""Extrapolate a start range from the number of similar requests ahead, where none was simulated.

On a busy cluster, the simulations reach only seconds ahead and are outdated before they may run
again. The same traffic gives a good measure of how fast the queue moves.
"""

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.core import work
from raftalloc.core.codec import entries
from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model.commands import Allocate, Origin
from raftalloc.service.reads.forecast import HYPOTHETICAL, NOT_READY, TOO_FAR
from raftalloc.service.reads.start_ranges import StartRange

if TYPE_CHECKING:
    from collections.abc import Hashable, Mapping, Sequence

    from raftalloc.analytics.start_intervals import RequestClass, StartIntervals
    from raftalloc.core.model.events import Queued
    from raftalloc.core.state.queue.pending import PendingRequest
    from raftalloc.core.state.root import State
    from raftalloc.service.reads.start_ranges import StartRanges


class _Target(NamedTuple):
    request: Allocate | Queued
    queued_ms: int
    deadline_ms: int


class _Backlog:
    """The pending requests of one class, added in arrival order."""

    def __init__(self, intervals: StartIntervals, now_ms: int) -> None:
        self._intervals = intervals
        self._now_ms = now_ms
        self._oldest_ms = now_ms
        self._members_by_rank = Counter[tuple[int, int]]()
        self._older_members: dict[int, int] = {}
        self._placements: set[Hashable] = set()

    def add(self, pending: PendingRequest) -> None:
        queued = pending.queued
        rank = _rank(pending.queued)
        if queued.reservation_id:
            return
        older = self._older_members[queued.request_id] = self._members_by_rank[rank]
        # Count only the members that are expected to start before their wait times out.
        in_time = round((queued.deadline_ms - self._now_ms) / self._intervals.mean_ms) - older
        self._members_by_rank[rank] += min(pending.remaining, max(in_time, 0))
        self._oldest_ms = min(self._oldest_ms, pending.queued_ms)
        self._placements.add(_placement(queued))

    def predict_wait(
        self, request_id: int, request: Allocate | Queued, queued_ms: int
    ) -> list[int] | None:
        """Return the percentiles of the remaining wait, unless the intervals do not apply."""
        # The intervals cover the whole class, so they do not apply if it forms several queues.
        if not self._placements <= {_placement(request)}:
            return None
        if not self._intervals.applies(self._now_ms - queued_ms, self._now_ms - self._oldest_ms):
            return None
        rank = _rank(request)
        members = self._members_by_rank
        ahead = sum(members[each] for each in work.counted(members, 1) if each > rank)
        ahead += self._older_members.get(request_id, members[rank])
        return self._intervals.wait_percentiles(ahead)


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
        and _is_ordinary(target.request)
        and _class_of(target.request) in intervals
    }
    if not targets:
        return ranges
    classes = {_class_of(each.request) for each in targets.values()}
    backlogs = {each: _Backlog(intervals[each], now_ms) for each in classes}
    for pending in work.counted(state.queue.requests.values(), 2):
        if backlog := backlogs.get(_class_of(pending.queued)):
            backlog.add(pending)
    found = dict(ranges.by_id)
    for request_id, (waiting, queued_ms, deadline_ms) in work.counted(targets.items(), 10):
        waits = backlogs[_class_of(waiting)].predict_wait(request_id, waiting, queued_ms)
        if waits is None:
            continue
        plan = state.planned_starts.by_id.get(request_id)
        if plan and not plan.kind.expires and plan.event.start_ms > now_ms:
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
        if command.terms.gpu_memory_mib:  # Its class is that of the share that it would wait for.
            command = replace(command, demand=to_queued(state, command, Origin()).demand)
        return {HYPOTHETICAL: _Target(command, now_ms, now_ms + command.wait_ms)}
    return {
        each: _Target(pending.queued, pending.queued_ms, pending.queued.deadline_ms)
        for each in request_ids
        if (pending := state.queue.requests.get(each))
    }


def _is_ordinary(request: Allocate | Queued) -> bool:
    """Gangs and draws do not wait for the same thing as the rest of their class."""
    is_draw = request.reservation_id or (isinstance(request, Allocate) and request.reservation)
    return not (request.gang or is_draw)


def _rank(request: Allocate | Queued) -> tuple[int, int]:
    return request.priority, request.terms.subpriority


def _placement(request: Allocate | Queued) -> Hashable:
    return request.terms.pool, request.gpu_models, request.terms.gpu_memory_mib, request.constraints


def _class_of(request: Allocate | Queued) -> RequestClass:
    return request.agent_type, request.demand
