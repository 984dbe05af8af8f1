"""Decide whose turn it is to draw from a shared reservation.

Waiting requests are ranked by priority class, then by the dominant share of the reservation that
their member holds, then by that of their agent type, and then by age. A share is divided by the
quota's weight. Ageing lifts a request only as far as the critical class, or one member's backlog
would end the sharing.

Draws are never preempted, so shares even out as draws end. To let them, a request that does not fit
yet keeps freed capacity from those that hold more. Once it is overdue, it keeps it from every request
that ranks behind it.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import CRITICAL, WEIGHT_ONE
from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.order import ranking
from raftalloc.core.state.fleet.matrix import Column
from raftalloc.core.state.queue.buckets import EMPTY, SlotMask
from raftalloc.core.state.queue.pending import OVERDUE, PendingRequest
from raftalloc.core.state.reservations.table import Group
from raftalloc.core.state.root import State

BLOCKED_MAX: Final = 16
"""Blocked requests of one agent type and priority class that a smaller one may overtake."""
_SHARE_ONE: Final = 10**9
_NEWEST: Final = 1 << 62

Rank = tuple[int, int, int]
"""The shares of a member and of an agent type, and a request ID. The lowest goes first."""


class WaitingMembers:
    """The queue buckets of the agent types that share an open reservation.

    Attributes:
        tenants: The quotas with pending requests that a reservation is shared with.
        smallest: The amounts that each of those requests needs at least.
    """

    def __init__(self, state: State) -> None:
        self._state, buckets = state, state.queue.buckets
        slots = np.flatnonzero(buckets.all_slots())
        work.spend(30 + len(slots) // 4)
        self.tenants: dict[str, list[int]] = {}
        for number in work.counted(np.unique(buckets.agent_type[slots]).tolist(), 5):
            for name in state.tenant_names(buckets.agent_type_name(number)):
                if name in state.reservations.shared:
                    self.tenants.setdefault(name, []).append(number)
        self._slots = slots[self._is_member(slots, self.tenants)]
        self._needs = buckets.needs(self._slots, list(range(len(state.kinds.names))))
        self._needs[buckets.has_alternatives[self._slots] > 0] = 0
        least = self._needs.min(axis=0).tolist() if len(self._slots) else []
        self.smallest = [(state.kinds.names[at], each) for at, each in enumerate(least) if each]

    def may_fit(self, group: Group) -> bool:
        """Return False if what remains of a group is too little for any member's request."""
        work.spend(2)
        amounts = group.amounts
        return (
            amounts.may_fit(self.smallest) and len(self.within(group, amounts.most_remaining())) > 0
        )

    def within(self, group: Group, amounts: dict[str, int]) -> Column:
        """Return the slots of a group's members that may need no more than `amounts`."""
        work.spend(40 + len(self._slots) // 10)
        limits = [amounts.get(kind, 0) for kind in self._state.kinds.names]
        slots: Column = self._slots[(self._needs <= limits).all(axis=1)]
        slots = slots[self._state.queue.buckets.status[slots] != EMPTY]
        own: Column = slots[self._is_member(slots, group.first.event.shared_with)]
        return own

    def _is_member(self, slots: Column, tenants: Iterable[str]) -> SlotMask:
        numbers = [number for name in tenants for number in self.tenants.get(name, ())]
        return np.isin(self._state.queue.buckets.agent_type[slots], numbers)


class _Shares:
    """The weighted dominant shares of a group's members and agent types."""

    def __init__(self, state: State, group: Group) -> None:
        self._state, self._shared_with = state, group.first.event.shared_with
        totals = group.amounts.reserved.items()
        self._totals = {state.kinds.column(kind): int(each.sum()) for kind, each in totals}
        self._by_type = _usage(state, group)
        self._members: dict[str, str] = {}
        self._by_member: defaultdict[str, Counter[int]] = defaultdict(Counter)
        for agent_type, used in work.counted(self._by_type.items(), 8):
            self._by_member[self.member(agent_type)].update(used)

    def member(self, agent_type: str) -> str:
        """Return the nearest quota of an agent type that the reservation is shared with."""
        if agent_type not in self._members:
            names = self._state.tenant_names(agent_type)
            self._members[agent_type] = next((n for n in names if n in self._shared_with), "")
        return self._members[agent_type]

    def of_member(self, member: str) -> int:
        return self._dominant(member, self._by_member[member])

    def of_type(self, agent_type: str) -> int:
        used = self._by_type.get(agent_type)
        return self._dominant(agent_type, used) if used else 0

    def rank(self, queued: Queued) -> Rank:
        agent_type = queued.agent_type
        return self.of_member(self.member(agent_type)), self.of_type(agent_type), queued.request_id

    def add(self, agent_type: str, amounts: dict[int, int]) -> None:
        """Count a new draw for its member. The group itself counts it for the agent type."""
        self._by_member[self.member(agent_type)].update(amounts)

    def _dominant(self, quota: str, used: Counter[int]) -> int:
        row = self._state.quotas.row(quota)
        scale = _SHARE_ONE * WEIGHT_ONE
        weight = max(self._state.quotas.weights[row], 1) if row >= 0 else WEIGHT_ONE
        shares = (n * scale // (self._totals[kind] * weight) for kind, n in used.items() if n)
        return max(shares, default=0)


def _usage(state: State, group: Group) -> dict[str, Counter[int]]:
    if group.usage is None:
        group.usage = {}
        allocations = state.allocations
        rows = (row for each in group.by_id for row in allocations.by_reservation.get(each, ()))
        for row in work.counted(rows, 10):
            if not state.is_uncharged(row):
                others = state.unreserved_parts(row)
                amounts = {
                    part[0]: part[1] for part in allocations.parts(row) if part not in others
                }
                group.count_draw(state.strings.text(allocations.get(row, "agent_type")), amounts)
    return group.usage


class _Ranking:
    """Agent types, each with a request ID, in order of `Rank`. Shares may rise but not fall."""

    def __init__(self, shares: _Shares) -> None:
        self._shares = shares
        self._by_member: dict[str, list[tuple[int, int, str]]] = {}

    def push(self, agent_type: str, request_id: int) -> None:
        heap = self._by_member.setdefault(self._shares.member(agent_type), [])
        heapq.heappush(heap, (self._shares.of_type(agent_type), request_id, agent_type))

    def first(self) -> tuple[Rank, str] | None:
        """Return the lowest rank and its agent type."""
        heads = []
        for member, heap in work.counted(self._by_member.items(), 5):
            while heap and heap[0][0] != (share := self._shares.of_type(heap[0][2])):
                heapq.heapreplace(heap, (share, *heap[0][1:]))
            if heap:
                heads.append(((self._shares.of_member(member), *heap[0][:2]), heap[0][2]))
        return min(heads, default=None)

    def pop(self, agent_type: str) -> None:
        """Remove the entry that `first` returned."""
        heapq.heappop(self._by_member[self._shares.member(agent_type)])


@dataclass(slots=True)
class _Line:
    """One agent type's buckets of one priority class, as a heap of `(request ID, slot)`."""

    heads: list[tuple[int, int]]
    blocked: int = 0


class Turns:
    """One pass over the requests that wait for a group. Follow `first` by `skip` or `on_served`."""

    def __init__(self, state: State, group: Group, waiting: WaitingMembers) -> None:
        self._state, self._shares = state, _Shares(state, group)
        self._longest_ms = group.first.until_ms - state.now_ms
        self._lines: dict[tuple[int, str], _Line] = {}
        self._waiting: dict[int, _Ranking] = {}
        self._blocked: dict[int, _Ranking] = {}
        self._is_overdue_blocked = False
        self._cursors: dict[int, Iterator[int]] = {}
        self._current = 0, ""
        largest = {kind: int(each.max()) for kind, each in group.amounts.reserved.items()}
        self._add_buckets(waiting.within(group, largest))

    def _add_buckets(self, slots: Column) -> None:
        queue = self._state.queue
        buckets = self._state.queue.buckets
        work.spend(50 + len(slots))
        bases = np.array([queue.base_class(priority) for priority in range(CRITICAL + 1)])
        classes = np.minimum(bases[buckets.priority[slots]] + buckets.level[slots], CRITICAL)
        keys = buckets.agent_type[slots] * OVERDUE + classes
        order = np.lexsort((buckets.head[slots], keys))
        heads = list(zip(buckets.head[slots[order]].tolist(), slots[order].tolist(), strict=True))
        distinct, firsts = np.unique(keys[order], return_index=True)
        edges = [*firsts.tolist(), len(heads)]
        for at, key in enumerate(work.counted(distinct.tolist(), 8)):
            number, priority_class = divmod(key, OVERDUE)
            agent_type = buckets.agent_type_name(number)
            self._lines[priority_class, agent_type] = _Line(heads[edges[at] : edges[at + 1]])
            if priority_class not in self._waiting:
                self._waiting[priority_class] = _Ranking(self._shares)
                self._blocked[priority_class] = _Ranking(self._shares)
            self._waiting[priority_class].push(agent_type, heads[edges[at]][0])

    def first(self) -> PendingRequest | None:
        """Return the best request that is not too long for the window, and may take capacity."""
        for priority_class in sorted(self._waiting, reverse=True):
            while (head := self._waiting[priority_class].first()) and not self._is_kept(
                priority_class, head[0]
            ):
                self._current = priority_class, head[1]
                pending = self._state.queue.requests[head[0][2]]
                if pending.queued.duration_ms <= self._longest_ms:
                    return pending
                self._advance(self._next_short_enough(pending.slot))
        return None

    def skip(self, *, keeps_capacity: bool) -> None:
        """Pass over the bucket of the first request, which cannot start now."""
        (priority_class, agent_type), line = self._current, self._lines[self._current]
        if keeps_capacity:
            pending = self._state.queue.requests[line.heads[0][0]]
            is_overdue = self._is_overdue(pending)
            self._is_overdue_blocked |= is_overdue
            request_id = pending.queued.request_id if is_overdue else _NEWEST
            self._blocked[priority_class].push(agent_type, request_id)
            line.blocked += 1
        self._advance(0)

    def on_served(self, parts: Iterable[tuple[int, int]], members: int) -> None:
        """Account for the draw of the first request, and move on to the next in its bucket."""
        request_id, slot = self._lines[self._current].heads[0]
        queue = self._state.queue
        if request_id not in queue.requests:
            if queue.buckets.status[slot] == EMPTY:
                request_id = 0
            elif slot in self._cursors:
                request_id = self._next_short_enough(slot)
            else:
                request_id = queue.buckets.at(slot).head
        self._shares.add(self._current[1], {kind: amount * members for kind, amount in parts})
        self._advance(request_id)

    def is_first_ahead_of(self, queued: Queued) -> bool:
        """Return whether the first request ranks ahead of a new one."""
        priority_class, _ = self._current
        first = self._state.queue.requests[self._lines[self._current].heads[0][0]].queued
        own_class = min(self._state.queue.base_class(queued.priority), CRITICAL)
        own = -own_class, self._shares.rank(queued)
        return (-priority_class, self._shares.rank(first)) < own

    def would_keep(self, ahead: PendingRequest, queued: Queued) -> bool:
        """Return whether a blocked request keeps capacity from a new one that ranks behind it."""
        rank = self._shares.rank
        return self._is_overdue(ahead) or rank(ahead.queued)[:2] < rank(queued)[:2]

    def _is_overdue(self, pending: PendingRequest) -> bool:
        return ranking.priority_class(self._state, pending.queued.priority, pending) == OVERDUE

    def _is_kept(self, priority_class: int, rank: Rank) -> bool:
        if self._is_overdue_blocked and priority_class < CRITICAL:
            return True
        heads = (each.first() for at, each in self._blocked.items() if at >= priority_class)
        return any(head and head[0] < rank for head in heads)

    def _next_short_enough(self, slot: int) -> int:
        """Return a bucket's next request that ends within the window, or 0."""
        if slot not in self._cursors:
            requests = self._state.queue.requests
            ids = self._state.queue.buckets.at(slot).requests
            work.spend(len(ids) // 4)
            short = [each for each in ids if requests[each].queued.duration_ms <= self._longest_ms]
            self._cursors[slot] = iter(short)
        return next(self._cursors[slot], 0)

    def _advance(self, request_id: int) -> None:
        """Put another request of the same bucket in place of the first, or none if the ID is 0."""
        (priority_class, agent_type), line = self._current, self._lines[self._current]
        _, slot = heapq.heappop(line.heads)
        if request_id:
            heapq.heappush(line.heads, (request_id, slot))
        self._waiting[priority_class].pop(agent_type)
        if line.heads and line.blocked <= BLOCKED_MAX:
            self._waiting[priority_class].push(agent_type, line.heads[0][0])
