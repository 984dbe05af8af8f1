"""Who of a batch may pass those that wait: who stands before them, or has nothing to promise them (`promising`).

Where shares count in the order, each grant changes it. But a share only rises with what its side is granted, and only
falls with what that gives back, on every level of the tree (`rescaling`). So who would have less than another after all
grants of a run, and the other even after all that is given back, has less at every moment of it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from copy import copy
from functools import cached_property

import numpy as np

from raftalloc.core import fairness, ordering, promising
from raftalloc.core.bulk import Run
from raftalloc.core.columns import Column
from raftalloc.core.events import Queued
from raftalloc.core.fleet import Mask
from raftalloc.core.quantities import FLEET_AMOUNT_MAX
from raftalloc.core.queues import OVERDUE
from raftalloc.core.shares import Shares, compare
from raftalloc.core.state import State


def overtaking(state: State, run: Run) -> int:
    """How many commands of a run there are before one that would have to promise somebody a start first, or might."""
    owed = promising.owed(state) if state.queue.requests else []
    grants = np.flatnonzero(~run.releases)
    if not owed or not len(grants):
        return len(run.releases)
    order = _Order(state, run)
    ahead = _of_each(
        run, lambda quota, priority: all(order.is_ahead(quota, priority, each) for each in owed)
    )
    return len(run.releases) if ahead.all() else int(grants[ahead.argmin()])


def behind(state: State, run: Run) -> Mask:
    """(grants,): which of a run are sure to stand behind everybody to whom a start is promised."""
    if not state.promises.by_id:
        return np.ones(len(run.asked.quotas), np.bool_)
    order, requests = _Order(state, run), state.queue.requests
    holders = [requests[ident].queued for ident in state.promises.by_id]
    return _of_each(
        run, lambda quota, priority: all(order.is_behind(quota, priority, each) for each in holders)
    )


def _of_each(run: Run, holds: Callable[[int, int], bool]) -> Mask:
    """(grants,): what holds for the quota and the priority of each."""
    keys = run.asked.quotas * OVERDUE + run.asked.priority
    distinct, places = np.unique(keys, return_inverse=True)
    found = [holds(key // OVERDUE, key % OVERDUE) for key in distinct.tolist()]
    return np.array(found, np.bool_)[places]


class _Order:
    """Who stands before whom at every moment of a run: those who ask, and those who wait."""

    def __init__(self, state: State, run: Run) -> None:
        """Nothing is looked up yet."""
        self._state, self._run = state, run
        self._kinds = [fairness.ANY_KIND]
        if fairness.minds_kinds(state):
            self._kinds = np.unique(run.asked.kinds).tolist()

    def is_ahead(self, quota: int, priority: int, waits: Queued) -> bool:
        """Whether a request of that quota and priority is sure to stand before one that waits, whatever it asks for."""
        mine, theirs = self._classes(priority, waits)
        if waits.behind or mine != theirs:
            return not waits.behind and mine > theirs
        if mine == OVERDUE or not self._tells_by_share:
            return False
        return all(each < 0 for each in self._compared(quota, self._most, waits, self._least))

    def is_behind(self, quota: int, priority: int, waits: Queued) -> bool:
        """Whether it is sure to stand behind. Of equals who waits came first."""
        mine, theirs = self._classes(priority, waits)
        if waits.behind or mine != theirs:
            return not waits.behind and mine < theirs
        if mine == OVERDUE or not self._state.queue.by_share():
            return True
        if self._kinds == [fairness.ANY_KIND] and quota == self._state.quotas.row(waits.agent_type):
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
        """Whether shares decide that only rise with what is granted: not those of past use."""
        if sum(self._run.asked.amounts.tolist()) > FLEET_AMOUNT_MAX:
            return False  # not checked against anything yet: charged all at once, it might not fit int64
        queue = self._state.queue
        return queue.by_share() and not queue.by_tree() and not self._state.quotas.past.on

    def _compared(
        self, quota: int, state: State, waits: Queued, other_state: State
    ) -> Iterator[int]:
        """How shares compare in these states, for each kind that may be asked for; below 0: who asks has less."""
        theirs = fairness.levels_of(other_state, ordering.asker_of(self._state, waits))
        name = self._state.quotas.names[quota]
        for kind in self._kinds:
            yield compare(fairness.levels_of(state, (name, kind)), theirs)

    @cached_property
    def _most(self) -> State:
        """With all that is asked for."""
        asked = self._run.asked
        quotas = np.repeat(asked.quotas, np.diff(asked.starts)).tolist()
        return _as_if(
            self._state, zip(quotas, asked.kinds.tolist(), asked.amounts.tolist(), strict=True), +1
        )

    @cached_property
    def _least(self) -> State:
        """Without all that is given back."""
        leases = self._state.leases
        # Whatever callers say, none goes twice.
        once = dict.fromkeys(self._run.asked.idents.tolist())
        rows = [row for row in map(leases.row, once) if row >= 0]
        given = (
            (leases.get(row, "quota"), kind, amount)
            for row in rows
            for kind, amount, _ in leases.parts(row)
        )
        return _as_if(self._state, given, -1)


def _as_if(state: State, parts: Iterable[tuple[int, int, int]], sign: int) -> State:
    """The state with these parts, (quota, kind, amount), charged as well or given back; for questions about shares."""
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
