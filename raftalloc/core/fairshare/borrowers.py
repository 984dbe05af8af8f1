"""Track borrowed quota while planning a preemption, without changing the state.

Borrowers are compared by Kueue's dominant resource share (`pkg/cache/scheduler/fair_sharing.go`),
as an exact fraction: the maximum over kinds of usage above nominal quota, divided by the parent's
potential capacity and by the weight. A quota that borrows nothing has share 0. Two zero-weight
quotas are compared unweighted. As in the queue order, only contested usage counts (see `contested`).

Two agent types are compared where their paths from the root diverge. Usage charged directly to a
group counts as an extra child of weight 1. The children of `default` count as top-level quotas
unless it has lending rules.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import counting
from raftalloc.core.fairshare.ranking_resources import ALLOCATION_COUNT, RankingResource
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.quota.checks import booked_until
from raftalloc.core.quota.model_usage import charged_by_plan, unreserved_columns
from raftalloc.core.state.quotas.lending import NO_LIMIT, Headroom, parent_load_delta
from raftalloc.core.state.quotas.shares import (
    ZERO_SHARE,
    Share,
    SharePath,
    compare_share_paths,
    max_share,
)
from raftalloc.core.state.quotas.tree import DEFAULT, ROOT
from raftalloc.core.state.root import State

TreePosition = tuple[int, bool]
"""`(quota row, is_direct)`. A direct position excludes the usage of descendants."""
TreePath = tuple[TreePosition, ...]
Parts = Iterable[tuple[int, int]]
"""`(column, amount)` pairs."""


class BorrowingOverlay:
    """An overlay of hypothetical charges on the quota tree."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._loads: dict[tuple[int, int], int] = {}
        self._shares: dict[TreePosition, SharePath] = {}
        self._lendable: dict[tuple[int, int], int] = {}
        self._paths: dict[int, TreePath] = {}

    def fork(self) -> BorrowingOverlay:
        """Return an independent copy of the overlay."""
        clone = BorrowingOverlay(self._state)
        clone._loads, clone._shares = dict(self._loads), dict(self._shares)
        clone._lendable = self._lendable
        clone._paths = self._paths
        return clone

    # Tree paths

    def path(self, row: int) -> TreePath:
        """Return the positions from the top of the tree down to a quota."""
        cached = self._paths.get(row)
        if cached is None:
            cached = self._paths[row] = tuple(reversed(list(self._path_to_root(row))))
        return cached

    def _path_to_root(self, row: int) -> Iterator[TreePosition]:
        quotas = self._state.quotas
        root = quotas.row(ROOT)
        default = quotas.row(DEFAULT)
        transparent = (root,) if default in quotas.lending.configured_rows else (root, default)
        if row in quotas.child_rows or row in transparent:
            yield row, True
        for ancestor in quotas.chain(row):
            if ancestor not in transparent:
                yield ancestor, False

    # Usage and shares

    def load(self, row: int, kind: int) -> int:
        """Return a quota's load, as defined in `state.quotas.lending`."""
        cached = self._loads.get((row, kind))
        if cached is not None:
            return cached
        quotas = self._state.quotas
        if quotas.lending.active:
            return quotas.lending.load.item(row, kind)
        return quotas.charged(row, kind)

    def borrowed(self, position: TreePosition, kind: int) -> int:
        """Return usage minus nominal quota, which is negative if some quota is unused."""
        row, is_direct = position
        lending = self._state.quotas.lending
        if not is_direct:
            return self.load(row, kind) - lending.quota.item(row, kind)
        child_load = 0
        for child in self._state.quotas.child_rows.get(row, ()):
            child_load += max(0, self.load(child, kind) - lending.private.item(child, kind))
        return self.load(row, kind) - child_load

    def share(self, position: TreePosition) -> SharePath:
        """Return the weighted borrowing share and the tie-breaker for zero weights."""
        cached = self._shares.get(position)
        if cached is None:
            row, is_direct = position
            weight = WEIGHT_ONE if is_direct else self._state.quotas.weights[row]
            weighted = self._dominant(position, weight)
            unweighted = ZERO_SHARE if weight else self._dominant(position, WEIGHT_ONE)
            cached = self._shares[position] = (weighted, unweighted)
        return cached

    def share_of(self, resource: RankingResource, position: TreePosition, change: int = 0) -> Share:
        """Return a share of a ranking resource, counting the overlay's charges of its kind and `change`."""
        row, is_direct = position
        kind = resource.units.kind
        if kind != ALLOCATION_COUNT:
            change += self.borrowed(position, kind)
            change -= BorrowingOverlay(self._state).borrowed(position, kind)
        return resource.share(self._state, ~row if is_direct else row, change)

    def _dominant(self, position: TreePosition, weight: int) -> Share:
        row, is_direct = position
        lender = row if is_direct else self._state.quotas.parents[row]
        kinds = self._state.kinds.supplied_columns()
        over = [(kind, amount) for kind in kinds if (amount := self.borrowed(position, kind)) > 0]
        if over:
            over = self._select_contested(position, over)
        return max_share(
            (amount * WEIGHT_ONE, (self._potential(lender, kind) or amount) * weight)
            for kind, amount in over
        )

    def _select_contested(self, position: TreePosition, over: Parts) -> list[tuple[int, int]]:
        """Take uncontested kinds, and dedicated pools beyond the nominal, out of borrowed amounts."""
        state = self._state
        row, is_direct = position
        user = ~row if is_direct else row
        over = [each for each in over if counting.of(state).counts_kind(state, user, each[0])]
        if is_direct or not state.pools.by_tenant:
            return over
        in_pools = counting.of(state).pool_usage(state, row)
        nominal = state.quotas.lending.quota[row]
        left = (
            (kind, amount - max(0, in_pools.item(kind) - nominal.item(kind)))
            for kind, amount in over
        )
        return [(kind, amount) for kind, amount in left if amount > 0]

    def _potential(self, row: int, kind: int) -> int:
        """Return a quota's headroom in an idle tree, or fleet capacity if unbounded."""
        cached = self._lendable.get((row, kind))
        if cached is None:
            quotas = self._state.quotas
            found = quotas.lending.potential(list(quotas.chain(row)), kind).amount
            cached = self._state.fleet.totals[kind] if found >= NO_LIMIT else found
            self._lendable[row, kind] = cached
        return cached

    def headroom(self, row: int, kind: int, until_ms: int, request_id: int) -> Headroom:
        """Return a request's headroom until `until_ms` and the quota that bounds it."""
        quotas = self._state.quotas
        if not quotas.lending.active:
            return Headroom(NO_LIMIT, -1)
        booked = booked_until(self._state, kind, until_ms, request_id)
        chain = list(quotas.chain(row))
        return quotas.lending.available_with(
            chain, kind, lambda ancestor: self.load(ancestor, kind), booked
        )

    # Hypothetical changes

    def charge(self, row: int, parts: Parts, sign: int) -> None:
        """Add (`sign` +1) or remove (-1) a charge on a quota and its ancestors."""
        quotas = self._state.quotas
        chain = list(quotas.chain(row))
        for kind, amount in parts:
            change = sign * amount
            for ancestor in chain:
                load = self.load(ancestor, kind)
                private = quotas.lending.private.item(ancestor, kind)
                self._loads[ancestor, kind] = load + change
                change = parent_load_delta(load, change, private)
                if not change:
                    break
        for ancestor in chain:
            self._shares.pop((ancestor, False), None)
            self._shares.pop((ancestor, True), None)

    def apply_pending_preemptions(self, request_id: int, sign: int = +1) -> None:
        """Treat other requests' preemptions as complete. A `sign` of -1 undoes this.

        Their victims are removed and the preemptors charged. Otherwise nominal quota already
        claimed by another preemptor would appear unused.
        """
        state = self._state
        totals: Counter[tuple[int, int]] = Counter()
        victims: list[int] = []
        for preemptor in work.counted(state.planned_starts.claims, 2):
            if preemptor == request_id:
                continue
            event = state.planned_starts.by_id[preemptor].event
            quota = state.quotas.charged_row(state.queue.requests[preemptor].queued.agent_type)
            for name, amount in charged_by_plan(state, event):
                totals[quota, state.kinds.column(name)] += amount
            victims += state.allocations.victims.get(preemptor, ())
        if victims:
            charged = state.charged_rows(np.array(victims))
            rows, kinds, amounts = unreserved_columns(state, charged)
            quotas = state.allocations.table.columns["quota"][rows].tolist()
            for quota, kind, amount in zip(quotas, kinds.tolist(), amounts.tolist(), strict=True):
                totals[quota, kind] -= amount
        for (quota, kind), amount in totals.items():
            self.charge(quota, [(kind, amount)], sign)


def common_prefix_length(first: Sequence[TreePosition], second: Sequence[TreePosition]) -> int:
    count = 0
    for a, b in zip(first, second, strict=False):
        if a != b:
            break
        count += 1
    return count


class BorrowerHeap:
    """Victim candidates grouped by quota, highest borrowing share first.

    Shares only fall as victims are taken, so heap entries can be refreshed lazily.
    """

    def __init__(self, borrowing: BorrowingOverlay, quotas: Column, rows: Iterable[int]) -> None:
        """Group `rows` using `quotas`, the quota column of the allocation table."""
        self._rows: dict[int, deque[int]] = {}
        for row in rows:
            self._rows.setdefault(quotas.item(row), deque()).append(row)
        self._heap = [
            _HeapEntry(borrowing, quota, sequence) for sequence, quota in enumerate(self._rows)
        ]
        heapify(self._heap)

    def quotas(self, borrowing: BorrowingOverlay) -> Iterator[tuple[int, deque[int]]]:
        """Repeatedly yield the top borrower's row and candidates, until none remain."""
        while self._heap:
            first = heappop(self._heap)
            refreshed = _HeapEntry(borrowing, first.quota, first.sequence)
            if self._heap and self._heap[0] < refreshed:
                heappush(self._heap, refreshed)
                continue
            yield first.quota, self._rows[first.quota]
            if self._rows[first.quota]:
                heappush(self._heap, _HeapEntry(borrowing, first.quota, first.sequence))


class _HeapEntry:
    """A heap entry ordered by descending share, compared from the root down."""

    def __init__(self, borrowing: BorrowingOverlay, quota: int, sequence: int) -> None:
        self.quota = quota
        self.sequence = sequence
        self.shares: SharePath = tuple(
            share for position in borrowing.path(quota) for share in borrowing.share(position)
        )

    def __lt__(self, other: _HeapEntry) -> bool:
        order = compare_share_paths(other.shares, self.shares)
        return order < 0 or (order == 0 and self.sequence < other.sequence)


def is_fair_preemption(share: SharePath, before: SharePath, after: SharePath) -> bool:
    """Return whether a side with `share` may reduce another from `before` to `after`."""
    if compare_share_paths(share, before) >= 0:
        return False
    (_, victim_weighted), (_, requester_weighted) = before[0], share[0]
    # A zero-weight quota may borrow only uncontended capacity.
    return compare_share_paths(share, after) <= 0 or (
        not victim_weighted and bool(requester_weighted)
    )
