"""Select the requests, migrations and unbooked reservations for which elastic pools should grow.

A new node helps only work that lacks nothing else. Members therefore count only as far as quotas and
providers allow, and each batch uses up its part of those. For example, 100 pending members of 1 core
count as 8 if their quota has 8 cores left.

Requests are taken by queue bucket, in the order of priority and arrival. A bucket counts with the first
of its options that has quota and for which some pool has room. A gang with roles instead gives a batch
for each role that has room. An elastic gang counts with its minimum, because it starts as soon as that
many members fit.

A pool's room is the number of members that fit on its spare nodes. For example, two gangs of 6 members
wait, and each member needs a whole node. If their quota allows 10 members and the pool has 8 spare
nodes, one whole gang counts: 6 members. With 4 spare nodes and room for 2 members on nodes that are in
use, the batch has 4 members.

The result is a series of `Batch` objects: a number of identical members, the pools that could serve
them, and their layout, such as one per node (`apart`) or several on one node (`together`). `batch`
defines the fields, and `sizes` packs the batches onto nodes.
"""

from collections import Counter
from collections.abc import Hashable, Iterator
from dataclasses import replace
from functools import cached_property
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.events import Queued
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
    Affinity,
    PlacementSpec,
    Spread,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.gang import members_per_node
from raftalloc.core.placement.label_counts import rows_with_label
from raftalloc.core.placement.pools import node_templates, ready_providers
from raftalloc.core.placement.reservations import compile_reserved
from raftalloc.core.placement.topology import eligible_nodes, topology_filters
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.backfill.planned_quota import QuotaForecast, bounded_quotas
from raftalloc.core.scheduler.capacity_waits.replacements import (
    Replacement,
    build_moving_request,
    competes,
)
from raftalloc.core.scheduler.capacity_waits.waits import awaited_start_ms
from raftalloc.core.scheduler.feasibility import (
    build_charge,
    compile_pending,
    end_time_ms,
    known_parts,
    options_within_quota,
    required_members,
)
from raftalloc.core.scheduler.pools.batch import Batch
from raftalloc.core.scheduler.pools.nodes import NodeCensus
from raftalloc.core.scheduler.pools.spread import DomainBalancer, balancing_rule
from raftalloc.core.scheduler.pools.turnover import Turnover
from raftalloc.core.state.quotas.tenancy import Agent
from raftalloc.core.state.root import State

_COUNT: Final = -1
"""The column under which quota rules count allocations."""


class PendingDemand:
    """Walks the queue, and sets aside quota and provider capacity for each batch that it yields.

    It also marks, in the census, the pools that must keep their idle nodes for an incomplete gang.
    """

    def __init__(self, state: State, census: NodeCensus) -> None:
        self._state = state
        self._census = census
        self._templates = node_templates(state)
        self._balancer = DomainBalancer(state, census)
        self._forecast = QuotaForecast(state, state.now_ms)
        # By quota row, column and agent. The agent is None for the quota's total.
        self._charged = Counter[tuple[int, int, Agent | None]]()
        # By provider row and column.
        self._supplied = Counter[tuple[int, int]]()

    def batches(self) -> Iterator[Batch]:
        """Yield the work that needs new nodes. Earlier batches get scarce quota and providers first."""
        yield from self._unbooked_reservations()
        yield from self._migrations()
        yield from self._requests()

    def _unbooked_reservations(self) -> Iterator[Batch]:
        """Yield the reservations that failed to book, and that start within a pool's startup time.

        A reservation that names a pool is left out. If that pool can grow, the reservation is booked
        without a node, and `sizes` counts it.
        """
        state = self._state
        for template in work.counted(state.templates.by_id.values(), 2):
            event = template.event
            start_ms = awaited_start_ms(state, template)
            if not start_ms or event.pool or event.nodes < 1:
                continue
            demand = compile_reserved(state, event, event.demand)
            assert isinstance(demand, Demand), "a reservation has an unknown resource kind"
            if demand.node_parts and self._within_providers(demand, event.nodes) == event.nodes:
                pools = self._suitable_pools(demand)
                startup_ms = np.array([self._templates.pools[index].startup_ms for index in pools])
                pools = pools[startup_ms >= start_ms - state.now_ms]
                if len(pools):
                    yield Batch(demand, event.nodes, pools, apart=True)

    def _migrations(self) -> Iterator[Batch]:
        """Yield the allocations that must move and have no victims, with identical ones together."""
        state = self._state
        groups = self._migration_groups()
        for group in work.counted(groups.values(), 100 + len(self._templates.pools) // 20):
            request = build_moving_request(state, group[0])
            if batch := self._select(request, compile_pending(state, request), len(group)):
                yield batch

    def _migration_groups(self) -> dict[Hashable, list[int]]:
        """Group the allocation rows that must move by what they need, in the order of their IDs."""
        state = self._state
        allocations = state.allocations
        fleet = state.fleet
        # Ordered set of the allocations on draining nodes, and of those that wait to migrate.
        rows = {
            row: None
            for node in fleet.drains
            for row in work.counted(allocations.supplier_index.rows(node), 5)
            if competes(state, row, fleet.deadlines_ms[node])
        }
        rows |= {
            allocations.row(wait.owner_id): None
            for wait in state.waits.by_id.values()
            if wait.node_id
        }
        # These migrations get their room by preemption.
        claimed = dict.fromkeys(state.waits.claims.values())
        alike: dict[Hashable, list[int]] = {}
        for owner_id, row in sorted((allocations.get(row, "id"), row) for row in rows if row >= 0):
            work.spend(10)
            if owner_id not in claimed and allocations.get(row, "node") >= 0:
                # The `wish` column refers to the request's saved placement requirements.
                identity = (allocations.get(row, name) for name in ("agent_type", "wish", "labels"))
                alike.setdefault((*identity, *allocations.parts(row)), []).append(row)
        return alike

    def _requests(self) -> Iterator[Batch]:
        """Yield the pending members of each queue bucket."""
        queue = self._state.queue
        buckets = work.counted(queue.buckets.by_key.values(), 2)
        heads = [queue.requests[bucket.head] for bucket in buckets]
        heads = [head for head in heads if not head.queued.reservation_id]
        heads.sort(key=lambda head: (-head.queued.priority, head.queued.request_id))
        for head in work.counted(heads, 100 + len(self._templates.pools) // 20):
            ids = work.counted(queue.buckets.at(head.slot).requests, 1)
            members = sum(queue.requests[request_id].remaining for request_id in ids)
            for option, demand in options_within_quota(self._state, head.queued):
                if demand.roles:
                    yield from self._roles(option, members // option.count, head.queued_ms)
                    break
                if self._state.rules.adaptive_scaling:
                    # Leave out the members that existing nodes will start before a new node could.
                    # They are expected to start with this option, so later options leave them out too.
                    members -= self._turnover.take(head, demand, members)
                if not members:
                    break
                if batch := self._select(option, demand, members, head.queued_ms):
                    yield batch
                    break

    def _roles(self, queued: Queued, gangs: int, since_ms: int) -> Iterator[Batch]:
        """Yield a separate batch for each role of `gangs` alike gangs."""
        for role, demand in known_parts(self._state, queued):
            if batch := self._select(role, demand, gangs * role.count, since_ms):
                yield batch

    @cached_property
    def _turnover(self) -> Turnover:
        return Turnover(self._state)

    def _select(
        self, option: Queued, demand: Demand, members: int, since_ms: int = 0
    ) -> Batch | None:
        """Return a batch of those members that new nodes would let start, or None."""
        pools = self._suitable_pools(demand)
        if not len(pools):
            return None
        if option.gang:
            # Count each gang with its minimum size.
            members = members // option.count * required_members(self._state, option)
        members = min(
            self._within_quota(option, demand, members), self._within_providers(demand, members)
        )
        batch = self._with_layout(option, Batch(demand, members, pools, since_ms=since_ms))
        # A spread rule decides how many members each topology domain takes.
        if rule := balancing_rule(self._state, demand.spec):
            batch = replace(batch, shares=self._balancer.split(batch, rule))
            shared_members = sum(count for _, count in batch.shares)
            return self._accept_or_refuse(option, batch, shared_members, existing=0)
        return self._select_by_room(option, batch)

    def _select_by_room(self, option: Queued, batch: Batch) -> Batch | None:
        """Return the batch cut down to the whole gangs for which its pools have room, or None."""
        room = int(batch.room(self._state, self._census.spare(batch.pools)).sum())
        existing = 0
        if room < batch.gang_size <= batch.members and batch.together == 1:
            # The gang is too large for new nodes alone, so it must also use existing ones. The batch
            # shrinks to the rest of this one gang, and any further gangs are not counted for now.
            existing = min(self._room_on_existing_nodes(batch), batch.gang_size - 1)
            rest = batch.gang_size - existing
            batch = replace(batch, members=rest, gang_size=rest)
        return self._accept_or_refuse(option, batch, batch.startable(room), existing)

    def _accept_or_refuse(
        self, option: Queued, batch: Batch, members: int, existing: int
    ) -> Batch | None:
        """Return the batch with `members` on new nodes, or None if that is 0.

        Quota and providers are set aside for those, and for `existing` members on existing nodes. A gang
        may lack room only because a pool is about to retry a failed order. Its pools then keep their
        idle nodes, so that the gang does not lose the machines that have already arrived.
        """
        if not members:
            if option.gang:
                self._census.keep_for_gang(self._templates.members_per_node(batch.demand) > 0)
            return None
        self._set_aside(option, batch.demand, members + existing)
        return replace(batch, members=members)

    # Topology

    def _suitable_pools(self, demand: Demand) -> Column:
        """Return the pools that have room, and whose new nodes could take a member."""
        pools = np.flatnonzero(self._templates.members_per_node(demand))
        spec = demand.spec
        pools = pools[self._census.spare(pools) > 0]
        rules: tuple[Spread | Affinity, ...] = (*spec.spread, *spec.affinity)
        for rule in rules:
            if not rule.soft:
                values = self._domains(pools, rule.key)
                passes = {
                    value: self._passes(demand, rule, value) for value in dict.fromkeys(values)
                }
                pools = pools[[passes[value] for value in values]]
        if spec.gang_layout and spec.gang_key:
            pools = pools[[domain is not None for domain in self._domains(pools, spec.gang_key)]]
        return pools

    def _domains(self, pools: Column, key: str) -> list[str | None]:
        """Return each template's value of an attribute."""
        attributes = self._templates.attributes
        return [attributes[index].get(key) for index in work.counted(pools.tolist(), 1)]

    def _passes(self, demand: Demand, rule: Spread | Affinity, domain: str | None) -> bool:
        """Return whether a new node whose attribute is `domain` would satisfy a hard rule."""
        state = self._state
        if rule == balancing_rule(state, demand.spec):
            return domain is not None  # `DomainBalancer` applies this rule.
        if domain is not None:
            in_domain = state.fleet.constraint_mask((Constraint(rule.key, IN, (domain,)),))
            peers = in_domain & state.fleet.is_node
            if peers.any():  # It would fare like the nodes that its domain already has.
                return _passes_on_peers(state, demand, rule, peers)
        elif rule.key:
            # A node without the attribute satisfies only anti-affinity.
            return isinstance(rule, Affinity) and rule.anti
        return _passes_in_new_domain(state, demand, rule)

    def _with_layout(self, option: Queued, batch: Batch) -> Batch:
        """Add a request's gang size and the rules for where its members go."""
        state = self._state
        spec = batch.demand.spec
        keys = _exclusive_keys(batch.demand.spec)
        if not (option.gang or keys):
            return batch
        batch = replace(
            batch,
            gang_size=required_members(state, option),
            apart=bool(keys),
            # A pool's nodes all have its template's attributes, so they lie in one domain.
            one_per_pool=any(key != "" for key in keys),
        )
        # Strict packing keeps a gang in one domain of `gang_key`, or on one node if there is no key.
        if spec.gang_layout != GANG_STRICT_PACK:
            return batch
        if spec.gang_key:  # Pools may lie in different domains, so use only one.
            return self._with_single_pool(batch)
        return replace(batch, together=batch.gang_size)

    def _with_single_pool(self, batch: Batch) -> Batch:
        """Keep the first pool that holds a whole gang, or else the one that holds the most of it."""
        state = self._state
        if state.rules.adaptive_scaling:
            ranked = batch.pools[batch.rank(state, self._census, batch.gang_size)]
            # Stay with the pool that already has the most nodes empty or on order.
            order = np.argsort(-self._census.unused(ranked), kind="stable")
            batch = replace(batch, pools=ranked[order])
        room = batch.room(state, self._census.spare(batch.pools))
        best = np.minimum(room, batch.gang_size).argmax()
        return replace(batch, pools=batch.pools[[best]])

    def _room_on_existing_nodes(self, batch: Batch) -> int:
        """Count the members that fit now on existing nodes.

        The pools' empty nodes are left out, because the batch's room already includes them.
        """
        state = self._state
        spec = batch.demand.spec
        capacity = FreeCapacity(self._state)
        mask = feasible_nodes(state, capacity, batch.demand) & ~self._census.is_spare(batch.pools)
        if spec.gang_layout == GANG_STRICT_PACK:
            (domain,) = self._domains(batch.pools, spec.gang_key)
            mask &= state.fleet.constraint_mask((Constraint(spec.gang_key, IN, (domain or "",)),))
        rows = np.flatnonzero(mask)
        per_node = members_per_node(state, capacity, batch.demand, rows)
        # Under an exclusive key, each domain with room takes one member. The scarcest key decides.
        counts = [
            len(np.unique(state.fleet.domains(key)[rows[per_node > 0]]))
            for key in _exclusive_keys(spec)
        ]
        return min(counts, default=int(np.minimum(per_node, batch.gang_size).sum()))

    # Quota and providers

    def _bounded_quotas(self, option: Queued) -> list[int]:
        if isinstance(option, Replacement):
            return []  # The migrating allocation bears the charge.
        return bounded_quotas(self._state, option.agent_type)

    def _within_quota(self, option: Queued, demand: Demand, members: int) -> int:
        """Return how many of `members` fit the quota that earlier batches have left."""
        state = self._state
        if not self._bounded_quotas(option):
            return members
        charge = build_charge(state, option, demand, members, end_time_ms(state, option))
        allowed = members
        for rule in self._forecast.rules(charge, ()):
            agent = checks.limited_agent(state, option, rule.rule)
            charged = self._charged[rule.row, rule.column, agent]
            # `rule.requested` is for all `members`, so scale it to the headroom that is left.
            fitting = (rule.free - charged) * members // rule.requested
            # If no earlier batch has used this quota, count at least one start. The caller's quota
            # check has allowed that, possibly as a burst beyond the headroom.
            at_least = 0 if charged else required_members(state, option)
            allowed = min(allowed, max(fitting, at_least))
        return allowed

    def _within_providers(self, demand: Demand, members: int) -> int:
        """Return how many of `members` fit the provider capacity that earlier batches have left."""
        for column, amount in demand.provider_parts:
            rows = work.counted(ready_providers(self._state, demand, column), 3)
            members = min(members, sum(self._provider_free(row, column) // amount for row in rows))
        return members

    def _provider_free(self, row: int, column: int) -> int:
        return max(self._state.fleet.matrix.free.item(row, column) - self._supplied[row, column], 0)

    def _set_aside(self, option: Queued, demand: Demand, members: int) -> None:
        """Count a batch against its quotas and providers."""
        # A per-agent limit may identify the agent within any enclosing tenant, so count under each.
        tenants = ("", *self._state.tenant_names(option.agent_type))
        agents = [None, *(Agent(option.agent_id, tenant) for tenant in tenants)]
        for row in self._bounded_quotas(option):
            for column, amount in (*demand.parts, (_COUNT, 1)):
                for agent in agents:
                    self._charged[row, column, agent] += amount * members
        for column, amount in demand.provider_parts:
            left = members
            for row in ready_providers(self._state, demand, column):
                taken = min(left, self._provider_free(row, column) // amount)
                self._supplied[row, column] += taken * amount
                left -= taken


def _passes_on_peers(state: State, demand: Demand, rule: Spread | Affinity, peers: Mask) -> bool:
    """Return whether a hard rule admits any of `peers`, the existing nodes of a new node's domain."""
    spec = PlacementSpec(
        labels=demand.spec.labels,
        spread=(rule,) if isinstance(rule, Spread) else (),
        affinity=(rule,) if isinstance(rule, Affinity) else (),
    )
    # Count the peers as eligible even if they are not, since they stand in for the new node.
    eligible = eligible_nodes(state, demand) | peers
    only_rule = replace(demand, spec=spec)
    filters = topology_filters(state, FreeCapacity(state), only_rule, eligible)
    return all(passing[peers].any() for _, passing in filters)


def _passes_in_new_domain(state: State, demand: Demand, rule: Spread | Affinity) -> bool:
    """Return whether a hard rule admits an empty domain.

    Spread and anti-affinity always do. Affinity does only for the first allocation with the label.
    """
    is_affinity = isinstance(rule, Affinity) and not rule.anti
    is_labelled = rule.label in demand.spec.labels
    is_first = is_labelled and not len(rows_with_label(state, rule.label, demand.tenant))
    return is_first or not is_affinity


def _exclusive_keys(spec: PlacementSpec) -> list[str]:
    """Return the topology keys, such as a rack, in which all members must differ. "" is the node."""
    keys = [spec.gang_key] if spec.gang_layout == GANG_STRICT_SPREAD else []
    return keys + [
        rule.key
        for rule in spec.affinity
        if rule.anti and not rule.soft and rule.label in spec.labels
    ]
