"""Find the nodes on which a member fits now, and count the members that an empty fleet could hold.

A filter is a name and a mask over fleet rows. A node is eligible if it passes the filters that do
not depend on usage: state, pool, dedicated (the node's pool admits the member's quota), constraints
and taints. It is feasible if it also passes those that do: capacity, devices, topology and
throttling. Placement needs only the combined mask, and explanations use the names. Future
reservations are checked separately, in `lookahead`.
"""

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import COUNT_MAX
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import fits_devices
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.pools import members_after_scaling, usable_providers
from raftalloc.core.placement.pressure import throttling_applies
from raftalloc.core.placement.topology import eligible_nodes, topology_filters
from raftalloc.core.state.root import CACHE_MAX, State


def node_filters(
    state: State, capacity: FreeCapacity, demand: Demand
) -> Iterator[tuple[str, Mask]]:
    """Lazily yield each filter's name and `(rows,)` mask of passing nodes."""
    yield from _eligibility_filters(state, demand)
    yield from _usage_filters(state, capacity, demand)


def feasible_nodes(
    state: State, capacity: FreeCapacity, demand: Demand, eligible: Mask | None = None
) -> Mask:
    """Return a `(rows,)` mask of nodes that can fit one member now.

    `eligible` replaces the result of `eligible_nodes`, if the caller has its own.
    """
    work.spend(30 + len(capacity.score) // 64)
    if eligible is None:
        eligible = eligible_nodes(state, demand)
    mask = eligible.copy()
    for _, passes in _usage_filters(state, capacity, demand):
        mask &= passes
    return mask


def _eligibility_filters(state: State, demand: Demand) -> Iterator[tuple[str, Mask]]:
    """Yield the usage-independent filters, whose conjunction is `eligible_nodes`."""
    fleet = state.fleet
    yield "state", fleet.is_ready
    if demand.spec.pool:
        pool_constraint = demand.constraints_and_pool[-1]
        yield "pool", fleet.constraint_mask((pool_constraint,))
    if state.pools.by_tenant:  # Some pool is dedicated to certain quotas.
        yield "dedicated", fleet.access_mask(demand.admitted)
    yield "constraint", fleet.constraint_mask(demand.constraints)
    untolerated = fleet.count_untolerated_taints(demand.spec.tolerations)
    if untolerated.any():
        yield "taint", untolerated == 0


def _usage_filters(
    state: State, capacity: FreeCapacity, demand: Demand
) -> Iterator[tuple[str, Mask]]:
    """Yield the capacity, device, topology and throttling filters."""
    for column, amount in demand.node_parts:
        yield f"capacity.{state.kinds.names[column]}", capacity.free[:, column] >= amount
    if demand.gpu:
        models = state.fleet.model_mask(*demand.cards)
        yield "device", fits_devices(capacity.device_free, models, demand.gpu)
    if demand.spec.has_topology_rules:
        yield from topology_filters(state, capacity, demand, eligible_nodes(state, demand))
    if demand.node_limits:
        yield "limit", members_left(capacity, demand) > 0
    if throttling_applies(state, demand):
        yield "throttled", ~state.fleet.is_throttled


def members_left(capacity: FreeCapacity, demand: Demand) -> Column:
    """Return how many more members `Demand.node_limits` allow on each node, shape `(rows,)`."""
    limits = demand.node_limit_array(len(capacity.free))
    return limits if capacity.members_by_node is None else limits - capacity.members_by_node


def max_members_when_empty(state: State, demand: Demand) -> int:
    """Count the members that an empty fleet could hold, including cordoned and lost nodes.

    Elastic pools count at their maximum size. Members are identical, so the counts of single nodes add
    up. Topology rules and gang layouts are ignored.
    """
    key = (demand.resources, demand.models, demand.constraints, demand.spec, demand.admitted)
    cached = state.caches.member_counts.get(key)
    if cached is not None:
        return cached
    capacity = state.fleet.matrix.capacity
    counts = []  # Each provider kind sets one bound, and the nodes set another.
    for column, amount in demand.provider_parts:
        providers = usable_providers(state, demand, column)
        counts.append(sum(capacity.item(row, column) // amount for row in providers))
    if demand.unplaced_parts:
        counts.append(COUNT_MAX)  # An external scheduler picks the nodes, so they set no bound.
    if demand.node_parts:
        rows = np.flatnonzero(matching_nodes(state, demand))
        members = members_when_empty(state, demand, rows)
        counts.append(members_after_scaling(state, demand, rows, members))
    if len(state.caches.member_counts) >= CACHE_MAX:
        state.caches.member_counts.clear()
    state.caches.member_counts[key] = min(counts)
    return min(counts)


def matching_nodes(state: State, demand: Demand) -> Mask:
    """Return a `(rows,)` mask of the nodes that would be eligible if they were ready."""
    return demand.fit.matching_nodes(state.fleet)


def members_when_empty(state: State, demand: Demand, rows: Column) -> Column:
    """Return the number of members that each of these nodes could hold if nothing ran on it."""
    return demand.fit.members_when_empty(state.fleet, rows)
