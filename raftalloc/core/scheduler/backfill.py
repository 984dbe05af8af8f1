"""Backfill: let a request overtake others only if it delays none of their planned starts.

Planning is lazy. When a request would overtake blocked ones, each of them first gets its earliest
known start time and placement, and the request is retried around those plans. A plan lasts until
its request starts or leaves, or until it becomes infeasible.

- Plans rely on the end times of allocations, reservations and earlier plans. An allocation without
  a duration never ends. A request that does not fit after all known ends gets no plan and can be
  overtaken.
- The heads of the first `depth` capacity-blocked buckets are protected. This is conservative
  backfill with bounded depth, as in Slurm's backfill.c. Depth 1 is EASY backfill.
- Requests and alternatives blocked by quota get no plan, since capacity would not help.
  Neither do those that need a throttled node, because its future load is unknown.
- A search tries at most `SCAN_MAX` end times, from the first that frees enough capacity. After a
  failure (`Unpromised`), the request can be overtaken and is not planned again for
  `REPLAN_INTERVAL_MS`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice

import numpy as np

from raftalloc.core.fairshare.hierarchy import is_flat
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.events import Event, Promised, PromiseDropped, Queued, Unpromised
from raftalloc.core.model.placement_spec import NO_PLACEMENT_SPEC
from raftalloc.core.placement import timeline
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.pressure import is_throttled_everywhere
from raftalloc.core.placement.timeline import ReleaseSchedule
from raftalloc.core.scheduler import ordering
from raftalloc.core.scheduler.feasibility import known_options, place_members, quota_blocker
from raftalloc.core.state import queue_buckets
from raftalloc.core.state.matrix import Column, score_rows
from raftalloc.core.state.planned_starts import (
    PLANNED_STARTS_MAX,
    PlannedStart,
    build_planned_start,
)
from raftalloc.core.state.root import State

SCAN_MAX = 32
"""Maximum candidate start times per search."""
_PROJECTIONS_MAX = 32
"""Maximum projections cached per search. Every candidate start reuses them."""
_NEVER_MS = 1 << 62
REPLAN_INTERVAL_MS = 15_000
"""Minimum delay before repeating a failed search."""
BUCKET_SCAN_MAX = 128
"""Maximum buckets scanned for requests that need a plan."""

EarlierStarts = tuple[PlannedStart, ...]


# Planning


def plan_starts_ahead(state: State, queued: Queued) -> list[Promised | Unpromised]:
    """Plan starts for the requests that `queued` would overtake, in queue order.

    At most `depth` searches run.
    """
    depth = state.queue.backfill_depth()
    if not state.queue.requests or not depth or not _has_end_times(state):
        return []
    key = _order_key(state)
    if key is not None and state.backfill_cache_key == key:
        return []
    forecast: ReleaseForecast | None = None
    events: list[Promised | Unpromised] = []
    new_starts: list[PlannedStart] = []
    for pending in _capacity_blocked_ahead(state, queued, depth):
        below_limit = len(state.planned_starts.by_id) + len(new_starts) < PLANNED_STARTS_MAX
        if not below_limit or not _needs_plan(state, pending.request_id):
            continue
        forecast = forecast or ReleaseForecast(state)
        event = earliest_start(forecast, pending, tuple(new_starts))
        if event is not None:
            events.append(event)
            new_starts.append(build_planned_start(event))
        elif pending.request_id not in state.unplannable:
            # Emit nothing for a request that can never fit: a restored replica lacks that cache and
            # must emit the same events.
            events.append(Unpromised(pending.request_id, state.now_ms + REPLAN_INTERVAL_MS))
    if not events and key is not None and all_heads_planned(state, depth):
        # Cached until the queue order or the plans change.
        state.backfill_cache_key = key
    return events


def unplanned_heads(state: State) -> list[Queued]:
    """Return the bucket heads that may need a plan if overtaken, under any queue order."""
    depth, buckets = state.queue.backfill_depth(), state.queue.buckets
    if not depth or not _has_end_times(state):
        return []
    key = _order_key(state)
    if key is not None and (state.backfill_cache_key == key or all_heads_planned(state, depth)):
        return []
    heads = []
    for slot in np.flatnonzero(
        buckets.all_slots() & (buckets.status != queue_buckets.QUOTA)
    ).tolist():
        head = state.queue.requests[buckets.at(slot).head].queued
        # A new request blocked by quota stays blocked until something is released.
        is_new = buckets.status[slot] == queue_buckets.UNKNOWN
        if _needs_plan(state, head.request_id) and not (is_new and not _quota_allows(state, head)):
            heads.append(head)
    return [head for head in heads if not _is_throttled(state, head)]


def lacks_end_times(state: State) -> bool:
    """Return whether backfill is enabled but has no end time to plan from."""
    return state.queue.backfill_depth() > 0 and not _has_end_times(state)


def all_heads_planned(state: State, depth: int) -> bool:
    """Return whether every protected bucket head already has a planned start."""
    heads = (state.queue.buckets.at(slot).head for slot in ordering.slots_in_order(state, depth))
    return all(head in state.planned_starts.by_id for head in islice(heads, depth))


def _order_key(state: State) -> tuple[object, ...] | None:
    """Return a cache key for the order and plans, or None if any grant can reorder them."""
    queue = state.queue
    if queue.uses_shares() and (queue.buckets.agent_type_count() > 1 or not is_flat(state)):
        return None
    return (
        queue.version,
        queue.buckets.candidate_version,
        state.planned_starts.version,
        queue.settings,
    )


def _needs_plan(state: State, request_id: int) -> bool:
    """Return whether a request has no plan and is due for a search."""
    if request_id in state.planned_starts.by_id or request_id in state.unplannable:
        return False
    return state.queue.requests[request_id].next_plan_ms <= state.now_ms


def _has_end_times(state: State) -> bool:
    return bool(
        state.allocations.timed_count or state.reservations.by_id or state.planned_starts.by_id
    )


def _capacity_blocked_ahead(state: State, queued: Queued, depth: int) -> Iterator[Queued]:
    """Yield up to `depth` bucket heads ahead of `queued` that lack only capacity."""
    buckets, requests = state.queue.buckets, state.queue.requests
    count, rank = 0, ordering.QueueRank(state, queued)
    for slot in islice(ordering.slots_in_order(state, BUCKET_SCAN_MAX), BUCKET_SCAN_MAX):
        head = requests[buckets.at(slot).head]
        if head.queued.request_id == queued.request_id or not rank.is_behind(head):
            return
        if head.queued.request_id not in state.planned_starts.by_id:
            if buckets.status[slot] == queue_buckets.QUOTA and not _quota_was_freed(state, slot):
                continue
            if not _quota_allows(state, head.queued) or _is_throttled(state, head.queued):
                continue
        yield head.queued
        count += 1
        if count == depth:
            return


def _quota_was_freed(state: State, slot: int) -> bool:
    """Return whether a bucket's cached quota blocker may be stale."""
    freed = state.freed
    return freed.everything or int(state.queue.buckets.quota_row[slot]) in freed.quotas


def _members(queued: Queued) -> int:
    return queued.count if queued.gang else 1


def _quota_allows(state: State, queued: Queued) -> bool:
    """Return whether quotas allow the request or one of its alternatives."""
    return any(True for _ in _options_within_quota(state, queued))


def _is_throttled(state: State, queued: Queued) -> bool:
    """Return whether throttling blocks the request and all its alternatives on every node."""
    return bool(state.fleet.throttled) and all(
        is_throttled_everywhere(state, demand) for _, demand in known_options(state, queued)
    )


def _options_within_quota(state: State, queued: Queued) -> Iterator[tuple[Queued, Demand]]:
    """Yield the primary demand and alternatives that quotas allow, as separate requests."""
    for option, demand in known_options(state, queued):
        if quota_blocker(state, option, demand, _members(option)) is None:
            yield option, demand


class ReleaseForecast:
    """Lazily built release schedules. Valid only while the state is unchanged."""

    def __init__(self, state: State) -> None:
        self.state = state
        self._schedules: dict[bool, ReleaseSchedule] = {}
        self._ends: Column | None = None

    def end_times(self) -> Column:
        """Return the distinct future end times of allocations, sorted."""
        if self._ends is None:
            buckets = self.state.allocations.table
            ends = buckets.columns["ends_ms"][: buckets.high_water]
            self._ends = _sorted_unique(ends[ends > self.state.now_ms])
        return self._ends

    def schedule(self, *, victims: bool) -> ReleaseSchedule:
        """Return the schedule. `victims` treats preemption deadlines as end times."""
        victims = victims and bool(self.state.allocations.victims)
        if victims not in self._schedules:
            self._schedules[victims] = ReleaseSchedule(self.state, victims=victims)
        return self._schedules[victims]


def _sorted_unique(times: Column) -> Column:
    ordered = np.sort(times)
    distinct: Column = ordered[np.diff(ordered, prepend=-1) != 0]
    return distinct


def earliest_start(
    forecast: ReleaseForecast, queued: Queued, extra_starts: EarlierStarts
) -> Promised | None:
    """Find a request's earliest start that respects the plans ahead of it, if any.

    All alternatives are considered, and the first listed wins a tie.
    """
    state = forecast.state
    ahead = ordering.planned_starts_ahead(state, queued) + extra_starts
    times = _known_ends(forecast, ahead)
    best: Promised | None = None
    for option, demand in _options_within_quota(state, queued):
        event = _plan_option(forecast, option, demand, ahead, times)
        if event is not None and (best is None or event.start_ms < best.start_ms):
            best = event
    return best


def _plan_option(
    forecast: ReleaseForecast, queued: Queued, demand: Demand, ahead: EarlierStarts, times: Column
) -> Promised | None:
    state = forecast.state
    earliest = _first_that_fits(forecast, queued, demand, times)
    # A placement spec can add topology rules or alternatives, so do not cache its failure.
    pending = state.queue.requests.get(queued.request_id)
    has_no_spec = pending is not None and pending.queued.terms == NO_PLACEMENT_SPEC
    if earliest == len(times) and has_no_spec and not _fits_eventually(forecast, queued, demand):
        # Cached until long-term capacity increases.
        state.unplannable[queued.request_id] = None
    intervals = _IntervalCapacity(forecast, ahead)
    for start_ms in times[earliest : earliest + SCAN_MAX].tolist():
        end_ms = start_ms + queued.duration_ms if queued.duration_ms else 0
        placements = place_members(
            state, intervals.free_during(start_ms, end_ms), queued, demand, 0
        )
        if placements is not None:
            return build_planned_start_event(
                state, queued, placements, start_ms, end_ms, held=False
            )
    return None


def _known_ends(forecast: ReleaseForecast, ahead: EarlierStarts) -> Column:
    """Return the sorted future times at which capacity is released."""
    state, ends = forecast.state, forecast.end_times()
    others = [r.event.end_ms for r in state.reservations.by_id.values()]
    others += [planned.event.end_ms for planned in ahead]
    more = _sorted_unique(np.array([t for t in others if t > state.now_ms], np.int64))
    indexes = np.searchsorted(ends, more)
    is_new = np.append(ends, 0)[indexes] != more
    return np.insert(ends, indexes[is_new], more[is_new])


def _first_that_fits(
    forecast: ReleaseForecast, queued: Queued, demand: Demand, times: Column
) -> int:
    """Bisect for the first index in `times` that fits, ignoring bookings and plans."""
    state = forecast.state
    low, high = 0, len(times)
    while low < high:
        middle = (low + high) // 2
        capacity = _wrap_capacity(
            state, *timeline.project_releases(forecast.schedule(victims=True), times.item(middle))
        )
        if place_members(state, capacity, queued, demand, 0) is not None:
            high = middle
        else:
            low = middle + 1
    return low


def _fits_eventually(forecast: ReleaseForecast, queued: Queued, demand: Demand) -> bool:
    """Return whether the request fits after every known end.

    This can hold when no candidate time fits: a preemption deadline may follow all of them, or an
    allocation due now may not have ended yet. Any later end time will then yield a start.
    """
    ended = timeline.project_releases(forecast.schedule(victims=True), _NEVER_MS)
    return (
        place_members(forecast.state, _wrap_capacity(forecast.state, *ended), queued, demand, 0)
        is not None
    )


class _IntervalCapacity:
    """Minimum free capacity over time intervals, net of reservations and earlier plans."""

    def __init__(self, forecast: ReleaseForecast, ahead: EarlierStarts) -> None:
        """Collect reservation and plan starts, the only times at which capacity falls."""
        self._forecast, self._ahead = forecast, ahead
        windows = forecast.state.reservations.upcoming()
        starts = [r.event.start_ms for r in windows] + [planned.event.start_ms for planned in ahead]
        self._starts = dict.fromkeys(starts)
        self._held = dict.fromkeys(
            planned.event.start_ms for planned in ahead if planned.event.held
        )
        self._cache: dict[int, tuple[Column, Column]] = {}

    def free_during(self, start_ms: int, end_ms: int) -> FreeCapacity:
        """Return the capacity free throughout `[start_ms, end_ms)`; 0 means no end."""
        free, device_free = self._project(start_ms)
        for time_ms in self._starts:
            if time_ms > start_ms and (not end_ms or time_ms < end_ms):
                if time_ms not in self._cache and len(self._cache) < _PROJECTIONS_MAX:
                    self._cache[time_ms] = self._project(time_ms)
                free_then, devices_then = self._cache.get(time_ms) or self._project(time_ms)
                np.minimum(free, free_then, out=free)
                np.minimum(device_free, devices_then, out=device_free)
        return _wrap_capacity(self._forecast.state, free, device_free)

    def _project(self, time_ms: int) -> tuple[Column, Column]:
        releases = self._forecast.schedule(victims=time_ms in self._held)
        free, device_free = timeline.project_fleet(releases, time_ms)
        for planned in self._ahead:
            if planned.is_active(time_ms):
                _subtract_plan(self._forecast.state, planned, free, device_free)
        return free, device_free


def _subtract_plan(state: State, planned: PlannedStart, free: Column, device_free: Column) -> None:
    for node_id, amounts in planned.amounts.items():
        row = state.fleet.row(node_id)
        for kind, amount in amounts.items():
            free[row, state.kinds.column(kind)] -= amount
        for device, units in planned.devices.get(node_id, {}).items():
            device_free[row, device] -= units


def _wrap_capacity(state: State, free: Column, device_free: Column) -> FreeCapacity:
    """Wrap projected arrays, disabling further lookahead."""
    capacity = FreeCapacity(state)
    capacity.free, capacity.device_free = np.asfortranarray(free), device_free
    capacity.score = score_rows(capacity.free, capacity.weights)
    capacity.planned_starts = None
    return capacity


def build_planned_start_event(
    state: State,
    queued: Queued,
    placements: Sequence[Placement],
    start_ms: int,
    end_ms: int,
    *,
    held: bool,
) -> Promised:
    """Build the `Promised` event, converting fleet rows to node IDs."""
    ids = state.fleet.ids
    columns = [state.kinds.column(kind) for kind, _ in queued.demand]
    return Promised(
        request_id=queued.request_id,
        start_ms=start_ms,
        end_ms=end_ms,
        held=held,
        members=len(placements),
        demand=queued.demand,
        nodes=tuple(ids[placement.node] if placement.node >= 0 else "" for placement in placements),
        suppliers=tuple(ids[placement.suppliers[c]] for placement in placements for c in columns),
        devices=tuple(
            (str(d), units) for placement in placements for d, units in placement.devices
        ),
    )


# Invalidation


def drop_infeasible_starts(state: State) -> Iterator[Event]:
    """Drop planned starts made infeasible by changes to their rows."""
    while state.planned_starts.unchecked:
        request_id = min(
            state.planned_starts.unchecked
        )  # Insertion order differs between replicas.
        planned = state.planned_starts.by_id[request_id]
        if not _is_feasible(state, planned):
            yield PromiseDropped(request_id)
        state.planned_starts.unchecked.pop(request_id, None)


def drop_missed_starts(state: State) -> Iterator[Event]:
    """Drop planned starts that were missed because of a quota or an earlier request."""
    for request_id, planned in state.planned_starts.by_id.items():
        if planned.event.start_ms < state.now_ms:
            yield PromiseDropped(request_id)


def _is_feasible(state: State, planned: PlannedStart) -> bool:
    """Return whether a plan's rows still accept its request and will have capacity for it."""
    event = planned.event
    start_ms = max(event.start_ms, state.now_ms)
    priority = state.queue.requests[event.request_id].queued.priority
    for node_id, amounts in planned.amounts.items():
        row = state.fleet.row(node_id)
        if row < 0 or not state.fleet.is_ready[row]:
            return False
        if row in state.fleet.throttled and priority < CRITICAL:
            return False
        starts = [r.event.start_ms for r in state.reservations.upcoming_on(node_id)]
        ahead = [t for t in starts if t > start_ms and (not event.end_ms or t < event.end_ms)]
        devices = planned.devices.get(node_id, {})
        for time_ms in (start_ms, *ahead):
            free, device_free = timeline.project_row_cached(state, row, time_ms, victims=event.held)
            for kind, amount in amounts.items():
                if free.item(state.kinds.column(kind)) < amount:
                    return False
            for device, units in devices.items():
                if device_free.item(device) < units:
                    return False
    return True
