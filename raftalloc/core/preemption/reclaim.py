"""Reclaim: what is lent comes back to its owner, and who borrows much makes way for who borrows less.

A waiting request may take from allocations of other quotas where those have more than their own, of a kind that it is
short of. It looks where the ways of both through the quota tree part (`borrowing`), with itself counted in:

    own    its side stays within its own quota of every kind that it asks for: it takes back what is lent, from anybody
    fair   else it may only take from lower or equal priorities, and only where its side has, by share, less than the
           other before, and no more than the other afterwards (or the other has a weight of 0)

Whose turn it is to give: always who has most by share, from the top of the tree down; of one quota lowest priority
first, youngest first, and nobody whose side would fall below its own. Only where that does not suffice, and only for an
owner, a last one goes that is greater than what was borrowed. None is superfluous: who could stay stays.

This is fair preemption of Kueue (keps/1714-fair-sharing) by its rule LessThanOrEqualToFinalShare; docs/quotas.md says
where it differs, and why no victim can take back from its preemptor what that took.

First room is made for each member, on the row where it costs least by the rules of `preemption`; then whoever else must
go for what the quotas lend. Bounds: ROWS_MAX rows are looked at for a member, those first that lack least.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from raftalloc.core.model.commands import FAIR
from raftalloc.core.model.events import Queued
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.devices import fits_devices
from raftalloc.core.placement.free_capacity import Placement, Room
from raftalloc.core.placement.pipeline import place
from raftalloc.core.placement.topology import standing
from raftalloc.core.preemption.borrowers import Borrowing, Givers, parting
from raftalloc.core.preemption.priority import GANG_MAX, Plan, budget_of, give_back, standing_alone
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.feasibility import (
    Blocked,
    ask_of,
    charge_of,
    ends_at,
    known_options,
    try_start,
)
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import Levels, compare

ROWS_MAX = 64

Parts = Sequence[tuple[int, int]]
"""(column, amount)."""
Kinds = tuple[int, ...]
"""Columns."""


def find(state: State, queued: Queued) -> Plan | None:
    """Whom to take from for a request, or None: it can start now, another rule forbids it, or nothing suffices."""
    ask = ask_of(state, queued)
    assert isinstance(ask, Ask), "a waiting request asks for known kinds"
    members = queued.count if queued.gang else 1
    if members > GANG_MAX or queued.terms.follows_others:
        return None
    if not isinstance(try_start(state, queued, ask), Blocked):
        return None
    candidates = _candidates(state, queued)
    for option, each in known_options(state, queued) if len(candidates) else ():
        charge = charge_of(option, each, members, ends_at(state, option))
        if any(short.rule != checks.BORROWING for short in checks.shortages(state, charge)):
            continue
        for gentle in (True, False):
            plan = _Search(state, option, each, members, candidates, gentle=gentle).plan()
            if plan is not None:
                return plan
    return None


def _candidates(state: State, queued: Queued) -> Column:
    """Rows of `leases` of other quotas that may be ended at all: lowest priority first, youngest first."""
    table, settings = state.leases.table, state.queue.settings
    columns = {name: column[: table.high] for name, column in table.columns.items()}
    may = (columns["id"] > 0) & (columns["quota"] != state.quotas.charged_row(queued.agent_type))
    may &= (columns["protected"] == 0) & (columns["reservation_id"] == 0)
    may &= (columns["preempt_ms"] == 0) & (columns["preemptor"] == 0)
    may &= columns["replacement"] == 0
    may &= columns["granted_ms"] + settings.min_run_ms <= state.now_ms
    rows = np.flatnonzero(may)
    keys = (-columns["id"][rows], -columns["granted_ms"][rows], columns["priority"][rows])
    ordered: Column = rows[np.lexsort(keys)]
    return ordered


def _has_less(share: Levels, before: Levels, after: Levels) -> bool:
    """Whether who would have `share` may take from who goes from `before` to `after`."""
    if compare(share, before) >= 0:
        return False
    (_, finite), (_, finite_too) = before[0], share[0]
    # Who has no weight borrows only what nobody else wants.
    return compare(share, after) <= 0 or (not finite and bool(finite_too))


@dataclass(slots=True)
class _Taken:
    """What a plan has taken so far. because: by victim, the row of the quota that has more than its own."""

    borrowing: Borrowing
    budget: dict[str, int]
    because: dict[int, int] = field(default_factory=dict)

    def fork(self) -> _Taken:
        return _Taken(self.borrowing.fork(), dict(self.budget), dict(self.because))


class _Search:
    """The search for one request. gentle: nobody falls below its own quota."""

    def __init__(
        self,
        state: State,
        queued: Queued,
        ask: Ask,
        members: int,
        candidates: Column,
        *,
        gentle: bool,
    ) -> None:
        self._state, self._queued, self._ask, self._members = state, queued, ask, members
        self._gentle, self._candidates = gentle, candidates
        self._ranks = {row: rank for rank, row in enumerate(candidates.tolist())}
        self._quota = state.quotas.charged_row(queued.agent_type)
        self._request = [(column, amount * members) for column, amount in ask.parts]
        self._room = Room(state).copy()
        self._room.ahead = state.promises
        self._taken = _Taken(Borrowing(state), budget_of(state))
        self._taken.borrowing.foresee(queued.request_id)
        self._taken.borrowing.charge(self._quota, self._request, +1)

    def plan(self) -> Plan | None:
        """Victims for all members, and where those go."""
        placements = []
        for _ in range(self._members):
            placement = self._place()
            if placement is None:
                return None
            self._room.take(self._ask, placement)
            placements.append(placement)
        if not self._free_quota():
            return None
        names, because = self._state.quotas.names, self._taken.because
        reasons = {row: names[quota] for row, quota in because.items()}
        return Plan(self._queued, placements, list(because), reasons) if because else None

    # -- room ----------------------------------------------------------------------------------------------------------

    def _place(self) -> Placement | None:
        """The next member, with victims where there is no room without."""
        state, room, ask = self._state, self._room, self._ask
        placement = place(state, room, ask, 0)
        if placement is not None:
            return placement
        ready = state.fleet.is_ready & standing_alone(state)
        providers = ready & ~state.fleet.is_node
        for column, amount in ask.provider_parts:
            has_free = (providers & (room.free[:, column] >= amount)).any()
            if not has_free and not self._free_row(providers, ((column, amount),)):
                return None
        placement = place(state, room, ask, 0)
        if placement is not None or not ask.node_parts:
            return placement
        freed = self._free_row(standing(state, ask) & ready, ask.node_parts)
        return place(state, room, ask, 0) if freed else None

    def _free_row(self, may: Mask, parts: Parts) -> bool:
        """Make room for so much on the row where it costs least; whether there is one."""
        best: tuple[tuple[int, ...], _Taken, list[int]] | None = None
        for row in self._rows_that_could(may, parts):
            found = self._taken_on(row, parts)
            if found is not None:
                cost = self._cost(row, found[1])
                if best is None or cost < best[0]:
                    best = (cost, *found)
        if best is None:
            return False
        _, self._taken, victims = best
        for victim in victims:
            give_back(self._state, self._room, victim)
        return True

    def _rows_that_could(self, may: Mask, parts: Parts) -> list[int]:
        """Rows that would have enough if all candidates were gone; those first that lack least."""
        columns = self._state.leases.table.columns
        candidates = self._candidates
        kinds, suppliers = columns["kinds"][candidates], columns["suppliers"][candidates]
        amounts = columns["amounts"][candidates]
        lack = np.zeros(len(may), np.int64)
        for column, amount in parts:
            free = self._room.free[:, column]
            given = np.zeros(len(may), np.int64)
            held = (kinds == column) & (amounts > 0)
            np.add.at(given, suppliers[held], amounts[held])
            may = may & (free + given >= amount)
            lack = np.maximum(lack, amount - free)
        rows = np.flatnonzero(may)
        order = np.lexsort((self._state.fleet.serial[rows], lack[rows]))
        found: list[int] = rows[order][:ROWS_MAX].tolist()
        return found

    def _taken_on(self, row: int, parts: Parts) -> tuple[_Taken, list[int]] | None:
        """Who goes so that a row has so much."""
        here = self._state.leases.served.rows(row)
        rows = [each for each in here if each in self._ranks and each not in self._taken.because]
        rows.sort(key=self._ranks.__getitem__)
        taken, victims = self._taken.fork(), []
        lacks = _Lacks(self._state, self._room, self._ask, row, parts)
        for victim in self._givers(taken, rows, lacks.of):
            victims.append(victim)
            lacks.change(victim, +1)
        if (
            lacks.of() or not victims
        ):  # a row that lacks nothing: what keeps the request from it is elsewhere
            return None
        for victim in victims[-2::-1]:
            lacks.change(victim, -1)
            if lacks.of():
                lacks.change(victim, +1)
            else:
                victims.remove(victim)
                self._return(taken, victim)
        return taken, victims

    def _cost(self, row: int, victims: Sequence[int]) -> tuple[int, ...]:
        """As in `preemption`."""
        get = self._state.leases.get
        highest = max(get(each, "priority") for each in victims)
        started = [get(each, "granted_ms") for each in victims if get(each, "priority") == highest]
        total = sum(get(each, "priority") for each in victims)
        serial = int(self._state.fleet.serial[row])
        return highest, len(victims), total, -min(started), serial

    # -- quotas --------------------------------------------------------------------------------------------------------

    def _free_quota(self) -> bool:
        """Take until the quotas lend what is asked; whether they do."""
        victims: list[int] = []
        while (blocked := self._not_lent()) is not None:
            kind, above = blocked
            rows = [each for each in self._ranks if self._is_left(each, above)]
            found = list(self._givers(self._taken, rows, partial(self._short_at, kind, above)))
            if not found:
                return False
            victims += found
        for victim in victims[-2::-1]:
            because = self._taken.because[victim]
            self._return(self._taken, victim)
            if self._not_lent() is not None:
                self._take(self._taken, victim, because)
        return True

    def _is_left(self, victim: int, above: int) -> bool:
        quota = self._state.leases.get(victim, "quota")
        return victim not in self._taken.because and self._state.quotas.is_below(quota, above)

    def _short_at(self, kind: int, above: int) -> Kinds:
        return (kind,) if self._not_lent() == (kind, above) else ()

    def _not_lent(self) -> tuple[int, int] | None:
        """(kind, row of the quota that says so) of the first kind of which too little may be had."""
        borrowing = self._taken.borrowing
        until_ms = ends_at(self._state, self._queued)
        borrowing.charge(self._quota, self._request, -1)
        borrowing.foresee(self._queued.request_id, -1)  # `left` counts them by itself
        found = None
        for kind, amount in self._request:
            left = borrowing.left(self._quota, kind, until_ms, self._queued.request_id)
            if left.amount < amount:
                found = kind, left.row
                break
        borrowing.foresee(self._queued.request_id)
        borrowing.charge(self._quota, self._request, +1)
        return found

    # -- who gives -----------------------------------------------------------------------------------------------------

    def _givers(
        self, taken: _Taken, rows: Sequence[int], short: Callable[[], Kinds]
    ) -> Iterator[int]:
        """Take one after the other as long as something is short."""
        if not (kinds := short()):
            return
        givers = Givers(taken.borrowing, self._state.leases.table.columns["quota"], rows)
        for quota, candidates in givers.quotas(taken.borrowing):
            while candidates:
                victim = candidates.popleft()
                if self._gives(taken, quota, victim, kinds):
                    yield victim
                    if not (kinds := short()):
                        return
                    break

    def _gives(self, taken: _Taken, quota: int, victim: int, short: Kinds) -> bool:
        """Take from a candidate, if that is right; whether it was."""
        borrowing, state = taken.borrowing, self._state
        mine, theirs = borrowing.way(self._quota), borrowing.way(quota)
        at = parting(mine, theirs)
        held = [kind for kind, _, _ in state.leases.parts(victim) if kind in short]
        over = [k for k in held if all(borrowing.beyond(each, k) > 0 for each in theirs[at:])]
        if not over or not self._is_affordable(taken, victim):
            return False
        owns = all(borrowing.beyond(mine[at], kind) <= 0 for kind, _ in self._request)
        if not owns and not self._may_ask(victim):
            return False
        before = borrowing.share(theirs[at])
        self._take(taken, victim, theirs[at][0])
        below = any(borrowing.beyond(each, kind) < 0 for each in theirs[at:] for kind in over)
        if owns:
            right = not (below and self._gentle)
        else:
            share = borrowing.share(mine[at])
            right = not below and _has_less(share, before, borrowing.share(theirs[at]))
        if not right:
            self._return(taken, victim)
        return right

    def _may_ask(self, victim: int) -> bool:
        """Whether it may take what is not its own from somebody."""
        is_fair = self._state.queue.settings.reclaim == FAIR
        return is_fair and self._state.leases.get(victim, "priority") <= self._queued.priority

    def _is_affordable(self, taken: _Taken, victim: int) -> bool:
        most = self._state.queue.settings.per_hour
        return not most or taken.budget.get(self._type_of(victim), 0) < most

    def _type_of(self, victim: int) -> str:
        return self._state.names.text(self._state.leases.get(victim, "agent_type"))

    def _take(self, taken: _Taken, victim: int, because: int) -> None:
        taken.because[victim] = because
        self._change(taken, victim, -1)

    def _return(self, taken: _Taken, victim: int) -> None:
        del taken.because[victim]
        self._change(taken, victim, +1)

    def _change(self, taken: _Taken, victim: int, sign: int) -> None:
        leases = self._state.leases
        parts = [(kind, amount) for kind, amount, _ in leases.parts(victim)]
        taken.borrowing.charge(leases.get(victim, "quota"), parts, sign)
        name = self._type_of(victim)
        taken.budget[name] = taken.budget.get(name, 0) - sign


class _Lacks:
    """What one row lacks for a member, while candidates there give back."""

    def __init__(self, state: State, room: Room, ask: Ask, row: int, parts: Parts) -> None:
        self._state, self._ask, self._row, self._parts = state, ask, row, parts
        self._free = room.free[row].copy()
        self._devices = room.device_free[row].copy()
        self._gpu = ask.gpu if state.fleet.is_node[row] else 0

    def of(self) -> Kinds:
        """The kinds that are short."""
        short = tuple(column for column, amount in self._parts if self._free[column] < amount)
        if self._gpu and not short:
            models = self._state.fleet.model_mask(self._ask.models)[self._row : self._row + 1]
            if not fits_devices(self._devices[None, :], models, self._gpu)[0]:
                short = (self._state.kinds.column("gpu"),)
        return short

    def change(self, victim: int, sign: int) -> None:
        """A victim gives back, or not."""
        leases = self._state.leases
        for kind, amount, supplier in leases.parts(victim):
            if supplier == self._row:
                self._free[kind] += sign * amount
        if leases.get(victim, "node") == self._row:
            for device in leases.devices(victim):
                self._devices[device] += sign * leases.get(victim, "device_amount")
