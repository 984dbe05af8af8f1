"""Find what the pending requests lack, and group them by it.

A request counts towards every quota rule and every set of suppliers that has too little for it now.
One that lacks nothing counts towards the shortages of its suppliers, as it is queued behind them.
Equal requests share a queue bucket, and are examined once.
"""

from collections.abc import Generator, Iterator
from dataclasses import dataclass, field, replace
from itertools import batched, islice
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.resources.card_memory import CARD_MIB_MAX
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.roles import blocking_role
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.query.explanation.explain import quota_shortfalls
from raftalloc.core.query.holders import Shortage, counted_cards, offering_providers
from raftalloc.core.quota import checks
from raftalloc.core.scheduler import feasibility
from raftalloc.core.state.fleet.matrix import exact_sum
from raftalloc.core.state.quotas.tenancy import Agent, agent_of
from raftalloc.core.state.root import State

BUCKETS_MAX: Final = 1_000
"""The queue buckets that one survey examines."""
UNSLICED_BUCKETS_MAX: Final = 100
_SLICE_BUCKETS: Final = 20
_BUCKET_COST: Final = 200
"""In microseconds."""


class Usage(NamedTuple):
    """The amounts of a quota rule, or of a kind on some suppliers."""

    used: int
    capacity: int
    reserved: int = 0
    out_of_service: int = 0


class Waiters(NamedTuple):
    """A number of pending requests, and the time at which the longest wait began."""

    requests: int = 0
    oldest_ms: int = checks.NEVER_MS

    def plus(self, other: Waiters) -> Waiters:
        return Waiters(self.requests + other.requests, min(self.oldest_ms, other.oldest_ms))


@dataclass(slots=True)
class Contention:
    """A shortage, and the buckets that wait for it."""

    usage: Usage
    waiters: Waiters = field(default_factory=Waiters)
    slots: list[int] = field(default_factory=list)


class Survey:
    """The shortages of the requests that a caller may see. They are found by `examine`.

    Attributes:
        by_slot: The visible requests of each bucket.
        is_partial: Whether some buckets were not examined, so that the counts may be too low.
    """

    def __init__(self, state: State, view: TenantView | None, first_slot: int = -1) -> None:
        """List the queue. The longest bucket and that in `first_slot` are examined however many there are."""
        self._state = state
        self._view = view
        self._node_supplies: dict[tuple[Demand, int, int], list[tuple[Shortage, bool]]] = {}
        self.by_slot = count_waiters(state, state.queue.columns.fields().slot, self._visible())
        self.is_partial = len(self.by_slot) > BUCKETS_MAX
        self.shortages: dict[Shortage, Contention] = {}
        longest = max(self.by_slot, key=lambda slot: self.by_slot[slot].requests, default=-1)
        slots = sorted(self._take_turns(), key=lambda slot: slot not in (first_slot, longest))
        examined = work.counted(islice(slots, BUCKETS_MAX), 1)
        self._heads = {slot: bucket_head(state, slot) for slot in examined}

    def examine(self) -> Generator[None]:
        """Find the shortages, and yield between the slices of a long queue.

        The state may change at a yield, except for `fleet.version`.
        """
        behind = []
        for slots in batched(self._heads, _SLICE_BUCKETS, strict=False):
            for slot in slots:
                lacking = self._find_lacking(self._heads[slot])
                self._add(slot, lacking)
                if not lacking:
                    behind.append(slot)
            yield from self.pause()
        for slots in batched(behind if self.shortages else (), _SLICE_BUCKETS, strict=False):
            for slot in slots:
                self._add(slot, self._find_contested(self._heads[slot]))
            yield from self.pause()

    def pause(self) -> Iterator[None]:
        """Yield once, unless the survey is short enough for one step."""
        if len(self._heads) > UNSLICED_BUCKETS_MAX:
            yield

    def waiting_slots(self, shortage: Shortage) -> Iterator[int]:
        """Yield the buckets of a shortage, without those that have since been given to other requests."""
        queue = self._state.queue
        for slot in work.counted(self.shortages[shortage].slots, 1):
            head = queue.requests.get(queue.buckets.head.item(slot))
            if head is not None and (
                head.queued is self._heads[slot] or shortage in self.of_request(head.queued)
            ):
                yield slot

    def of_request(self, queued: Queued) -> list[Shortage]:
        """Return the shortages of a pending or hypothetical request, and add the missing ones."""
        return self._find_lacking(queued) or self._find_contested(queued)

    def by_agent(self, shortage: Shortage) -> dict[Agent, Waiters]:
        """Return each agent's waiters for a per-agent limit, under which a bucket has one agent."""
        found: dict[Agent, Waiters] = {}
        for slot in work.counted(self.shortages[shortage].slots, 3):
            agent = agent_of(self._state, self._heads[slot])
            found[agent] = found.get(agent, Waiters()).plus(self.by_slot[slot])
        return found

    def _visible(self) -> Mask | slice:
        if self._view is None:
            return slice(None)
        queue = self._state.queue
        ids = work.counted(queue.columns.fields().request_id.tolist(), 3)
        return np.array([self._view.sees_request(queue.requests[i].queued) for i in ids], np.bool_)

    def _take_turns(self) -> list[int]:
        """List the oldest bucket of each shape in turn, so that one long queue hides no other."""
        turns: dict[int, int] = {}
        by_shape: dict[int, int] = {}
        oldest_first = sorted(self.by_slot, key=lambda slot: self.by_slot[slot].oldest_ms)
        for slot in work.counted(oldest_first, 2):
            shape = self._state.queue.buckets.shape.item(slot)
            turns[slot] = by_shape[shape] = by_shape.get(shape, 0) + 1
        return sorted(turns, key=turns.__getitem__)

    def _add(self, slot: int, shortages: list[Shortage]) -> None:
        for shortage in shortages:
            found = self.shortages[shortage]
            found.slots.append(slot)
            found.waiters = found.waiters.plus(self.by_slot[slot])

    def _find_lacking(self, queued: Queued) -> list[Shortage]:
        state = self._state
        rules = dict(_exceeded_rules(state, queued))
        supplies = (each for each, is_short in self._supplies(queued) if is_short)
        lacking = dict.fromkeys((*rules, *supplies))
        for each in lacking:
            if each not in self.shortages and self._sees(each):
                self.shortages[each] = Contention(rules.get(each) or _supply_usage(state, each))
        return [each for each in lacking if each in self.shortages]

    def _find_contested(self, queued: Queued) -> list[Shortage]:
        return [each for each in dict(self._supplies(queued)) if each in self.shortages]

    def _supplies(self, queued: Queued) -> Iterator[tuple[Shortage, bool]]:
        """Yield each requested kind with its possible suppliers, and whether they have too little."""
        for option, demand, members in _demands(self._state, queued):
            yield from _providers(self._state, demand, members)
            if demand.node_parts:
                key = demand, members, option.terms.gpu_memory_mib
                if (found := self._node_supplies.get(key)) is None:  # Teams ask for the same sizes.
                    found = self._node_supplies[key] = list(_nodes(self._state, *key))
                yield from found

    def _sees(self, shortage: Shortage) -> bool:
        if self._view is None:
            return True
        if shortage.quota:
            return self._view.knows_quota(shortage.quota)
        return all(map(self._view.sees_pool, supplier_pools(self._state, shortage)))


def supplier_pools(state: State, shortage: Shortage) -> list[str]:
    rows = shortage.supplier_rows.tolist()
    work.spend(len(rows) // 4)
    return list(dict.fromkeys(map(state.fleet.pool, rows)))


def bucket_head(state: State, slot: int) -> Queued:
    return state.queue.requests[state.queue.buckets.head.item(slot)].queued


def waiting_since_ms(state: State) -> Column:
    """Return the start of each request's wait, in the order of `QueueColumns`.

    A draw waits from the start of its window, which may be in the future or not booked yet.
    """
    buckets = state.queue.buckets
    fields = state.queue.columns.fields()
    start_ms = np.zeros(len(buckets.status), np.int64)
    for reservation_id, slots in work.counted(buckets.draws.items(), 3):
        group = state.reservations.find_group(reservation_id)
        start_ms[list(slots)] = group.first.event.start_ms if group else checks.NEVER_MS
    since_ms: Column = np.maximum(fields.queued_ms, start_ms[fields.slot])
    return since_ms


def count_waiters(state: State, groups: Column, selected: Mask | slice) -> dict[int, Waiters]:
    """Total the selected requests by group. Both arrays are in the order of `QueueColumns`."""
    work.spend(20 + len(groups) // 50)
    counts = np.bincount(groups[selected])
    oldest_ms = np.full(len(counts), checks.NEVER_MS)
    np.minimum.at(oldest_ms, groups[selected], waiting_since_ms(state)[selected])
    found = work.counted(np.flatnonzero(counts).tolist(), 1)
    return {group: Waiters(counts.item(group), oldest_ms.item(group)) for group in found}


def short_providers(state: State, queued: Queued) -> Iterator[Shortage]:
    """Yield the kinds of which the providers that a request may use have too little."""
    for _, demand, members in _demands(state, queued):
        yield from (each for each, is_short in _providers(state, demand, members) if is_short)


def _exceeded_rules(state: State, queued: Queued) -> Iterator[tuple[Shortage, Usage]]:
    if queued.reservation_id or state.recovery.paused_index:
        return
    for option, demand in feasibility.known_choices(state, queued):
        members = feasibility.required_members(state, option)
        for each in quota_shortfalls(state, option, demand, members, None):
            blocker = checks.to_blocker(state, each)
            shortage = Shortage(blocker.kind, blocker.subject, rule=each.rule)
            yield shortage, Usage(each.limit - each.free - each.booked, each.limit, each.booked)


def _demands(state: State, queued: Queued) -> Iterator[tuple[Queued, Demand, int]]:
    """Yield what each option needs from the fleet, and for how many members."""
    if state.recovery.paused_index:  # Placement may be the code that failed.
        return
    for option, whole in work.counted(feasibility.known_options(state, queued), _BUCKET_COST):
        demand, members = blocking_role(state, whole, feasibility.required_members(state, option))
        if queued.reservation_id and (booking := state.find_reservation(queued.reservation_id)):
            reserved = state.kinds.columns(booking.demand)
            rest = tuple(part for part in demand.provider_parts if part[0] not in reserved)
            demand = replace(demand, node_parts=(), provider_parts=rest)
        yield option, demand, members


def _providers(state: State, demand: Demand, members: int) -> Iterator[tuple[Shortage, bool]]:
    fleet = state.fleet
    for column, amount in demand.provider_parts:
        if len(rows := offering_providers(state, demand, column)):
            fitting = (fleet.matrix.free[rows, column] // amount).clip(0, members)
            shortage = Shortage(state.kinds.names[column], suppliers=rows.tobytes())
            yield shortage, bool(fitting[fleet.is_ready[rows]].sum() < members)


def _nodes(
    state: State, demand: Demand, members: int, card_mib: int
) -> Iterator[tuple[Shortage, bool]]:
    fleet = state.fleet
    is_usable = eligible_nodes(state, demand) & fleet.is_node
    work.spend(len(is_usable) // 8)
    for column, _ in demand.node_parts:
        is_usable &= fleet.matrix.capacity[:, column] > 0
    cards = demand.models, ((card_mib, CARD_MIB_MAX) if card_mib else ()), demand.size_constraints
    if demand.gpu:
        is_usable &= fleet.installed_mask(*cards).any(axis=1)
    rows = np.flatnonzero(is_usable)
    if not len(rows):
        return
    fitting = {}
    for column, amount in demand.node_parts:
        shortage = Shortage(state.kinds.names[column], suppliers=rows.tobytes())
        counts = fleet.matrix.free[rows, column] // amount
        if shortage.kind == GPU:
            shortage = shortage._replace(cards=counted_cards(state, demand, rows))
            free = fleet.device_free[rows] * fleet.model_mask(*demand.cards)[rows]
            per_card = min(amount, DEVICE_UNITS)
            counts = (free // per_card).sum(axis=1) // (amount // per_card)
        fitting[shortage] = counts.clip(0, members)
    totals = {each: int(counts.sum()) for each, counts in fitting.items()}
    # Each kind may be free somewhere, but not on the same nodes. The scarcest is then short.
    fits = np.min(list(fitting.values()), axis=0).sum() >= members
    for each, total in totals.items():
        yield each, total < members or (not fits and total == min(totals.values()))


def _supply_usage(state: State, shortage: Shortage) -> Usage:
    fleet = state.fleet
    rows = shortage.supplier_rows
    column = state.kinds.column(shortage.kind)
    capacity = fleet.matrix.capacity[rows, column]
    reserved, closed, free = fleet.unallocated_amounts(rows, column)
    if any(shortage.cards):
        capacity = fleet.installed_mask(*shortage.cards)[rows].sum(axis=1) * DEVICE_UNITS
        free = (fleet.device_free[rows] * fleet.model_mask(*shortage.cards)[rows]).sum(axis=1)
    taken = capacity - free
    unallocated = np.minimum(reserved + closed, taken)
    if any(shortage.cards) and fleet.card_cordons:  # The cordoned cards may be of other models.
        used = (fleet.device_used[rows] * fleet.installed_mask(*shortage.cards)[rows]).sum(axis=1)
        unallocated = np.clip(taken - used, 0, unallocated)
    closed = np.minimum(closed, unallocated)
    return Usage(*map(exact_sum, (taken - unallocated, capacity, unallocated - closed, closed)))
