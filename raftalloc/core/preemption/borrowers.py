"""Who has how much beyond its own quota, while a plan to take some of it back is made.

The share by which borrowers are compared is Kueue's dominant resource share (`pkg/cache/scheduler/fair_sharing.go`), as
an exact fraction: of all kinds, the most that a node has beyond its own, by what its parent could have at all, by its
weight. Who borrows nothing has a share of 0. Two that have no weight are compared without it.

A PLACE is where somebody stands among others: a quota node, or what is charged at a node that has others below it,
which stands beside those with a weight of 1. `default` is no group as long as it has no rules of lending: those below
it stand beside the teams. A WAY is the places from below root down to an agent type. Two are compared where their ways
part.

What a plan would change is kept aside and never written to the state.

In which order quotas give back what they borrow: always who has most, by share, from the top of the tree down.

Priorities beside quotas that are reclaimed: what is an owner's own is not ended for who borrows.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush

import numpy as np

from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.model.events import Queued
from raftalloc.core.placement.demand import Ask
from raftalloc.core.quota.checks import booked_until
from raftalloc.core.state.lending import NO_LIMIT, Headroom, passed_on
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.quotas import DEFAULT, ROOT
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import NOTHING, Levels, Share, compare, greatest

Place = tuple[int, bool]
"""(row of `quotas`, whether only what is charged at the very node is meant)."""
Way = tuple[Place, ...]
Parts = Iterable[tuple[int, int]]
"""(column, amount)."""


class Borrowing:
    """The quota tree as it would be with other charges than it has."""

    def __init__(self, state: State) -> None:
        """As it is."""
        self._state = state
        self._loads: dict[tuple[int, int], int] = {}
        self._shares: dict[Place, Levels] = {}
        self._lendable: dict[tuple[int, int], int] = {}
        self._ways: dict[int, Way] = {}

    def fork(self) -> Borrowing:
        """Another that begins as this one is."""
        twin = Borrowing(self._state)
        twin._loads, twin._shares = dict(self._loads), dict(self._shares)
        twin._lendable, twin._ways = self._lendable, self._ways
        return twin

    # -- where somebody stands -----------------------------------------------------------------------------------------

    def way(self, row: int) -> Way:
        """From the top of the tree down to a row."""
        known = self._ways.get(row)
        if known is None:
            known = self._ways[row] = tuple(reversed(list(self._upwards(row))))
        return known

    def _upwards(self, row: int) -> Iterator[Place]:
        quotas = self._state.quotas
        root, default = quotas.row(ROOT), quotas.row(DEFAULT)
        no_groups = (root,) if default in quotas.lending.ruled else (root, default)
        if row in quotas.below or row in no_groups:
            yield row, True
        for above in quotas.chain(row):
            if above not in no_groups:
                yield above, False

    # -- what is there ------------------------------------------------------------------------------------------------

    def load(self, row: int, kind: int) -> int:
        """What counts at a node (see `lending`)."""
        known = self._loads.get((row, kind))
        if known is not None:
            return known
        quotas = self._state.quotas
        if quotas.lending.active:
            return quotas.lending.load.item(row, kind)
        return quotas.taken(row, kind)

    def beyond(self, place: Place, kind: int) -> int:
        """What somebody has beyond its own quota; below 0: what of its own it does not have."""
        row, itself = place
        lending = self._state.quotas.lending
        if not itself:
            return self.load(row, kind) - lending.quota.item(row, kind)
        passed = 0
        for child in self._state.quotas.below.get(row, ()):
            passed += max(0, self.load(child, kind) - lending.private.item(child, kind))
        return self.load(row, kind) - passed

    def share(self, place: Place) -> Levels:
        """By how much it is beyond its own, to be compared by `shares.compare`."""
        known = self._shares.get(place)
        if known is None:
            row, itself = place
            weight = WEIGHT_ONE if itself else self._state.quotas.weights[row]
            weighted = self._dominant(place, weight)
            plain = NOTHING if weight else self._dominant(place, WEIGHT_ONE)
            known = self._shares[place] = (weighted, plain)
        return known

    def _dominant(self, place: Place, weight: int) -> Share:
        row, itself = place
        lender = row if itself else self._state.quotas.parents[row]
        kinds = range(len(self._state.kinds))
        over = [(kind, amount) for kind in kinds if (amount := self.beyond(place, kind)) > 0]
        return greatest(
            (amount * WEIGHT_ONE, (self._could_have(lender, kind) or amount) * weight)
            for kind, amount in over
        )

    def _could_have(self, row: int, kind: int) -> int:
        """What a node could have if nothing at all were charged; of an open root, what the fleet has."""
        known = self._lendable.get((row, kind))
        if known is None:
            quotas = self._state.quotas
            found = quotas.lending.potential(list(quotas.chain(row)), kind).amount
            known = self._state.fleet.totals[kind] if found >= NO_LIMIT else found
            self._lendable[row, kind] = known
        return known

    def left(self, row: int, kind: int, until_ms: int, request_id: int) -> Headroom:
        """What a request may still take at a node until a time, and whose rule says so (see `lending.available`)."""
        quotas = self._state.quotas
        if not quotas.lending.active:
            return Headroom(NO_LIMIT, -1)
        booked = booked_until(self._state, kind, until_ms, request_id)
        chain = list(quotas.chain(row))
        return quotas.lending.available_with(
            chain, kind, lambda above: self.load(above, kind), booked
        )

    # -- what would be ------------------------------------------------------------------------------------------------

    def charge(self, row: int, parts: Parts, sign: int) -> None:
        """So much more (or less) would be charged at a node."""
        quotas = self._state.quotas
        chain = list(quotas.chain(row))
        for kind, amount in parts:
            change = sign * amount
            for above in chain:
                load, private = self.load(above, kind), quotas.lending.private.item(above, kind)
                self._loads[above, kind] = load + change
                change = passed_on(load, change, private)
                if not change:
                    break
        for above in chain:
            self._shares.pop((above, False), None)
            self._shares.pop((above, True), None)

    def foresee(self, request_id: int, sign: int = +1) -> None:
        """Count the preemptions that are under way, but for a request's own, as if they were done; -1: no longer.

        Their victims go, and they themselves start: who looked at what is charged now would take a quota for an owner
        whose own is promised to another already.
        """
        state = self._state
        for preemptor in state.promises.held:
            if preemptor == request_id:
                continue
            made = state.promises.by_id[preemptor].made
            agent_type = state.queue.requests[preemptor].queued.agent_type
            parts = [(state.kinds.column(kind), n * made.members) for kind, n in made.demand]
            self.charge(state.quotas.charged_row(agent_type), parts, sign)
            for victim in state.leases.victims.get(preemptor, ()):
                held = [(kind, amount) for kind, amount, _ in state.leases.parts(victim)]
                self.charge(state.leases.get(victim, "quota"), held, -sign)


def parting(one: Sequence[Place], other: Sequence[Place]) -> int:
    """How many places two ways have in common."""
    count = 0
    for mine, theirs in zip(one, other, strict=False):
        if mine != theirs:
            break
        count += 1
    return count


class Givers:
    """Candidates by quota; who has most by share gives first. Shares only fall while they give."""

    def __init__(self, borrowing: Borrowing, quotas: Column, rows: Iterable[int]) -> None:
        """quotas: (rows of leases,) what each is charged to."""
        self._rows: dict[int, deque[int]] = {}
        for row in rows:
            self._rows.setdefault(quotas.item(row), deque()).append(row)
        self._heap = [_Standing(borrowing, quota, at) for at, quota in enumerate(self._rows)]
        heapify(self._heap)

    def quotas(self, borrowing: Borrowing) -> Iterator[tuple[int, deque[int]]]:
        """(row of quotas, its candidates) of who has most now, again and again; without candidates it is left out."""
        while self._heap:
            first = heappop(self._heap)
            now = _Standing(borrowing, first.quota, first.at)
            if self._heap and self._heap[0] < now:
                heappush(self._heap, now)
                continue
            yield first.quota, self._rows[first.quota]
            if self._rows[first.quota]:
                heappush(self._heap, _Standing(borrowing, first.quota, first.at))


class _Standing:
    """Where a quota stands among those that give: by its shares from the top of the tree down."""

    def __init__(self, borrowing: Borrowing, quota: int, at: int) -> None:
        self.quota, self.at = quota, at
        self.shares: Levels = tuple(
            share for each in borrowing.way(quota) for share in borrowing.share(each)
        )

    def __lt__(self, other: _Standing) -> bool:
        order = compare(other.shares, self.shares)
        return order < 0 or (order == 0 and self.at < other.at)


def spare_owners(
    state: State, queued: Queued, ask: Ask, rows: Column, *, all_at_once: bool = False
) -> Column:
    """Of candidates of lower priority those that a request may end: of other quotas what they have beyond their own.

    That holds for every kind that the request takes: an owner who lost any of that would take it back, and if another
    of its own then had to go, without end. Each of these may go alone, and `is_safe` is to be asked of those that are
    chosen; all_at_once: all of them may go together, lowest priority first, youngest first.
    """
    borrowing, quota = Borrowing(state), state.quotas.charged_row(queued.agent_type)
    borrowing.foresee(queued.request_id)
    kept: list[int] = []
    for row in _in_order(state, rows):
        parts, places = _parts(state, row, ask), _apart(state, borrowing, quota, row)
        if all(borrowing.beyond(each, kind) >= amount for kind, amount in parts for each in places):
            kept.append(row)
            if all_at_once:
                borrowing.charge(state.leases.get(row, "quota"), parts, -1)
    return np.array(sorted(kept), np.int64)


def is_safe(state: State, queued: Queued, ask: Ask, victims: Sequence[int]) -> bool:
    """Whether no other quota has less than its own without all of these, of any kind that the request takes."""
    borrowing, quota = Borrowing(state), state.quotas.charged_row(queued.agent_type)
    borrowing.foresee(queued.request_id)
    for row in victims:
        borrowing.charge(state.leases.get(row, "quota"), _parts(state, row, ask), -1)
    return all(
        borrowing.beyond(place, kind) >= 0
        for row in victims
        for kind, _ in _parts(state, row, ask)
        for place in _apart(state, borrowing, quota, row)
    )


def _in_order(state: State, rows: Column) -> list[int]:
    columns = state.leases.table.columns
    keys = (-columns["id"][rows], -columns["granted_ms"][rows], columns["priority"][rows])
    ordered: list[int] = rows[np.lexsort(keys)].tolist()
    return ordered


def _apart(state: State, borrowing: Borrowing, quota: int, row: int) -> Way:
    """Where who holds an allocation stands, from where its way parts from that of a quota; of the same one nowhere."""
    mine, theirs = borrowing.way(quota), borrowing.way(state.leases.get(row, "quota"))
    return theirs[parting(mine, theirs) :]


def _parts(state: State, row: int, ask: Ask) -> list[tuple[int, int]]:
    """(column, amount) of what an allocation holds of the kinds that are asked for."""
    asked = dict(ask.parts)
    return [(kind, amount) for kind, amount, _ in state.leases.parts(row) if kind in asked]
