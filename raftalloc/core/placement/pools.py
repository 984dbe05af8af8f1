"""The providers that pools open to a demand, and the nodes that elastic pools could add for it."""

from __future__ import annotations

from collections.abc import Sequence

from raftalloc.core.model.constraints import satisfies
from raftalloc.core.model.events import Queued
from raftalloc.core.model.pools import POOL_ATTRIBUTE, PoolSet
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.placement.demand import Demand
from raftalloc.core.state.root import State


def usable_providers(state: State, demand: Demand, column: int) -> Sequence[int]:
    """Return the provider rows, ready or not, from which a demand may take a kind.

    A demand that names a defined pool must use that pool's providers of the kind, if it has any.
    """
    fleet = state.fleet
    if not state.pools.by_name:
        return fleet.providers()
    rows = fleet.providers()
    if demand.spec.pool in state.pools.by_name:
        members = fleet.members(demand.spec.pool)
        rows = [
            row for row in rows if row in members and fleet.matrix.capacity[row, column]
        ] or rows
    is_open = fleet.access_mask(demand.admitted)
    return [row for row in rows if is_open[row]]


def ready_providers(state: State, demand: Demand, column: int) -> list[int]:
    """Return the `usable_providers` that accept new allocations."""
    return [row for row in usable_providers(state, demand, column) if state.fleet.is_ready[row]]


def is_in_allowed_pool(state: State, queued: Queued, row: int) -> bool:
    """Return whether a row's pool is open to a request and, for a node, is the one it names."""
    is_named = queued.terms.pool in ("", state.fleet.pool(row)) or not state.fleet.is_node[row]
    return is_named and state.may_use(queued.agent_type, row)


def template_attributes(pool: PoolSet) -> dict[str, str]:
    return {**dict(pool.attributes), POOL_ATTRIBUTE: pool.name}


def matching_templates(state: State, demand: Demand) -> list[PoolSet]:
    """Return the elastic pools that could add a node which is eligible, whatever its size."""
    pools = state.pools.elastic()
    return [pool for pool in pools if _matches(pool, demand) and growth_left(state, pool)]


def _matches(pool: PoolSet, demand: Demand) -> bool:
    is_open = not pool.dedicated_to or pool.name in demand.admitted
    return is_open and satisfies(template_attributes(pool), demand.constraints_and_pool)


def members_per_template(state: State, pool: PoolSet, demand: Demand) -> int:
    """Count the members that a new node of an elastic pool could hold."""
    if not (demand.node_parts and _matches(pool, demand)):
        return 0
    capacity = state.kinds.columns(pool.capacity)
    members = min(capacity.get(column, 0) // amount for column, amount in demand.node_parts)
    if not demand.gpu:
        return members
    devices = sum(state.fleet.is_model_among(model, demand.models) for model in pool.devices)
    if demand.gpu < DEVICE_UNITS:
        return min(members, devices * (DEVICE_UNITS // demand.gpu))
    return min(members, devices // (demand.gpu // DEVICE_UNITS))


def pool_nodes(state: State, name: str) -> list[int]:
    """Return the rows of a pool's nodes, in registration order."""
    fleet = state.fleet
    rows = (row for row in fleet.members(name) if fleet.is_node[row])
    return sorted(rows, key=fleet.serials.__getitem__)


def growth_left(state: State, pool: PoolSet) -> int:
    """Return how many more nodes an elastic pool may have."""
    return max(pool.max_nodes - len(pool_nodes(state, pool.name)), 0)


def members_on_future_nodes(state: State, demand: Demand) -> int:
    """Count the members that fit on the nodes that elastic pools may still add."""
    return sum(
        members * growth_left(state, pool)
        for pool in state.pools.elastic()
        if (members := members_per_template(state, pool, demand))
    )
