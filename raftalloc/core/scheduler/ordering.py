"""Order pending requests by the configured queue policy.

    fifo                      arrival (request ID)
    priority                  class, then arrival
    fair_share                hierarchical DRF share, then arrival
    priority_with_fairshare   class, then DRF share, then arrival (the default)
    fair_tree                 historical usage, then arrival
    priority_with_fair_tree   class, then historical usage, then arrival

A request's class starts at its priority, or at `CRITICAL` under `fair_share` and `fair_tree`. It
rises by one per `ageing_ms` waited (an `Aged` event), up to `OVERDUE`, one above `CRITICAL`.
Overdue requests are ordered by arrival alone. This bounds starvation: after `(5 - priority) *
ageing_ms`, no later request ranks ahead.

Only the head of each bucket is aged. Its successor catches up when it reaches the front.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from raftalloc.core.fairshare import drf
from raftalloc.core.model.commands import CRITICAL, FAIR_SHARE, FAIR_TREE, FIFO
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import KINDS_MAX
from raftalloc.core.state.planned_starts import Promise
from raftalloc.core.state.queue import OVERDUE, Waiting
from raftalloc.core.state.queue_buckets import Slots
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import compare

Key = tuple[int, int, int]
"""`(-class, share rank, request ID)`. The lowest key is served first."""


def next_of(state: State, slots: Slots) -> int:
    """Return the slot to serve next, or -1. O(buckets + agent types in the top class)."""
    slot = _first_of(state, slots)
    while slot >= 0 and _comes_again(state, slot) is not None:
        # A requeued victim follows its preemptor, regardless of its own class and share.
        rest = slots.copy()
        rest[slot] = False
        other = _first_of(state, rest)
        if other < 0 or not is_ahead(state, _turn_of(state, other), _turn_of(state, slot).queued):
            break
        slots, slot = rest, other
    return slot


def _turn_of(state: State, slot: int) -> Waiting:
    return state.queue.requests[int(state.queue.lines.turn[slot])]


def _comes_again(state: State, slot: int) -> Waiting | None:
    """Return the pending preemptor of the bucket's current request, if any."""
    behind = _turn_of(state, slot).queued.behind
    return state.queue.requests.get(behind) if behind else None


def _first_of(state: State, slots: Slots) -> int:
    return state.queue.lines.oldest_of(_front(state, slots)) if slots.any() else -1


def _front(state: State, slots: Slots) -> Slots:
    """Narrow a non-empty mask to the slots tied for the best class and share."""
    table, settings = state.queue.lines, state.queue.settings
    if settings.order == FIFO:
        return slots
    base = CRITICAL if settings.order in (FAIR_SHARE, FAIR_TREE) else table.priority
    classes = np.where(slots, np.minimum(base + table.level, OVERDUE), 0)
    highest = classes.item(classes.argmax())
    slots = classes == highest
    if highest < OVERDUE and state.queue.by_share():
        slots = _least_share(state, slots)
    return slots


def in_turn(state: State, most: int) -> Iterator[int]:
    """Yield at least `count` bucket slots (or all) in order. The state must not change.

    This equals repeated calls to `next_slot`, but sorts tied slots together when there are no
    requeued victims.
    """
    table = state.queue.lines
    left = table.all_slots()
    while most > 0 and np.count_nonzero(left):
        if table.comers_again:
            slot = next_of(state, left)
            left[slot] = False
            most -= 1
            yield slot
            continue
        front = _front(state, left)
        left = left & ~front
        found = np.flatnonzero(front)
        turns = table.turn[found]
        if len(found) > most:
            found = found[turns <= np.sort(turns)[most]]
            turns = table.turn[found]
        yield from found[turns.argsort(kind="stable")].tolist()
        most -= len(found)


def _least_share(state: State, slots: Slots) -> Slots:
    """Narrow a mask to the slots with the lowest share."""
    table = state.queue.lines
    askers = table.agent_type
    if not drf.minds_kinds(state):
        if table.agent_types() == 1:
            return slots
    else:
        _look_up_dominant(state, slots)
        askers = askers * KINDS_MAX + table.dominant
    numbers = np.flatnonzero(np.bincount(askers[slots])).tolist()
    if len(numbers) == 1:
        return slots
    by_asker = {_asker(state, number): number for number in numbers}
    least = [by_asker[asker] for asker in drf.least_of(state, by_asker)]
    kept: Slots = slots & np.isin(askers, np.array(least, np.int64))
    return kept


def _asker(state: State, number: int) -> drf.Asker:
    if not drf.minds_kinds(state):
        return state.queue.lines.type_of(number), drf.ANY_KIND
    return state.queue.lines.type_of(number // KINDS_MAX), number % KINDS_MAX


def _look_up_dominant(state: State, slots: Slots) -> None:
    """Fill in the cached dominant kind of these slots."""
    table = state.queue.lines
    if table.dominant_version != state.fleet.version:
        table.dominant[:] = -1
        table.dominant_version = state.fleet.version
    for slot in np.flatnonzero(slots & (table.dominant < 0)).tolist():
        queued = _turn_of(state, slot).queued
        _, table.dominant[slot] = drf.asker_of(state, queued.agent_type, queued.demand)


def keys(state: State) -> dict[int, Key]:
    """Return every pending request's sort key. O(pending + types log types)."""
    ranks: dict[drf.Asker, int] = {}
    requests = state.queue.requests
    if state.queue.by_share():
        ranks = drf.ranks_of(state, (asker_of(state, one.queued) for one in requests.values()))
    found = {ident: _key(state, one, ranks) for ident, one in requests.items()}
    for ident, one in requests.items():  # A preemptor has a lower ID, so its key is final.
        if one.queued.behind in found:
            standing, rank, _ = found[one.queued.behind]
            found[ident] = max(found[ident], (standing, rank, ident))
    return found


def asker_of(state: State, queued: Queued) -> drf.Asker:
    """Return the fair-share key. A pending request always ranks by its primary demand."""
    waiting = state.queue.requests.get(queued.request_id)
    demand = waiting.queued.demand if waiting else queued.demand
    return drf.asker_of(state, queued.agent_type, demand)


def _key(state: State, waiting: Waiting, ranks: dict[drf.Asker, int]) -> Key:
    queue, queued = state.queue, waiting.queued
    risen = queue.base_class(queued.priority) + queue.level_at(waiting, state.now_ms)
    standing = min(risen, OVERDUE)
    rank = ranks[asker_of(state, queued)] if ranks and standing < OVERDUE else 0
    return (-standing, rank, queued.request_id)


def in_order(state: State) -> list[int]:
    """Return all pending request IDs in service order. O(n log n)."""
    standing = keys(state)
    return sorted(standing, key=standing.__getitem__)


def position(state: State, request_id: int) -> int:
    """Return a pending request's 1-based queue position. O(pending requests)."""
    standing = keys(state)
    mine = standing[request_id]
    return 1 + sum(1 for key in standing.values() if key < mine)


def is_ahead(state: State, one: Waiting, queued: Queued) -> bool:
    """Return whether `pending` ranks before `queued`, which may be new or pending."""
    return Standpoint(state, queued).is_behind(one)


class Standpoint:
    """The rank of a new or pending request. Valid only while the state is unchanged."""

    def __init__(self, state: State, queued: Queued) -> None:
        self._state, self._queued = state, queued
        self._place, self._asker = _place_of(state, queued)

    def is_behind(self, one: Waiting) -> bool:
        """Return whether this request ranks after `pending`."""
        state, mine = self._state, self._place
        if one.queued.behind:
            theirs, other = _place_of(state, one.queued)
        else:
            theirs, other = class_of(state, one.queued.priority, one), None
        if mine != theirs:
            return theirs > mine
        if mine < OVERDUE and state.queue.by_share():
            other = other or asker_of(state, one.queued)
            if other != self._asker and (order := self._compare(other)):
                return order < 0
        return one.queued.request_id < self._queued.request_id

    def _compare(self, other: drf.Asker) -> int:
        levels = drf.levels_of
        return compare(levels(self._state, other), levels(self._state, self._asker))


def _place_of(state: State, queued: Queued) -> tuple[int, drf.Asker]:
    """Return the class and fair-share key, or the preemptor's if those rank later."""
    standing, asker = _standing_of(state, queued), asker_of(state, queued)
    ahead = state.queue.requests.get(queued.behind) if queued.behind else None
    if ahead is None:
        return standing, asker
    theirs, other = _place_of(state, ahead.queued)
    order = compare(drf.levels_of(state, asker), drf.levels_of(state, other))
    if theirs < standing or (theirs == standing and order < 0):
        return theirs, other
    return standing, asker


def _standing_of(state: State, queued: Queued) -> int:
    """Return a request's class. A pending request shares that of its bucket's head."""
    # Look up by ID, because `queued` may be just one alternative of the request.
    return class_of(state, queued.priority, state.queue.requests.get(queued.request_id))


def class_of(state: State, priority: int, waiting: Waiting | None) -> int:
    """Return the class for a priority, including ageing if the request is pending."""
    level = state.queue.lines.level.item(waiting.slot) if waiting is not None else 0
    return min(state.queue.base_class(priority) + level, OVERDUE)


def promises_ahead(state: State, queued: Queued) -> tuple[Promise, ...]:
    """Return the planned starts of higher-ranked requests and of all other preemptors."""
    ahead = Ahead(state, queued)
    return tuple(promise for promise in state.promises.by_id.values() if ahead.has(promise))


class Ahead:
    """The planned starts that a request must not delay, looked up lazily by node.

    `extra_starts` adds plans that are not in the state. The state must not change during use.
    """

    def __init__(self, state: State, queued: Queued, besides: tuple[Promise, ...] = ()) -> None:
        self._state, self._queued, self._besides = state, queued, besides
        self._standpoint: Standpoint | None = None
        self._found: dict[str, Sequence[Promise]] = {}

    def on(self, node_id: str) -> Sequence[Promise]:
        """Return the protected starts that use a node or provider."""
        found = self._found.get(node_id)
        if found is None:
            there = self._state.promises.on(node_id)
            kept = [promise for promise in there if self.has(promise)]
            kept += [promise for promise in self._besides if node_id in promise.takes]
            found = self._found[node_id] = kept
        return found

    def has(self, promise: Promise) -> bool:
        """Return whether the request must respect this stored planned start."""
        ident = promise.made.request_id
        if ident == self._queued.request_id or promise.made.held:
            return ident != self._queued.request_id
        if self._standpoint is None:
            self._standpoint = Standpoint(self._state, self._queued)
        return self._standpoint.is_behind(self._state.queue.requests[ident])
