"""Compute the desired size of each elastic pool.

Pending requests and imminent reservations without a node are packed onto empty copies of the
templates, largest first. Only members that quotas and providers allow count, in the order of
priority and arrival. A request that several pools could serve goes to the oldest with room.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.model.constraints import satisfies
from raftalloc.core.model.events import Queued
from raftalloc.core.model.placement_spec import GANG_STRICT_PACK, GANG_STRICT_SPREAD
from raftalloc.core.model.pools import ORDERED, PoolSet
from raftalloc.core.model.quantities import NODE, kind_scope
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.packing import TemplatePacker
from raftalloc.core.placement.pools import (
    members_per_template,
    pool_nodes,
    ready_providers,
    template_attributes,
)
from raftalloc.core.placement.topology import lacks_affinity_target
from raftalloc.core.quota.checks import Charge
from raftalloc.core.scheduler.booking import missing_nodes
from raftalloc.core.scheduler.feasibility import (
    build_charge,
    end_time_ms,
    options_within_quota,
    required_members,
)
from raftalloc.core.scheduler.planned_quota import QuotaForecast, bounded_quotas
from raftalloc.core.state.reservations import Reservation
from raftalloc.core.state.root import State

_MEMBERS: Final = -1
"""The column under which members are counted."""


@dataclass(frozen=True, slots=True)
class PoolSize:
    """Node counts of an elastic pool.

    Attributes:
        needed: Empty nodes that waiting work needs.
        ready: Nodes that accept work.
        ordered: Nodes that have yet to register.
        total: All nodes, including ordered, unready and retired ones. The maximum applies to this.
    """

    desired: int
    needed: int
    ready: int
    ordered: int
    total: int


class _Item(NamedTuple):
    """Members that are packed together, with the pools that could take them."""

    demand: Demand
    members: int
    minimum: int
    apart: bool
    pools: list[PoolSet]


def compute_pool_sizes(state: State) -> dict[str, PoolSize]:
    """Return the size of every elastic pool, by name."""
    pools = state.pools.elastic()
    counts = {pool.name: _NodeCounts(state, pool) for pool in work.counted(pools)}
    packers = {pool.name: TemplatePacker(state, pool, counts[pool.name].spare) for pool in pools}
    requests = sorted(_PendingDemand(state, pools).items(), key=lambda item: -_size(state, item))
    for item in (*_reserved_items(state, pools), *requests):
        left = item.members
        for pool in item.pools:
            if left >= item.minimum:
                packer = packers[pool.name]
                left -= packer.add(item.demand, left, minimum=item.minimum, apart=item.apart)
    return {pool.name: counts[pool.name].size(packers[pool.name].nodes_used) for pool in pools}


def is_in_use(state: State, pool: PoolSet, row: int) -> bool:
    """Return whether a node has allocations, or a reservation that a later node could not serve."""
    if state.fleet.allocations[row]:
        return True
    soon_ms = state.now_ms + pool.startup_ms + pool.cooldown_ms
    return any(
        each.event.start_ms <= soon_ms or not _fits_template(each, pool)
        for each in work.counted(state.reservations.on_supplier(state.fleet.ids[row]), 2)
    )


def _fits_template(reservation: Reservation, pool: PoolSet) -> bool:
    booking, capacity = reservation.event, dict(pool.capacity)
    return (
        booking.pool == pool.name
        and satisfies(template_attributes(pool), booking.constraints)
        and (not booking.gpu_models or all(each in booking.gpu_models for each in pool.devices))
        and all(
            amount <= capacity.get(kind, 0)
            for kind, amount in booking.demand
            if kind_scope(kind) == NODE
        )
    )


class _NodeCounts:
    """A pool's nodes. `spare` is the number of empty ones that it has, expects or may order."""

    def __init__(self, state: State, pool: PoolSet) -> None:
        fleet, rows = state.fleet, pool_nodes(state, pool.name)
        ready = [row for row in work.counted(rows, 5) if fleet.is_ready[row]]
        absent = [each for each in state.pools.managed_in(pool.name) if fleet.row(each.node_id) < 0]
        self._pool, self._ready, self._total = pool, len(ready), len(rows) + len(absent)
        self._ordered = sum(each.stage == ORDERED for each in absent)
        self._in_use = sum(is_in_use(state, pool, row) for row in ready)
        self._occupied = sum(
            bool(fleet.allocations[row] or state.reservations.on_supplier(fleet.ids[row]))
            for row in ready
        )
        self.spare = pool.max_nodes - (self._total - self._ordered) + (len(ready) - self._occupied)

    def size(self, needed: int) -> PoolSize:
        # A node with a distant reservation can be removed, but cannot be relied on for new work.
        wanted = self._occupied + needed if needed else self._in_use
        desired = min(max(wanted, self._pool.min_nodes), self._pool.max_nodes)
        return PoolSize(desired, needed, self._ready, self._ordered, self._total)


def _reserved_items(state: State, pools: list[PoolSet]) -> Iterator[_Item]:
    for reservation, demand, members in missing_nodes(state):
        wait_ms = reservation.event.start_ms - state.now_ms
        in_time = [pool for pool in pools if wait_ms <= pool.startup_ms]
        yield _Item(demand, members, 1, apart=True, pools=in_time)


def _size(state: State, item: _Item) -> int:
    """Return a member's largest share of the first template, in millionths."""
    capacity = state.kinds.columns(item.pools[0].capacity)
    return max(amount * 10**6 // capacity[column] for column, amount in item.demand.node_parts)


class _PendingDemand:
    """Selects the pending members that only a lack of nodes keeps from starting."""

    def __init__(self, state: State, pools: list[PoolSet]) -> None:
        self._state, self._pools = state, pools
        self._forecast = QuotaForecast(state, state.now_ms)
        self._charged: dict[tuple[str, str], Counter[int]] = {}
        self._supplied = Counter[tuple[int, int]]()

    def items(self) -> Iterator[_Item]:
        queue = self._state.queue
        heads = [queue.requests[bucket.head] for bucket in queue.buckets.by_key.values()]
        heads.sort(key=lambda head: (-head.queued.priority, head.queued.request_id))
        for head in work.counted(heads if self._pools else ()):
            ids = work.counted(queue.buckets.at(head.slot).requests, 1)
            members = sum(queue.requests[each].remaining for each in ids)
            for option, demand in options_within_quota(self._state, head.queued):
                if pools := [each for each in self._pools if self._suits(each, option, demand)]:
                    yield from self._allowed_items(option, demand, members, pools)
                    break

    def _suits(self, pool: PoolSet, option: Queued, demand: Demand) -> bool:
        """Return whether new nodes could satisfy a request's size and its hard topology rules."""
        spec, per_node = demand.spec, members_per_template(self._state, pool, demand)
        if not per_node or lacks_affinity_target(self._state, spec):
            return False
        keys = [rule.key for rule in spec.spread if not rule.soft]
        keys += [spec.gang_key] if spec.gang_layout else []
        for rule in spec.affinity:
            if not (rule.soft or rule.anti):
                if not rule.key and rule.label not in spec.labels:
                    return False  # It must join an allocation on an existing node.
                keys.append(rule.key)
        if (spec.gang_layout, spec.gang_key) == (GANG_STRICT_PACK, ""):
            return per_node >= required_members(self._state, option)
        return all(not key or key in template_attributes(pool) for key in keys)

    def _allowed_items(
        self, option: Queued, demand: Demand, members: int, pools: list[PoolSet]
    ) -> Iterator[_Item]:
        spec, minimum = demand.spec, required_members(self._state, option)
        members = min(self._within_quota(option, demand, members), self._supply(demand, members))
        if members < minimum:
            return
        self._take(option, demand, members)
        apart = (spec.gang_layout, spec.gang_key) == (GANG_STRICT_SPREAD, "") or any(
            rule.anti and not (rule.soft or rule.key) and rule.label in spec.labels
            for rule in spec.affinity
        )
        step = option.count if option.gang else members
        for packed in work.counted(range(0, members - minimum + 1, step), 1):
            yield _Item(demand, min(step, members - packed), minimum, apart, pools)

    def _within_quota(self, option: Queued, demand: Demand, members: int) -> int:
        if not bounded_quotas(self._state, option.agent_type):
            return members
        charge = build_charge(option, demand, members, end_time_ms(self._state, option))
        others = []
        for (agent_type, agent_id), totals in work.counted(self._charged.items(), 5):
            parts = tuple(pair for pair in totals.items() if pair[0] != _MEMBERS)
            # Amounts are totals, so the members are counted separately.
            summed = Charge(agent_type, agent_id, parts, 1, 0)
            others += [summed, replace(summed, parts=(), members=totals[_MEMBERS] - 1)]
        shortfalls = self._forecast.shortfalls(charge, others)
        return min((rule.free * members // rule.requested for rule in shortfalls), default=members)

    def _supply(self, demand: Demand, members: int) -> int:
        for column, amount in demand.provider_parts:
            rows = ready_providers(self._state, demand, column)
            members = min(members, sum(self._free(row, column) // amount for row in rows))
        return members

    def _free(self, row: int, column: int) -> int:
        return max(self._state.fleet.matrix.free.item(row, column) - self._supplied[row, column], 0)

    def _take(self, option: Queued, demand: Demand, members: int) -> None:
        agent_id = option.agent_id if self._state.quotas.agent_usage.active else ""
        totals = self._charged.setdefault((option.agent_type, agent_id), Counter())
        totals.update({_MEMBERS: members, **{kind: each * members for kind, each in demand.parts}})
        for column, amount in demand.provider_parts:
            left = members
            for row in ready_providers(self._state, demand, column):
                taken = min(left, self._free(row, column) // amount)
                self._supplied[row, column] += taken * amount
                left -= taken
