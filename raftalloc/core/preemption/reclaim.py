"""Preempt borrowers to return lent quota to its owner or to even out borrowing.

A pending request may preempt other quotas that borrow a kind it lacks. The two sides are compared
where their paths in the quota tree diverge, with the request already charged:

- `own`: a side within its nominal quota for every requested kind may preempt any priority.
- `fair`: otherwise it may preempt only equal or lower priorities. Its share must be below the
  victim's share before, and at most that share afterwards unless the victim's weight is 0.

Victims come from the highest share first, then by lowest priority and youngest. Their side must not
fall below its nominal quota. Only an owner, as a last resort, may take a final victim larger than
the borrowed amount. Unneeded victims are then dropped.

This is Kueue's fair preemption (keps/1714-fair-sharing) with the LessThanOrEqualToFinalShare
strategy. See also docs/concepts/quotas.md.

The search first frees capacity for each member, comparing the `ROWS_MAX` rows with the smallest
shortfall by the cost rules of `priority`. It then frees any quota still needed.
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
"""`(column, amount)` pairs."""
Kinds = tuple[int, ...]
"""Resource columns."""


def find(state: State, queued: Queued) -> Plan | None:
    """Plan a reclaim for a request.

    Return None if it already fits, a rule other than borrowing blocks it, or no victims suffice.
    """
    ask = ask_of(state, queued)
    assert isinstance(ask, Ask), "a pending request has an unknown resource kind"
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
    """Return other quotas' preemptible allocation rows, lowest priority and youngest first."""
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
    """Return whether a side with `share` may reduce another from `before` to `after`."""
    if compare(share, before) >= 0:
        return False
    (_, finite), (_, finite_too) = before[0], share[0]
    # A zero-weight quota may borrow only uncontended capacity.
    return compare(share, after) <= 0 or (not finite and bool(finite_too))


@dataclass(slots=True)
class _Taken:
    """The victims chosen so far. `victim_quotas` maps each to its borrowing quota's row."""

    borrowing: Borrowing
    budget: dict[str, int]
    because: dict[int, int] = field(default_factory=dict)

    def fork(self) -> _Taken:
        return _Taken(self.borrowing.fork(), dict(self.budget), dict(self.because))


class _Search:
    """The search for one request. `keep_nominal` keeps victims' nominal quota intact."""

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
        """Return victims and placements for all members, or None."""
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

    # Freeing capacity

    def _place(self) -> Placement | None:
        """Place the next member, selecting victims if necessary."""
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
        """Free `parts` on the cheapest row and return whether that was possible."""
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
        """Return rows that would fit without their candidates, smallest shortfall first."""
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
        """Select a minimal set of victims that frees `parts` on one row."""
        here = self._state.leases.served.rows(row)
        rows = [each for each in here if each in self._ranks and each not in self._taken.because]
        rows.sort(key=self._ranks.__getitem__)
        taken, victims = self._taken.fork(), []
        lacks = _Lacks(self._state, self._room, self._ask, row, parts)
        for victim in self._givers(taken, rows, lacks.of):
            victims.append(victim)
            lacks.change(victim, +1)
        if lacks.of() or not victims:  # No victims means that capacity is not the blocker.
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
        """Rank a victim set by the rules in `priority`. Lower is better."""
        get = self._state.leases.get
        highest = max(get(each, "priority") for each in victims)
        started = [get(each, "granted_ms") for each in victims if get(each, "priority") == highest]
        total = sum(get(each, "priority") for each in victims)
        serial = int(self._state.fleet.serial[row])
        return highest, len(victims), total, -min(started), serial

    # Freeing quota

    def _free_quota(self) -> bool:
        """Add victims until the borrowing rules allow the request; return whether they do."""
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
        """Return `(kind, limiting quota row)` for the first kind without enough headroom."""
        borrowing = self._taken.borrowing
        until_ms = ends_at(self._state, self._queued)
        borrowing.charge(self._quota, self._request, -1)
        borrowing.foresee(self._queued.request_id, -1)  # `headroom` counts these itself.
        found = None
        for kind, amount in self._request:
            left = borrowing.left(self._quota, kind, until_ms, self._queued.request_id)
            if left.amount < amount:
                found = kind, left.row
                break
        borrowing.foresee(self._queued.request_id)
        borrowing.charge(self._quota, self._request, +1)
        return found

    # Victim selection

    def _givers(
        self, taken: _Taken, rows: Sequence[int], short: Callable[[], Kinds]
    ) -> Iterator[int]:
        """Select and yield victims until `missing_kinds()` is empty."""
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
        """Select a candidate if the reclaim rules allow it, and return whether they did."""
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
        """Return whether the mode and priorities let a borrower preempt this victim."""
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
    """Tracks the resources that a row lacks for one member as victims are selected."""

    def __init__(self, state: State, room: Room, ask: Ask, row: int, parts: Parts) -> None:
        self._state, self._ask, self._row, self._parts = state, ask, row, parts
        self._free = room.free[row].copy()
        self._devices = room.device_free[row].copy()
        self._gpu = ask.gpu if state.fleet.is_node[row] else 0

    def of(self) -> Kinds:
        short = tuple(column for column, amount in self._parts if self._free[column] < amount)
        if self._gpu and not short:
            models = self._state.fleet.model_mask(self._ask.models)[self._row : self._row + 1]
            if not fits_devices(self._devices[None, :], models, self._gpu)[0]:
                short = (self._state.kinds.column("gpu"),)
        return short

    def change(self, victim: int, sign: int) -> None:
        """Release a victim's resources (`sign` +1) or undo the release (-1)."""
        leases = self._state.leases
        for kind, amount, supplier in leases.parts(victim):
            if supplier == self._row:
                self._free[kind] += sign * amount
        if leases.get(victim, "node") == self._row:
            for device in leases.devices(victim):
                self._devices[device] += sign * leases.get(victim, "device_amount")
