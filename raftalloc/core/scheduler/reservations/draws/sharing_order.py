"""Decide whose turn it is to draw from a shared reservation.

Waiting requests are ranked by priority class, then by their sharer's dominant share of the reserved
kinds, then by that of their agent type, and then by age. A share is divided by the quota's weight.
Ageing lifts a request only as far as the critical class, or one sharer's backlog would end the
sharing.

A reservation group is shared as one.

Draws are never preempted for reserved kinds, so shares even out as draws end. To let them, a request that does not fit
yet keeps the freed capacity, which *excludes* the requests of those that hold more: they may not
draw even if they fit. Once it is overdue, it excludes every request that ranks behind it.

For example, A and B share 8 cores with equal weights. A holds all of them, and B waits for 4. As A's
draws end, its pending requests may not take the freed cores, so B starts once 4 are free.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import CRITICAL, WEIGHT_ONE
from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.order import classes
from raftalloc.core.scheduler.reservations.draws import draw_rules, overruns
from raftalloc.core.state.queue.buckets import EMPTY, SlotMask
from raftalloc.core.state.queue.pending import OVERDUE, PendingRequest
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State

BLOCKED_MAX: Final = 16
"""Blocked requests of one agent type and priority class that a smaller one may overtake."""
_SHARE_ONE: Final = 10**9
"""The share of a quota of weight 1 that holds all of some kind. Shares are integers."""
_NEWEST: Final = 1 << 62
"""A request ID that loses every tie."""


class Rank(NamedTuple):
    """A request's place within its priority class. The lowest goes first."""

    sharer_share: int
    type_share: int
    request_id: int

    @property
    def shares(self) -> tuple[int, int]:
        return self.sharer_share, self.type_share


class WaitingSharers:
    """The queue buckets of the agent types that share an open reservation.

    Attributes:
        types_by_sharer: Each sharer's agent types that have pending requests, as the numbers that
            `buckets.agent_type` holds.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        buckets = state.queue.buckets
        slots = np.flatnonzero(buckets.all_slots())
        work.spend(30 + len(slots) // 4)
        self.types_by_sharer: dict[str, list[int]] = {}
        for number in work.counted(np.unique(buckets.agent_type[slots]).tolist(), 5):
            for name in state.tenant_names(buckets.agent_type_name(number)):
                if name in state.reservations.shared:
                    self.types_by_sharer.setdefault(name, []).append(number)
        # The sharers' buckets, and the amounts that one member of each needs, with shape (slots, kinds).
        self._slots = slots[self._belongs_to(slots, self.types_by_sharer)]
        self._needs = buckets.needs(self._slots, list(range(len(state.kinds.names))))
        # An alternative may need less than the primary demand, so assume no minimum.
        self._needs[buckets.has_alternatives[self._slots] > 0] = 0
        least = self._needs.min(axis=0).tolist() if len(self._slots) else []
        self._smallest = [
            (state.kinds.names[column], amount) for column, amount in enumerate(least) if amount
        ]

    def smallest(self, group: Group) -> list[tuple[str, int]]:
        """Return the `(kind, amount)` that every one of the requests would draw at least."""
        drawn = draw_rules.of(self._state).drawn_kinds(self._state, group.amounts.reserved)
        return [pair for pair in self._smallest if pair[0] in drawn]

    def may_fit(self, group: Group) -> bool:
        """Return False if what remains of a group is too little for the whole of any sharer's request."""
        work.spend(2)
        if not group.amounts.may_fit(self.smallest(group)):
            return False
        fits = np.logical_and.reduce(self._fits(overruns.most_drawable(self._state, group)), axis=1)
        return len(self._select(group, fits)) > 0

    def within(self, group: Group, amounts: dict[str, int]) -> Column:
        """Return the buckets of a group's sharers that may draw no more than `amounts`."""
        fits = self._fits(amounts).all(axis=1)
        return self._select(group, fits | self._is_mixed(group, amounts))

    def mixed_within(self, group: Group, amounts: dict[str, int]) -> Column:
        """Return those of `within` that may also need unreserved kinds."""
        return self._select(group, self._is_mixed(group, amounts))

    def _fits(self, amounts: dict[str, int]) -> Mask:
        """Return a `(slots, kinds)` mask of the needs that `amounts` cover."""
        work.spend(40 + len(self._slots) // 10)
        fits: Mask = self._needs <= [amounts.get(kind, 0) for kind in self._state.kinds.names]
        return fits

    def _is_mixed(self, group: Group, amounts: dict[str, int]) -> Mask:
        """Select the buckets that may draw up to `amounts` and take other kinds from the fleet."""
        state = self._state
        drawn = draw_rules.of(state).drawn_kinds(state, group.amounts.reserved)
        is_reserved = np.array([kind in drawn for kind in state.kinds.names])
        is_needed = self._needs > 0
        is_mixed: Mask = state.queue.buckets.has_alternatives[self._slots] > 0
        is_mixed |= is_needed[:, is_reserved].any(axis=1) & is_needed[:, ~is_reserved].any(axis=1)
        is_mixed &= self._fits(amounts)[:, is_reserved].all(axis=1)
        return is_mixed

    def _select(self, group: Group, mask: Mask) -> Column:
        slots: Column = self._slots[mask]
        # Draws may have emptied some buckets since this object was built.
        slots = slots[self._state.queue.buckets.status[slots] != EMPTY]
        own: Column = slots[self._belongs_to(slots, group.first.event.shared_with)]
        return own

    def _belongs_to(self, slots: Column, sharers: Iterable[str]) -> SlotMask:
        """Return which of `slots` belong to one of `sharers`."""
        numbers = [number for name in sharers for number in self.types_by_sharer.get(name, ())]
        return np.isin(self._state.queue.buckets.agent_type[slots], numbers)


class _Shares:
    """The weighted dominant shares of a group's sharers and agent types."""

    def __init__(self, state: State, group: Group) -> None:
        self._state = state
        self._shared_with = group.first.event.shared_with
        self._totals = {
            state.kinds.column(kind): int(by_node.sum())
            for kind, by_node in group.amounts.reserved.items()
        }
        # This is the group's own dictionary, which changes as each draw is applied.
        self._by_type = _usage(state, group)
        self._sharers: dict[str, str] = {}  # The cache of `sharer`.
        self._by_sharer: defaultdict[str, Counter[int]] = defaultdict(Counter)
        for agent_type, used in work.counted(self._by_type.items(), 8):
            self._by_sharer[self.sharer(agent_type)].update(used)

    def sharer(self, agent_type: str) -> str:
        """Return the nearest quota of an agent type that the reservation is shared with."""
        if agent_type not in self._sharers:
            names = self._state.tenant_names(agent_type)
            sharers = (name for name in names if name in self._shared_with)
            self._sharers[agent_type] = next(sharers, "")
        return self._sharers[agent_type]

    def of_sharer(self, sharer: str) -> int:
        return self._dominant(sharer, self._by_sharer[sharer])

    def of_type(self, agent_type: str) -> int:
        used = self._by_type.get(agent_type)
        return self._dominant(agent_type, used) if used else 0

    def rank(self, queued: Queued) -> Rank:
        sharer = self.sharer(queued.agent_type)
        return Rank(self.of_sharer(sharer), self.of_type(queued.agent_type), queued.request_id)

    def add(self, agent_type: str, amounts: dict[int, int]) -> None:
        """Count a new draw for its sharer. The group itself counts it for the agent type."""
        self._by_sharer[self.sharer(agent_type)].update(amounts)

    def _dominant(self, quota: str, used: Counter[int]) -> int:
        """Return the largest fraction of any reserved kind in `used`, over the quota's weight."""
        row = self._state.quotas.row(quota)
        scale = _SHARE_ONE * WEIGHT_ONE
        weight = max(self._state.quotas.weights[row], 1) if row >= 0 else WEIGHT_ONE
        shares = (
            amount * scale // (self._totals[column] * weight)
            for column, amount in used.items()
            if amount
        )
        return max(shares, default=0)


def _usage(state: State, group: Group) -> dict[str, Counter[int]]:
    """Return the reserved amounts drawn by each agent type. The group keeps them up to date."""
    if group.usage is None:
        group.usage = {}
        allocations = state.allocations
        rows = (
            row
            for reservation_id in group.by_id
            for row in allocations.by_reservation.get(reservation_id, ())
        )
        for row in work.counted(rows, 10):
            # Count a migrating draw once, and leave out the kinds that it took from the fleet.
            if not state.is_uncharged(row):
                unreserved = state.unreserved_parts(row)
                drawn = [part for part in allocations.parts(row) if part not in unreserved]
                amounts = {column: amount for column, amount, _ in drawn}
                group.count_draw(state.strings.text(allocations.get(row, "agent_type")), amounts)
    return group.usage


class _Ranking:
    """Agent types, each with a request ID, in order of `Rank`. Shares may rise but not fall.

    Each sharer has a heap of `(agent type's share, request ID, agent type)`. A stale share is too
    low, so it is enough to correct an entry when it reaches the top.
    """

    def __init__(self, shares: _Shares) -> None:
        self._shares = shares
        self._by_sharer: dict[str, list[tuple[int, int, str]]] = {}

    def push(self, agent_type: str, request_id: int) -> None:
        heap = self._by_sharer.setdefault(self._shares.sharer(agent_type), [])
        heapq.heappush(heap, (self._shares.of_type(agent_type), request_id, agent_type))

    def first(self) -> tuple[Rank, str] | None:
        """Return the lowest rank and its agent type."""
        heads = []
        for sharer, heap in work.counted(self._by_sharer.items(), 5):
            while heap:
                stored_share, request_id, agent_type = heap[0]
                share = self._shares.of_type(agent_type)
                if share == stored_share:
                    rank = Rank(self._shares.of_sharer(sharer), share, request_id)
                    heads.append((rank, agent_type))
                    break
                heapq.heapreplace(heap, (share, request_id, agent_type))
        return min(heads, default=None)

    def pop(self, agent_type: str) -> None:
        """Remove the entry that `first` returned, which is on top of its sharer's heap."""
        heapq.heappop(self._by_sharer[self._shares.sharer(agent_type)])


@dataclass(slots=True)
class _BucketHeap:
    """One agent type's buckets of one priority class.

    Attributes:
        heads: A heap of `(ID of the request to try, slot)`.
        blocked: How many of the buckets were skipped and keep capacity.
    """

    heads: list[tuple[int, int]]
    blocked: int = 0

    @property
    def first_id(self) -> int:
        request_id, _ = self.heads[0]
        return request_id


class Turns:
    """One pass over the requests that wait for a group. Follow `first` by `skip` or `on_served`.

    The next request is found in two steps, so that a change of share moves only an agent type:

        _waiting[class]             agent types by `Rank`, each with its oldest untried request
        _heaps[class, agent type]   that type's untried buckets, oldest request first
        _blocked[class]             agent types with a skipped request that keeps capacity

    For example, A holds 6 of 8 cores and B none. A's request 10 needs 2, and B's request 11 needs 4.

    1. `first` returns 11, because B has the lower share.
    2. It does not fit. `skip(keeps_capacity=True)` drops its bucket, and adds B to `_blocked`.
    3. `first` finds 10, but B ranks ahead of it in `_blocked`. It returns None, and 2 cores stay free.

    The constructor's `waiting` only supplies the buckets to start from.
    """

    def __init__(self, state: State, group: Group, waiting: WaitingSharers) -> None:
        self._state = state
        self._shares = _Shares(state, group)
        # The longest duration that still ends within the window.
        self._longest_ms = group.first.until_ms - state.now_ms
        self._heaps: dict[tuple[int, str], _BucketHeap] = {}
        # By priority class: the requests still to try, and the skipped ones that keep capacity.
        self._waiting: dict[int, _Ranking] = {}
        self._blocked: dict[int, _Ranking] = {}
        self._is_overdue_blocked = False
        # By slot, for buckets in which some request is too long: the IDs of the untried short ones.
        self._cursors: dict[int, Iterator[int]] = {}
        # The priority class and agent type of the request that `first` returned.
        self._current = 0, ""
        # Filter by the reserved amounts, not the remaining ones: a request that does not fit yet can
        # still keep capacity.
        largest = {kind: int(by_node.max()) for kind, by_node in group.amounts.reserved.items()}
        self._add_buckets(waiting.within(group, largest))

    def _add_buckets(self, slots: Column) -> None:
        """Divide the buckets into one heap per agent type and priority class."""
        queue = self._state.queue
        buckets = self._state.queue.buckets
        work.spend(50 + len(slots))
        class_by_priority = np.array(
            [queue.base_class(priority) for priority in range(CRITICAL + 1)]
        )
        classes = np.minimum(
            class_by_priority[buckets.priority[slots]] + buckets.level[slots], CRITICAL
        )
        # Pack the agent type and class into one key. `OVERDUE` serves only as the radix, being above
        # every capped class. Sorted by key and then head, each key's run is already a valid heap.
        keys = buckets.agent_type[slots] * OVERDUE + classes
        order = np.lexsort((buckets.head[slots], keys))
        heads = list(zip(buckets.head[slots[order]].tolist(), slots[order].tolist(), strict=True))
        distinct_keys, run_starts = np.unique(keys[order], return_index=True)
        run_edges = [*run_starts.tolist(), len(heads)]
        for index, key in enumerate(work.counted(distinct_keys.tolist(), 8)):
            type_number, priority_class = divmod(key, OVERDUE)
            agent_type = buckets.agent_type_name(type_number)
            heap = _BucketHeap(heads[run_edges[index] : run_edges[index + 1]])
            self._heaps[priority_class, agent_type] = heap
            if priority_class not in self._waiting:
                self._waiting[priority_class] = _Ranking(self._shares)
                self._blocked[priority_class] = _Ranking(self._shares)
            self._waiting[priority_class].push(agent_type, heap.first_id)

    def first(self) -> PendingRequest | None:
        """Return the best request that is not too long for the window, and may take capacity."""
        for priority_class in sorted(self._waiting, reverse=True):
            while head := self._waiting[priority_class].first():
                rank, agent_type = head
                # The rest of this class ranks later still, so it is excluded too. A lower class may hold
                # a smaller share, and is tried next.
                if self._is_excluded(priority_class, rank):
                    break
                self._current = priority_class, agent_type
                pending = self._state.queue.requests[rank.request_id]
                if pending.queued.duration_ms <= self._longest_ms:
                    return pending
                self._advance(self._next_short_enough(pending.slot))
        return None

    def skip(self, *, keeps_capacity: bool) -> None:
        """Pass over the bucket of the first request, which cannot start now.

        With `keeps_capacity`, `first` no longer returns the requests that this one excludes.
        """
        priority_class, agent_type = self._current
        heap = self._heaps[self._current]
        if keeps_capacity:
            pending = self._state.queue.requests[heap.first_id]
            is_overdue = self._is_overdue(pending)
            self._is_overdue_blocked |= is_overdue
            # Only an overdue request excludes later ones with equal shares.
            request_id = pending.queued.request_id if is_overdue else _NEWEST
            self._blocked[priority_class].push(agent_type, request_id)
            heap.blocked += 1
        self._advance(0)  # Drop the whole bucket from this pass.

    def on_served(self, parts: Iterable[tuple[int, int]], members: int) -> None:
        """Account for the draw of the first request, and move on to the next in its bucket."""
        request_id, slot = self._heaps[self._current].heads[0]
        queue = self._state.queue
        # An array draws one member per turn, so it stays queued, and first in its bucket, until
        # its last member has started.
        if request_id not in queue.requests:
            if queue.buckets.status[slot] == EMPTY:
                request_id = 0  # The bucket has no more requests.
            elif slot in self._cursors:
                request_id = self._next_short_enough(slot)
            else:
                request_id = queue.buckets.at(slot).head
        _, agent_type = self._current
        self._shares.add(agent_type, {column: amount * members for column, amount in parts})
        self._advance(request_id)

    def is_first_ahead_of(self, queued: Queued) -> bool:
        """Return whether the first request ranks ahead of a new one."""
        priority_class, _ = self._current
        first = self._state.queue.requests[self._heaps[self._current].first_id].queued
        own_class = min(self._state.queue.base_class(queued.priority), CRITICAL)
        # Negate the classes, so that the lower tuple goes first.
        own = -own_class, self._shares.rank(queued)
        return (-priority_class, self._shares.rank(first)) < own

    def would_exclude(self, ahead: PendingRequest, queued: Queued) -> bool:
        """Return whether a request that keeps capacity excludes a new one that ranks behind it."""
        rank = self._shares.rank
        return self._is_overdue(ahead) or rank(ahead.queued).shares < rank(queued).shares

    def _is_overdue(self, pending: PendingRequest) -> bool:
        return classes.priority_class(self._state, pending.queued.priority, pending) == OVERDUE

    def _is_excluded(self, priority_class: int, rank: Rank) -> bool:
        """Return whether a skipped request that keeps capacity excludes this class and rank.

        It must be of the same or a higher class, and have the lower `Rank`. So unless it is overdue, a
        higher class alone does not exclude a sharer that holds less.
        """
        # An overdue request ranks in the critical class, so it is ahead of every lower one.
        if self._is_overdue_blocked and priority_class < CRITICAL:
            return True
        for blocked_class, blocked in self._blocked.items():
            if blocked_class >= priority_class and (head := blocked.first()):
                blocked_rank, _ = head
                if blocked_rank < rank:
                    return True
        return False

    def _next_short_enough(self, slot: int) -> int:
        """Return a bucket's next request that ends within the window, or 0."""
        if slot not in self._cursors:
            requests = self._state.queue.requests
            ids = self._state.queue.buckets.at(slot).requests
            work.spend(len(ids) // 4)
            short = [
                request_id
                for request_id in ids
                if requests[request_id].queued.duration_ms <= self._longest_ms
            ]
            self._cursors[slot] = iter(short)
        return next(self._cursors[slot], 0)

    def _advance(self, request_id: int) -> None:
        """Put another request of the same bucket in place of the first, or none if the ID is 0."""
        priority_class, agent_type = self._current
        heap = self._heaps[self._current]
        _, slot = heapq.heappop(heap.heads)
        if request_id:
            heapq.heappush(heap.heads, (request_id, slot))
        self._waiting[priority_class].pop(agent_type)
        # Rank the agent type again with its next request, unless too many of its buckets are blocked.
        if heap.heads and heap.blocked <= BLOCKED_MAX:
            self._waiting[priority_class].push(agent_type, heap.first_id)
