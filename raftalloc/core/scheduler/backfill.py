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
- A search tries at most `SCAN_MAX` end times, from the first that frees enough capacity. After a
  failure (`Unpromised`), the request can be overtaken and is not planned again for
  `REPLAN_INTERVAL_MS`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice

import numpy as np

from raftalloc.core.fairshare.hierarchy import is_flat
from raftalloc.core.model.events import Event, Promised, PromiseDropped, Queued, Unpromised
from raftalloc.core.model.placement_spec import NO_TERMS
from raftalloc.core.placement import timeline
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.free_capacity import Placement, Room
from raftalloc.core.placement.timeline import Returns
from raftalloc.core.scheduler import ordering
from raftalloc.core.scheduler.feasibility import known_options, place_members, quota_blocker
from raftalloc.core.state import queue_buckets
from raftalloc.core.state.matrix import Column, scores_of
from raftalloc.core.state.planned_starts import PROMISES_MAX, Promise, promise_of
from raftalloc.core.state.root import State

SCAN_MAX = 32
"""Maximum candidate start times per search."""
_KEPT_MAX = 32
"""Maximum projections cached per search. Every candidate start reuses them."""
_NEVER_MS = 1 << 62
LOOK_EVERY_MS = 15_000
"""Minimum delay before repeating a failed search."""
LOOK_MAX = 128
"""Maximum buckets scanned for requests that need a plan."""

Ahead = tuple[Promise, ...]


# Planning


def protections(state: State, queued: Queued) -> list[Promised | Unpromised]:
    """Plan starts for the requests that `queued` would overtake, in queue order.

    At most `depth` searches run.
    """
    depth = state.queue.depth()
    if not state.queue.requests or not depth or not _anything_ends(state):
        return []
    key = _order_key(state)
    if key is not None and state.covered == key:
        return []
    outlook: Outlook | None = None
    found: list[Promised | Unpromised] = []
    made: list[Promise] = []
    for waiting in _short_of_room(state, queued, depth):
        room_left = len(state.promises.by_id) + len(made) < PROMISES_MAX
        if not room_left or not _is_to_look(state, waiting.request_id):
            continue
        outlook = outlook or Outlook(state)
        promised = earliest_start(outlook, waiting, tuple(made))
        if promised is not None:
            found.append(promised)
            made.append(promise_of(promised))
        elif waiting.request_id not in state.hopeless:
            # Emit nothing for a request that can never fit: a restored replica lacks that cache and
            # must emit the same events.
            found.append(Unpromised(waiting.request_id, state.now_ms + LOOK_EVERY_MS))
    if not found and key is not None and is_covered(state, depth):
        # Cached until the queue order or the plans change.
        state.covered = key
    return found


def owed(state: State) -> list[Queued]:
    """Return the bucket heads that may need a plan if overtaken, under any queue order."""
    depth, table = state.queue.depth(), state.queue.lines
    if not depth or not _anything_ends(state):
        return []
    key = _order_key(state)
    if key is not None and (state.covered == key or is_covered(state, depth)):
        return []
    found = []
    for slot in np.flatnonzero(table.all_slots() & (table.status != queue_buckets.QUOTA)).tolist():
        first = state.queue.requests[table.at(slot).first].queued
        # A new request blocked by quota stays blocked until something is released.
        is_new = table.status[slot] == queue_buckets.UNKNOWN
        if _is_to_look(state, first.request_id) and not (is_new and not _may_start(state, first)):
            found.append(first)
    return found


def has_nothing_to_go_by(state: State) -> bool:
    """Return whether backfill is enabled but has no end time to plan from."""
    return state.queue.depth() > 0 and not _anything_ends(state)


def is_covered(state: State, depth: int) -> bool:
    """Return whether every protected bucket head already has a planned start."""
    firsts = (state.queue.lines.at(slot).first for slot in ordering.in_turn(state, depth))
    return all(first in state.promises.by_id for first in islice(firsts, depth))


def _order_key(state: State) -> tuple[object, ...] | None:
    """Return a cache key for the order and plans, or None if any grant can reorder them."""
    queue = state.queue
    if queue.by_share() and (queue.lines.agent_types() > 1 or not is_flat(state)):
        return None
    return queue.version, queue.lines.moves, state.promises.version, queue.settings


def _is_to_look(state: State, request_id: int) -> bool:
    """Return whether a request has no plan and is due for a search."""
    if request_id in state.promises.by_id or request_id in state.hopeless:
        return False
    return state.queue.requests[request_id].look_ms <= state.now_ms


def _anything_ends(state: State) -> bool:
    return bool(state.leases.ending or state.reservations.by_id or state.promises.by_id)


def _short_of_room(state: State, queued: Queued, depth: int) -> Iterator[Queued]:
    """Yield up to `depth` bucket heads ahead of `queued` that lack only capacity."""
    table, requests = state.queue.lines, state.queue.requests
    found, standpoint = 0, ordering.Standpoint(state, queued)
    for slot in islice(ordering.in_turn(state, LOOK_MAX), LOOK_MAX):
        first = requests[table.at(slot).first]
        if first.queued.request_id == queued.request_id or not standpoint.is_behind(first):
            return
        if first.queued.request_id not in state.promises.by_id:
            if table.status[slot] == queue_buckets.QUOTA and not _is_freed(state, slot):
                continue
            if not _may_start(state, first.queued):
                continue
        yield first.queued
        found += 1
        if found == depth:
            return


def _is_freed(state: State, slot: int) -> bool:
    """Return whether a bucket's cached quota blocker may be stale."""
    freed = state.freed
    return freed.everything or int(state.queue.lines.quota_row[slot]) in freed.quotas


def _members(queued: Queued) -> int:
    return queued.count if queued.gang else 1


def _may_start(state: State, queued: Queued) -> bool:
    """Return whether quotas allow the request or one of its alternatives."""
    return any(True for _ in _allowed(state, queued))


def _allowed(state: State, queued: Queued) -> Iterator[tuple[Queued, Ask]]:
    """Yield the primary demand and alternatives that quotas allow, as separate requests."""
    for option, ask in known_options(state, queued):
        if quota_blocker(state, option, ask, _members(option)) is None:
            yield option, ask


class Outlook:
    """Lazily built release schedules. Valid only while the state is unchanged."""

    def __init__(self, state: State) -> None:
        self.state = state
        self._returns: dict[bool, Returns] = {}
        self._ends: Column | None = None

    def ends(self) -> Column:
        """Return the distinct future end times of allocations, sorted."""
        if self._ends is None:
            table = self.state.leases.table
            ends = table.columns["ends_ms"][: table.high]
            self._ends = _distinct(ends[ends > self.state.now_ms])
        return self._ends

    def returns(self, *, victims: bool) -> Returns:
        """Return the schedule. `victims` treats preemption deadlines as end times."""
        victims = victims and bool(self.state.leases.victims)
        if victims not in self._returns:
            self._returns[victims] = Returns(self.state, victims=victims)
        return self._returns[victims]


def _distinct(moments: Column) -> Column:
    ordered = np.sort(moments)
    distinct: Column = ordered[np.diff(ordered, prepend=-1) != 0]
    return distinct


def earliest_start(outlook: Outlook, queued: Queued, besides: Ahead) -> Promised | None:
    """Find a request's earliest start that respects the plans ahead of it, if any.

    All alternatives are considered, and the first listed wins a tie.
    """
    state = outlook.state
    ahead = ordering.promises_ahead(state, queued) + besides
    times = _known_ends(outlook, ahead)
    found: Promised | None = None
    for option, ask in _allowed(state, queued):
        promised = _promise_option(outlook, option, ask, ahead, times)
        if promised is not None and (found is None or promised.start_ms < found.start_ms):
            found = promised
    return found


def _promise_option(
    outlook: Outlook, queued: Queued, ask: Ask, ahead: Ahead, times: Column
) -> Promised | None:
    state = outlook.state
    earliest = _first_that_fits(outlook, queued, ask, times)
    # A placement spec can add topology rules or alternatives, so do not cache its failure.
    waiting = state.queue.requests.get(queued.request_id)
    is_plain = waiting is not None and waiting.queued.terms == NO_TERMS
    if earliest == len(times) and is_plain and not _fits_in_the_end(outlook, queued, ask):
        # Cached until long-term capacity increases.
        state.hopeless[queued.request_id] = None
    spans = _Spans(outlook, ahead)
    for start_ms in times[earliest : earliest + SCAN_MAX].tolist():
        end_ms = start_ms + queued.duration_ms if queued.duration_ms else 0
        placements = place_members(state, spans.room(start_ms, end_ms), queued, ask, 0)
        if placements is not None:
            return promise_event(state, queued, placements, start_ms, end_ms, held=False)
    return None


def _known_ends(outlook: Outlook, ahead: Ahead) -> Column:
    """Return the sorted future times at which capacity is released."""
    state, ends = outlook.state, outlook.ends()
    others = [r.made.end_ms for r in state.reservations.by_id.values()]
    others += [promise.made.end_ms for promise in ahead]
    more = _distinct(np.array([t for t in others if t > state.now_ms], np.int64))
    places = np.searchsorted(ends, more)
    is_new = np.append(ends, 0)[places] != more
    return np.insert(ends, places[is_new], more[is_new])


def _first_that_fits(outlook: Outlook, queued: Queued, ask: Ask, times: Column) -> int:
    """Bisect for the first index in `times` that fits, ignoring bookings and plans."""
    state = outlook.state
    low, high = 0, len(times)
    while low < high:
        middle = (low + high) // 2
        room = _room(state, *timeline.freed_by(outlook.returns(victims=True), times.item(middle)))
        if place_members(state, room, queued, ask, 0) is not None:
            high = middle
        else:
            low = middle + 1
    return low


def _fits_in_the_end(outlook: Outlook, queued: Queued, ask: Ask) -> bool:
    """Return whether the request fits after every known end.

    This can hold when no candidate time fits: a preemption deadline may follow all of them, or an
    allocation due now may not have ended yet. Any later end time will then yield a start.
    """
    ended = timeline.freed_by(outlook.returns(victims=True), _NEVER_MS)
    return place_members(outlook.state, _room(outlook.state, *ended), queued, ask, 0) is not None


class _Spans:
    """Minimum free capacity over time intervals, net of reservations and earlier plans."""

    def __init__(self, outlook: Outlook, ahead: Ahead) -> None:
        """Collect reservation and plan starts, the only times at which capacity falls."""
        self._outlook, self._ahead = outlook, ahead
        windows = outlook.state.reservations.booked()
        starts = [r.made.start_ms for r in windows] + [each.made.start_ms for each in ahead]
        self._starts = dict.fromkeys(starts)
        self._held = dict.fromkeys(each.made.start_ms for each in ahead if each.made.held)
        self._kept: dict[int, tuple[Column, Column]] = {}

    def room(self, start_ms: int, end_ms: int) -> Room:
        """Return the capacity free throughout `[start_ms, end_ms)`; 0 means no end."""
        free, device_free = self._at(start_ms)
        for moment in self._starts:
            if moment > start_ms and (not end_ms or moment < end_ms):
                if moment not in self._kept and len(self._kept) < _KEPT_MAX:
                    self._kept[moment] = self._at(moment)
                then, devices_then = self._kept.get(moment) or self._at(moment)
                np.minimum(free, then, out=free)
                np.minimum(device_free, devices_then, out=device_free)
        return _room(self._outlook.state, free, device_free)

    def _at(self, moment: int) -> tuple[Column, Column]:
        returns = self._outlook.returns(victims=moment in self._held)
        free, device_free = timeline.all_at(returns, moment)
        for promise in self._ahead:
            if promise.is_active(moment):
                _take(self._outlook.state, promise, free, device_free)
        return free, device_free


def _take(state: State, promise: Promise, free: Column, device_free: Column) -> None:
    for node_id, amounts in promise.takes.items():
        row = state.fleet.row(node_id)
        for kind, amount in amounts.items():
            free[row, state.kinds.column(kind)] -= amount
        for device, units in promise.devices.get(node_id, {}).items():
            device_free[row, device] -= units


def _room(state: State, free: Column, device_free: Column) -> Room:
    """Wrap projected arrays, disabling further lookahead."""
    room = Room(state)
    room.free, room.device_free = np.asfortranarray(free), device_free
    room.score = scores_of(room.free, room.weights)
    room.ahead = None
    return room


def promise_event(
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
        nodes=tuple(ids[place.node] if place.node >= 0 else "" for place in placements),
        suppliers=tuple(ids[place.suppliers[c]] for place in placements for c in columns),
        devices=tuple((str(d), units) for place in placements for d, units in place.devices),
    )


# Invalidation


def mend(state: State) -> Iterator[Event]:
    """Drop planned starts made infeasible by changes to their rows."""
    while state.promises.unchecked:
        ident = min(state.promises.unchecked)  # Insertion order differs between replicas.
        promise = state.promises.by_id[ident]
        if not _can_be_kept(state, promise):
            yield PromiseDropped(ident)
        state.promises.unchecked.pop(ident, None)


def late(state: State) -> Iterator[Event]:
    """Drop planned starts that were missed because of a quota or an earlier request."""
    for ident, promise in state.promises.by_id.items():
        if promise.made.start_ms < state.now_ms:
            yield PromiseDropped(ident)


def _can_be_kept(state: State, promise: Promise) -> bool:
    """Return whether allocations and reservations still leave capacity for a plan."""
    made = promise.made
    start_ms = max(made.start_ms, state.now_ms)
    for node_id, amounts in promise.takes.items():
        row = state.fleet.row(node_id)
        if row < 0 or not state.fleet.is_ready[row]:
            return False
        starts = [r.made.start_ms for r in state.reservations.booked_on(node_id)]
        ahead = [t for t in starts if t > start_ms and (not made.end_ms or t < made.end_ms)]
        devices = promise.devices.get(node_id, {})
        for moment in (start_ms, *ahead):
            free, device_free = timeline.known_at(state, row, moment, victims=made.held)
            for kind, amount in amounts.items():
                if free.item(state.kinds.column(kind)) < amount:
                    return False
            for device, units in devices.items():
                if device_free.item(device) < units:
                    return False
    return True
