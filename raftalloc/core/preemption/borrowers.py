"""Track borrowed quota while planning a preemption, without changing the state.

Borrowers are compared by Kueue's dominant resource share (`pkg/cache/scheduler/fair_sharing.go`),
as an exact fraction: the maximum over kinds of usage above nominal quota, divided by the parent's
potential capacity and by the weight. A quota that borrows nothing has share 0. Two zero-weight
quotas are compared unweighted.

Two agent types are compared where their paths from the root diverge. Usage charged directly to a
group counts as an extra child of weight 1. The children of `default` count as top-level quotas
unless it has lending rules.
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
"""`(quota row, is_direct)`. A direct position excludes the usage of descendants."""
Way = tuple[Place, ...]
Parts = Iterable[tuple[int, int]]
"""`(column, amount)` pairs."""


class Borrowing:
    """An overlay of hypothetical charges on the quota tree."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._loads: dict[tuple[int, int], int] = {}
        self._shares: dict[Place, Levels] = {}
        self._lendable: dict[tuple[int, int], int] = {}
        self._ways: dict[int, Way] = {}

    def fork(self) -> Borrowing:
        """Return an independent copy of the overlay."""
        twin = Borrowing(self._state)
        twin._loads, twin._shares = dict(self._loads), dict(self._shares)
        twin._lendable, twin._ways = self._lendable, self._ways
        return twin

    # Tree paths

    def way(self, row: int) -> Way:
        """Return the positions from the top of the tree down to a quota."""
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

    # Usage and shares

    def load(self, row: int, kind: int) -> int:
        """Return a quota's load, as defined in `state.lending`."""
        known = self._loads.get((row, kind))
        if known is not None:
            return known
        quotas = self._state.quotas
        if quotas.lending.active:
            return quotas.lending.load.item(row, kind)
        return quotas.taken(row, kind)

    def beyond(self, place: Place, kind: int) -> int:
        """Return usage minus nominal quota, which is negative if some quota is unused."""
        row, itself = place
        lending = self._state.quotas.lending
        if not itself:
            return self.load(row, kind) - lending.quota.item(row, kind)
        passed = 0
        for child in self._state.quotas.below.get(row, ()):
            passed += max(0, self.load(child, kind) - lending.private.item(child, kind))
        return self.load(row, kind) - passed

    def share(self, place: Place) -> Levels:
        """Return the weighted borrowing share and the tie-breaker for zero weights."""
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
        """Return a quota's headroom in an idle tree, or fleet capacity if unbounded."""
        known = self._lendable.get((row, kind))
        if known is None:
            quotas = self._state.quotas
            found = quotas.lending.potential(list(quotas.chain(row)), kind).amount
            known = self._state.fleet.totals[kind] if found >= NO_LIMIT else found
            self._lendable[row, kind] = known
        return known

    def left(self, row: int, kind: int, until_ms: int, request_id: int) -> Headroom:
        """Return a request's headroom until `until_ms` and the quota that bounds it."""
        quotas = self._state.quotas
        if not quotas.lending.active:
            return Headroom(NO_LIMIT, -1)
        booked = booked_until(self._state, kind, until_ms, request_id)
        chain = list(quotas.chain(row))
        return quotas.lending.available_with(
            chain, kind, lambda above: self.load(above, kind), booked
        )

    # Hypothetical changes

    def charge(self, row: int, parts: Parts, sign: int) -> None:
        """Add (`sign` +1) or remove (-1) a charge on a quota and its ancestors."""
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
        """Treat other requests' preemptions as complete. A `sign` of -1 undoes this.

        Their victims are removed and the preemptors charged. Otherwise nominal quota already
        claimed by another preemptor would appear unused.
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
    count = 0
    for mine, theirs in zip(one, other, strict=False):
        if mine != theirs:
            break
        count += 1
    return count


class Givers:
    """Victim candidates grouped by quota, highest borrowing share first.

    Shares only fall as victims are taken, so heap entries can be refreshed lazily.
    """

    def __init__(self, borrowing: Borrowing, quotas: Column, rows: Iterable[int]) -> None:
        """Group `rows` using `quotas`, the quota column of the allocation table."""
        self._rows: dict[int, deque[int]] = {}
        for row in rows:
            self._rows.setdefault(quotas.item(row), deque()).append(row)
        self._heap = [_Standing(borrowing, quota, at) for at, quota in enumerate(self._rows)]
        heapify(self._heap)

    def quotas(self, borrowing: Borrowing) -> Iterator[tuple[int, deque[int]]]:
        """Repeatedly yield the top borrower's row and candidates, until none remain."""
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
    """A heap entry ordered by descending share, compared from the root down."""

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
    """Drop candidates whose loss would put another quota below its nominal amount.

    This applies to every requested kind, since the owner would reclaim the loss and could start an
    endless preemption cycle. By default candidates are tested separately, so check the chosen set
    with `preserves_nominal_quotas`. With `cumulative`, they are taken lowest priority and youngest
    first, and all results can be preempted together.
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
    """Return whether other quotas keep their nominal amount of every requested kind."""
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
    """Return the part of an allocation's quota path that it does not share with `quota`."""
    mine, theirs = borrowing.way(quota), borrowing.way(state.leases.get(row, "quota"))
    return theirs[parting(mine, theirs) :]


def _parts(state: State, row: int, ask: Ask) -> list[tuple[int, int]]:
    """Return an allocation's `(column, amount)` pairs for the requested kinds."""
    asked = dict(ask.parts)
    return [(kind, amount) for kind, amount, _ in state.leases.parts(row) if kind in asked]
