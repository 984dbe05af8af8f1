"""Keep the fast path from overtaking pending requests or missing a chance to start them.

The queue is rarely empty, but most commands do not affect it. The kernel stops only before those
that might, and the slow path decides them. A future reservation is treated as a planned start that
outranks every request.

    queue_allows_fast_path    whether a run may start at all
    count_before_overtaking   how many commands can run before backfill must plan a start
    build_queue_guard         the conditions that the kernel checks per command

Under fair sharing every grant changes the queue order. However, shares are monotonic in usage at
every level of the quota tree. If A's share after all of a run's grants is below B's after all of
its releases, then A ranks ahead of B throughout the run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from copy import copy
from functools import cached_property
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import drf
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.fastpath.kernel_arrays import NOBODY, NOTHING_PROMISED, Onlookers, Promised
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import FLEET_AMOUNT_MAX
from raftalloc.core.placement import timeline
from raftalloc.core.scheduler import backfill, ordering
from raftalloc.core.state import queue_buckets
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.queue import OVERDUE
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import Shares, compare

LINES_MAX: Final = 512
"""Maximum queue buckets blocked on capacity. Every release is checked against each."""
PROMISED_MAX: Final = 64
"""Maximum nodes with planned starts or reservations. Every grant checks each."""


def may_look_on(state: State) -> bool:
    """Return whether the queue permits a fast-path run. Call this after `settle`.

    It does not if freed capacity may still admit a request, if a pending request depends on the
    placement of others or holds capacity freed by its victims, or if a release might let one
    request overtake another's planned start.
    """
    queue, promises = state.queue, state.promises
    if len(_spoken_for(state)) > PROMISED_MAX:
        return False
    if not queue.requests:
        return not promises.by_id
    return not (
        state.freed.any()
        or promises.held
        or queue.lines.followers
        or np.count_nonzero(queue.lines.status == queue_buckets.ROOM) > LINES_MAX
        or _let_others_past(state)
    )


def _let_others_past(state: State) -> bool:
    """Return whether a pending request would fit on capacity planned for another.

    Any change in shares could then reorder the two. A newly queued request did not fit elsewhere,
    and cannot until something is released.
    """
    if not state.promises.by_id:
        return False
    table, fleet, requests = state.queue.lines, state.fleet, state.queue.requests
    for slot in np.flatnonzero(table.unknown()).tolist():
        if not requests[table.at(slot).first].queued.terms.is_plain:
            return True  # Its placement spec may let it fit in another way.
    for row in _promised_rows(state):
        if not fleet.is_node[row]:
            found = table.helped_by_provider(fleet.matrix.capacity[row]) | table.unknown()
        else:
            found = table.fitting(
                fleet.matrix.free[row], (table.status == queue_buckets.ROOM) | table.unknown()
            )
        if found.any():
            return True
    return False


def _promised_rows(state: State) -> list[int]:
    """Return the rows of nodes and providers with a planned start."""
    names = {name: None for each in state.promises.by_id.values() for name in each.takes}
    return [state.fleet.row(name) for name in names]


def _spoken_for(state: State) -> list[int]:
    """Return the rows of nodes and providers with a planned start or future reservation."""
    if not state.promises.by_id and not state.reservations.any_booked():
        return []
    booked = map(state.fleet.row, state.reservations.booked_rows())
    return [row for row in dict.fromkeys((*_promised_rows(state), *booked)) if row >= 0]


def standing(state: State) -> Mask:
    """Return a mask of the schedulable nodes that have no planned start or reservation.

    The same array is returned until its inputs change, because the node index is cached by its
    identity.
    """
    mask, promises = state.fleet.standing_mask((), ()), state.promises
    rows = _spoken_for(state)
    if not rows:
        return mask
    known = promises.standing
    if known is None or known[0] != rows or known[1] is not mask:
        without = mask.copy()
        without[rows] = False
        without.flags.writeable = False
        known = promises.standing = rows, mask, without
    return known[2]


def onlookers(state: State, run: Run) -> Onlookers:
    """Build the kernel's stop conditions. Requires `queue_allows_fast_path`."""
    if not state.queue.requests:
        if not state.reservations.any_booked():
            return NOBODY
        return NOBODY._replace(closed=_closed(state), promised=_promised(state, run))
    table, fleet = state.queue.lines, state.fleet
    closed, helpful = _closed(state), np.zeros(len(fleet.ids), np.bool_)
    for row in fleet.providers():
        helpful[row] = closed[row] or table.helped_by_provider(fleet.matrix.capacity[row]).any()
    refusing = np.zeros(len(state.quotas.parents), np.bool_)
    refusing[table.quota_row[table.status == queue_buckets.QUOTA]] = True
    kinds, needs = table.short_of_room()
    return Onlookers(
        closed,
        helpful,
        refusing,
        kinds,
        needs,
        bool(table.unknown().any()),
        backfill.has_nothing_to_go_by(state),
        bool(state.hopeless),
        _promised(state, run),
    )


def _closed(state: State) -> Mask:
    """Return a mask of reserved providers and of providers that share a kind with them.

    The best fit among those depends on time, which the kernel does not model.
    """
    fleet, capacity = state.fleet, state.fleet.matrix.capacity
    closed, providers = np.zeros(len(fleet.ids), np.bool_), list(fleet.providers())
    rows = [row for row in _spoken_for(state) if not fleet.is_node[row]]
    if rows:
        closed[providers] = capacity[providers][:, capacity[rows].any(axis=0)].any(axis=1)
        closed[rows] = True
    return closed


def _promised(state: State, run: Run) -> Promised:
    """Compute each reserved node's spare capacity at every planned or reserved start time."""
    fleet, stands = state.fleet, state.fleet.standing_mask((), ())
    nodes = [row for row in _spoken_for(state) if stands[row]]
    if not nodes:
        return NOTHING_PROMISED
    places, starts, left = [], [], []
    for place, row in enumerate(nodes):
        there = state.promises.on(fleet.ids[row])
        moments = [window.made.start_ms for window in state.reservations.booked_on(fleet.ids[row])]
        for start_ms in dict.fromkeys(moments + [promise.made.start_ms for promise in there]):
            free = timeline.known_at(state, row, start_ms)[0].copy()
            for promise in there:
                if promise.is_active(start_ms):
                    for kind, amount in promise.takes[fleet.ids[row]].items():
                        free[state.kinds.column(kind)] -= amount
            places.append(place)
            starts.append(start_ms)
            left.append(free)
    return Promised(
        np.array(nodes), behind(state, run), np.array(places), np.array(starts), np.array(left)
    )


def overtaking(state: State, run: Run) -> int:
    """Count the commands before the first that might overtake a request owed a planned start."""
    owed = backfill.owed(state) if state.queue.requests else []
    grants = np.flatnonzero(~run.releases)
    if not owed or not len(grants):
        return len(run.releases)
    order = _Order(state, run)
    ahead = _of_each(
        run, lambda quota, priority: all(order.is_ahead(quota, priority, each) for each in owed)
    )
    return len(run.releases) if ahead.all() else int(grants[ahead.argmin()])


def behind(state: State, run: Run) -> Mask:
    """Return a mask of grants that certainly rank behind all requests with planned starts."""
    if not state.promises.by_id:
        return np.ones(len(run.asked.quotas), np.bool_)
    order, requests = _Order(state, run), state.queue.requests
    holders = [requests[ident].queued for ident in state.promises.by_id]
    return _of_each(
        run, lambda quota, priority: all(order.is_behind(quota, priority, each) for each in holders)
    )


def _of_each(run: Run, holds: Callable[[int, int], bool]) -> Mask:
    """Return a mask over grants, evaluating `predicate` once per (quota, priority)."""
    keys = run.asked.quotas * OVERDUE + run.asked.priority
    distinct, places = np.unique(keys, return_inverse=True)
    found = [holds(key // OVERDUE, key % OVERDUE) for key in distinct.tolist()]
    return np.array(found, np.bool_)[places]


class _Order:
    """Conservative queue order comparisons that hold throughout a run."""

    def __init__(self, state: State, run: Run) -> None:
        self._state, self._run = state, run
        self._kinds = [drf.ANY_KIND]
        if drf.minds_kinds(state):
            self._kinds = np.unique(run.asked.kinds).tolist()

    def is_ahead(self, quota: int, priority: int, waits: Queued) -> bool:
        """Return whether any request with this quota and priority certainly outranks `pending`."""
        mine, theirs = self._classes(priority, waits)
        if waits.behind or mine != theirs:
            return not waits.behind and mine > theirs
        if mine == OVERDUE or not self._tells_by_share:
            return False
        return all(each < 0 for each in self._compared(quota, self._most, waits, self._least))

    def is_behind(self, quota: int, priority: int, waits: Queued) -> bool:
        """Return whether it certainly ranks behind `pending`, which wins ties by arrival."""
        mine, theirs = self._classes(priority, waits)
        if waits.behind or mine != theirs:
            return not waits.behind and mine < theirs
        if mine == OVERDUE or not self._state.queue.by_share():
            return True
        if self._kinds == [drf.ANY_KIND] and quota == self._state.quotas.row(waits.agent_type):
            return True
        if not self._tells_by_share:
            return False
        return all(each >= 0 for each in self._compared(quota, self._least, waits, self._most))

    def _classes(self, priority: int, waits: Queued) -> tuple[int, int]:
        state, waiting = self._state, self._state.queue.requests[waits.request_id]
        classes = ordering.class_of
        return classes(state, priority, None), classes(state, waits.priority, waiting)

    @cached_property
    def _tells_by_share(self) -> bool:
        """Whether the order uses shares that are monotonic in usage, unlike historical ones."""
        if sum(self._run.asked.amounts.tolist()) > FLEET_AMOUNT_MAX:
            return False  # The amounts are still unchecked, and their sum could overflow int64.
        queue = self._state.queue
        return queue.by_share() and not queue.by_tree() and not self._state.quotas.past.on

    def _compared(
        self, quota: int, state: State, waits: Queued, other_state: State
    ) -> Iterator[int]:
        """Compare shares for each requested kind; negative if the new request's is lower."""
        theirs = drf.levels_of(other_state, ordering.asker_of(self._state, waits))
        name = self._state.quotas.names[quota]
        for kind in self._kinds:
            yield compare(drf.levels_of(state, (name, kind)), theirs)

    @cached_property
    def _most(self) -> State:
        """The state with all of the run's grants charged."""
        asked = self._run.asked
        quotas = np.repeat(asked.quotas, np.diff(asked.starts)).tolist()
        return _as_if(
            self._state, zip(quotas, asked.kinds.tolist(), asked.amounts.tolist(), strict=True), +1
        )

    @cached_property
    def _least(self) -> State:
        """The state with all of the run's releases applied."""
        leases = self._state.leases
        # Clients may send the same release twice.
        once = dict.fromkeys(self._run.asked.idents.tolist())
        rows = [row for row in map(leases.row, once) if row >= 0]
        given = (
            (leases.get(row, "quota"), kind, amount)
            for row in rows
            for kind, amount, _ in leases.parts(row)
        )
        return _as_if(self._state, given, -1)


def _as_if(state: State, parts: Iterable[tuple[int, int, int]], sign: int) -> State:
    """Return a shallow copy with (quota, kind, amount) parts added or subtracted.

    The copy is valid only for computing shares.
    """
    used: Column = state.quotas.used.copy()
    own: dict[tuple[int, int], int] = {}
    for quota, kind, amount in parts:
        own[quota, kind] = own.get((quota, kind), 0) + amount
    for (quota, kind), amount in own.items():
        for row in state.quotas.chain(quota):
            used[row, kind] += sign * amount
    found = copy(state)
    found.quotas, found.shares = copy(state.quotas), Shares()
    found.quotas.used = used
    return found
