"""Backfill: a later request starts early only where that delays no start that is promised ahead of it.

When a request fits now while others that stand ahead of it in the queue do not, each of those is first promised the
earliest start that is known: where and when it would fit, going by the ends of what runs, windows, and promises ahead
of it. The request is then tried again, around the promises. So a promise is made when somebody would pass, not before,
and it stands until its holder starts, leaves, or can no longer be given it.

- Known ends are those of durations, windows and promises. Who runs without a duration runs for ever; a request that
  does not fit even after every known end is promised nothing, and passed.
- Of each line the first is protected, of the first `depth` lines that are short of room: conservative backfill with a
  bounded depth (Slurm's, backfill.c); easy backfill is a depth of 1.
- Requests that a quota blocks are promised nothing: room would not help them. Nor are alternatives that one blocks.
- A start is looked for at the ends of what runs, at most SCAN_MAX of them behind the first at which all that ends
  until then would make room. Where none is found (Unpromised) the request may be passed, and a start is looked for
  again when somebody would pass it LOOK_EVERY_MS later: one entry looks for `depth` starts at most, and most for none.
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
"""Ends at which a start is looked for."""
_KEPT_MAX = 32
"""Moments of which the room is kept in a search: each is looked at for every start that is tried."""
_NEVER_MS = 1 << 62
LOOK_EVERY_MS = 15_000
"""How often a start is looked for of a request for which none was found."""
LOOK_MAX = 128
"""Lines ahead that are looked at for one that has no promise."""

Ahead = tuple[Promise, ...]


# -- making promises -------------------------------------------------------------------------------


def protections(state: State, queued: Queued) -> list[Promised | Unpromised]:
    """What must be promised to those ahead before this request may pass them, in their order.

    At most `depth` starts are looked for, and for one request none again before LOOK_EVERY_MS have passed.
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
            # Not of the hopeless: a state that was restored does not know them, and must not tell more.
            found.append(Unpromised(waiting.request_id, state.now_ms + LOOK_EVERY_MS))
    if not found and key is not None and is_covered(state, depth):
        # Derived: until the order or the promises change.
        state.covered = key
    return found


def owed(state: State) -> list[Queued]:
    """Firsts of lines to whom somebody who passes them might have to promise a start, whatever the order is by then."""
    depth, table = state.queue.depth(), state.queue.lines
    if not depth or not _anything_ends(state):
        return []
    key = _order_key(state)
    if key is not None and (state.covered == key or is_covered(state, depth)):
        return []
    found = []
    for slot in np.flatnonzero(table.all_slots() & (table.status != queue_buckets.QUOTA)).tolist():
        first = state.queue.requests[table.at(slot).first].queued
        # Who has just come may wait for a quota: that is as good as known while nothing is given back.
        is_new = table.status[slot] == queue_buckets.UNKNOWN
        if _is_to_look(state, first.request_id) and not (is_new and not _may_start(state, first)):
            found.append(first)
    return found


def has_nothing_to_go_by(state: State) -> bool:
    """Whether a start could be promised as soon as anything runs that ends."""
    return state.queue.depth() > 0 and not _anything_ends(state)


def is_covered(state: State, depth: int) -> bool:
    """Whether the firsts of all lines that are protected have promises: then nobody who passes makes another."""
    firsts = (state.queue.lines.at(slot).first for slot in ordering.in_turn(state, depth))
    return all(first in state.promises.by_id for first in islice(firsts, depth))


def _order_key(state: State) -> tuple[object, ...] | None:
    """What the order of the lines, and the promises, are as of; None where shares may change it with each grant."""
    queue = state.queue
    if queue.by_share() and (queue.lines.agent_types() > 1 or not is_flat(state)):
        return None
    return queue.version, queue.lines.moves, state.promises.version, queue.settings


def _is_to_look(state: State, request_id: int) -> bool:
    """Whether nothing is promised to a waiting request, and a start may be found."""
    if request_id in state.promises.by_id or request_id in state.hopeless:
        return False
    return state.queue.requests[request_id].look_ms <= state.now_ms


def _anything_ends(state: State) -> bool:
    """Whether any start could be promised at all."""
    return bool(state.leases.ending or state.reservations.by_id or state.promises.by_id)


def _short_of_room(state: State, queued: Queued, depth: int) -> Iterator[Queued]:
    """The firsts of lines ahead of a request that only room keeps from starting, next first, at most `depth`."""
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
    """Whether the quota that blocked a line may allow it by now: then what the line remembers is old."""
    freed = state.freed
    return freed.everything or int(state.queue.lines.quota_row[slot]) in freed.quotas


def _members(queued: Queued) -> int:
    return queued.count if queued.gang else 1


def _may_start(state: State, queued: Queued) -> bool:
    """Whether quotas allow it, or one of its alternatives."""
    return any(True for _ in _allowed(state, queued))


def _allowed(state: State, queued: Queued) -> Iterator[tuple[Queued, Ask]]:
    """What it asks for, and its alternatives, each as a request of its own, but for those that a quota blocks."""
    for option, ask in known_options(state, queued):
        if quota_blocker(state, option, ask, _members(option)) is None:
            yield option, ask


class Outlook:
    """What running allocations will give back, put in order when it is first asked for; of one state as it is."""

    def __init__(self, state: State) -> None:
        """Nothing is looked at yet."""
        self.state = state
        self._returns: dict[bool, Returns] = {}
        self._ends: Column | None = None

    def ends(self) -> Column:
        """Moments to come at which an allocation ends by its duration, in order."""
        if self._ends is None:
            table = self.state.leases.table
            ends = table.columns["ends_ms"][: table.high]
            self._ends = _distinct(ends[ends > self.state.now_ms])
        return self._ends

    def returns(self, *, victims: bool) -> Returns:
        """victims: whether their grace counts as their end."""
        victims = victims and bool(self.state.leases.victims)
        if victims not in self._returns:
            self._returns[victims] = Returns(self.state, victims=victims)
        return self._returns[victims]


def _distinct(moments: Column) -> Column:
    """In order, each once."""
    ordered = np.sort(moments)
    distinct: Column = ordered[np.diff(ordered, prepend=-1) != 0]
    return distinct


def earliest_start(outlook: Outlook, queued: Queued, besides: Ahead) -> Promised | None:
    """The earliest start of a waiting request that is known, promises ahead of it respected; None: there is none.

    Of a request with alternatives the earliest of any; of equal ones the first in its order.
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
    # With terms it may depend on where others live, or be one of several: it is looked for again each time.
    waiting = state.queue.requests.get(queued.request_id)
    is_plain = waiting is not None and waiting.queued.terms == NO_TERMS
    if earliest == len(times) and is_plain and not _fits_in_the_end(outlook, queued, ask):
        # Derived: until something gives more room for ever.
        state.hopeless[queued.request_id] = None
    spans = _Spans(outlook, ahead)
    for start_ms in times[earliest : earliest + SCAN_MAX].tolist():
        end_ms = start_ms + queued.duration_ms if queued.duration_ms else 0
        placements = place_members(state, spans.room(start_ms, end_ms), queued, ask, 0)
        if placements is not None:
            return promise_event(state, queued, placements, start_ms, end_ms, held=False)
    return None


def _known_ends(outlook: Outlook, ahead: Ahead) -> Column:
    """Moments to come at which something is given back, in order."""
    state, ends = outlook.state, outlook.ends()
    others = [r.made.end_ms for r in state.reservations.by_id.values()]
    others += [promise.made.end_ms for promise in ahead]
    more = _distinct(np.array([t for t in others if t > state.now_ms], np.int64))
    places = np.searchsorted(ends, more)
    is_new = np.append(ends, 0)[places] != more
    return np.insert(ends, places[is_new], more[is_new])


def _first_that_fits(outlook: Outlook, queued: Queued, ask: Ask, times: Column) -> int:
    """Of the moments the first at which it would fit if nothing but what runs now were ever there; by bisection."""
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
    """Whether it would fit once all that is known to end has ended.

    That may be at none of the moments that are looked at: the grace of a victim may end after all of them, and what is
    due now may not have ended yet. Then a start is found as soon as any later moment is known, so there is hope.
    """
    ended = timeline.freed_by(outlook.returns(victims=True), _NEVER_MS)
    return place_members(outlook.state, _room(outlook.state, *ended), queued, ask, 0) is not None


class _Spans:
    """The least that is free of every row over spans of time, windows and promises ahead taken."""

    def __init__(self, outlook: Outlook, ahead: Ahead) -> None:
        """What is free falls only where a window or a promise starts: those are the moments to look at."""
        self._outlook, self._ahead = outlook, ahead
        windows = outlook.state.reservations.booked()
        starts = [r.made.start_ms for r in windows] + [each.made.start_ms for each in ahead]
        self._starts = dict.fromkeys(starts)
        self._held = dict.fromkeys(each.made.start_ms for each in ahead if each.made.held)
        self._kept: dict[int, tuple[Column, Column]] = {}

    def room(self, start_ms: int, end_ms: int) -> Room:
        """Over [start_ms, end_ms) (0: for ever)."""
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
    """A room of its own with these arrays, in which what is ahead is counted already."""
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
    """Placements by names, as the event has them."""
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


# -- keeping and dropping --------------------------------------------------------------------------


def mend(state: State) -> Iterator[Event]:
    """Drop what can no longer be given: its rows have changed since it was promised."""
    while state.promises.unchecked:
        ident = min(state.promises.unchecked)  # which is derived, and so is its order
        promise = state.promises.by_id[ident]
        if not _can_be_kept(state, promise):
            yield PromiseDropped(ident)
        state.promises.unchecked.pop(ident, None)


def late(state: State) -> Iterator[Event]:
    """Drop what was not taken when its time had come: a quota, or someone ahead, stood in the way."""
    for ident, promise in state.promises.by_id.items():
        if promise.made.start_ms < state.now_ms:
            yield PromiseDropped(ident)


def _can_be_kept(state: State, promise: Promise) -> bool:
    """Whether what runs, and windows, leave its rows to it from its start on."""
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
