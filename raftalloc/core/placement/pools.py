"""Find the providers that pools open to a demand, and the nodes that elastic pools could add for it.

An elastic pool orders nodes up to its `max_nodes`. Its node template gives their capacity, devices
and attributes. A request that fits no existing node can still wait if it fits a template, so this
module counts members on future nodes as `filters` does on existing ones.

A dedicated pool is open only to the demands that list it in `admitted`.
"""

from collections.abc import Hashable, Sequence
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.accounting.pricing import price_class
from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.events import ReservationMade
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE, REMOVING, PoolSet
from raftalloc.core.model.quantities import DEVICE_UNITS, NODE, Vector
from raftalloc.core.model.resources.card_constraints import (
    Constraints,
    card_satisfies,
    node_satisfies,
)
from raftalloc.core.model.resources.card_memory import read_gigabytes, suits, to_mib
from raftalloc.core.model.scheduling.constraints import satisfies
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.providers import chosen_providers
from raftalloc.core.state.fleet.inventory import Cards, Fleet
from raftalloc.core.state.fleet.matrix import exact_sum
from raftalloc.core.state.root import CACHE_MAX, State

_MEMBERS_MAX: Final = 1 << 32
"""Caps the members per node, so that their sum over all pools cannot overflow."""


def usable_providers(state: State, demand: Demand, column: int) -> Sequence[int]:
    """Return the provider rows, ready or not, from which a demand may take a kind.

    A demand that names a defined pool must use that pool's providers of the kind, if it has any.
    """
    fleet = state.fleet
    rows = chosen_providers(state, demand, column)
    if not state.pools.by_name:
        return rows
    if demand.spec.pool in state.pools.by_name:
        members = fleet.members(demand.spec.pool)
        if any(row in members and fleet.matrix.capacity[row, column] for row in fleet.providers()):
            rows = [row for row in rows if row in members and fleet.matrix.capacity[row, column]]
    is_open = fleet.access_mask(demand.admitted)
    return [row for row in rows if is_open[row]]


def ready_providers(state: State, demand: Demand, column: int) -> list[int]:
    """Return the `usable_providers` that accept new allocations."""
    return [row for row in usable_providers(state, demand, column) if state.fleet.is_ready[row]]


def prefers_dedicated(state: State, demand: Demand) -> bool:
    """Return whether a demand has dedicated pools, and fills them before shared nodes and providers."""
    return bool(demand.admitted) and state.rules.dedicated_first


def shared_rows(state: State) -> Mask:
    """Return a read-only `(rows,)` mask of the nodes and providers outside dedicated pools."""
    return state.fleet.access_mask(())


def template_attributes(pool: PoolSet) -> dict[str, str]:
    """Return the attributes of a pool's new nodes, which include the pool's name."""
    return {**dict(pool.attributes), POOL_ATTRIBUTE: pool.name}


def template_cards(fleet: Fleet, pool: PoolSet, cards: Cards) -> list[int]:
    """Return the MiB of each acceptable GPU on a pool's new nodes, or 0 if unknown."""
    models, card_range, sizes = cards
    attributes = dict(pool.attributes)
    offered = zip(pool.devices, read_gigabytes(attributes, len(pool.devices)), strict=True)
    return [
        to_mib(size)
        for model, size in offered
        if fleet.is_model_among(model, models)
        and suits(to_mib(size), card_range)
        and card_satisfies(attributes, size, sizes, has_models=bool(models))
    ]


def template_satisfies(fleet: Fleet, pool: PoolSet, constraints: Constraints) -> bool:
    """Return whether a pool's new nodes would be in `Fleet.constraint_mask`."""
    attributes = template_attributes(pool)
    if fleet.size_constraints(constraints):
        return node_satisfies(
            attributes, read_gigabytes(attributes, len(pool.devices)), constraints
        )
    return satisfies(attributes, constraints)


class NodeTemplates:
    """The templates of all elastic pools, oldest first, as arrays of shape `(pools,)`.

    Attributes:
        pools: The definitions, in the order of the arrays.
        indexes: Each pool's position, by name.
        capacity: A new node's amount of each kind column.
        growth: The number of nodes that each pool can still add before it reaches its maximum.
        orders_max: The number that it could add if it first removed all the nodes that it ordered.
            With `max_nodes` 10, 2 fixed nodes and 5 ordered ones, `growth` is 3 and this is 8.
        is_ordered: A `(rows,)` mask of the nodes that a pool ordered, as opposed to fixed ones.
    """

    def __init__(self, state: State, pools: list[PoolSet]) -> None:
        self._fleet = state.fleet
        self.pools = pools
        self.indexes = {pool.name: index for index, pool in enumerate(self.pools)}
        self.attributes = [template_attributes(pool) for pool in self.pools]
        self.capacity: dict[int, Column] = {}
        self.growth = np.zeros(len(self.pools), np.int64)
        self.orders_max = self.growth.copy()
        self.is_ordered = np.zeros(len(state.fleet.is_node), np.bool_)
        rows = map(state.fleet.row, work.counted(state.pools.managed, 1))
        self.is_ordered[[row for row in rows if row >= 0]] = True  # -1: not registered.
        for index, pool in enumerate(work.counted(self.pools, 10)):
            for column, amount in state.kinds.columns(pool.capacity).items():
                if column not in self.capacity:
                    self.capacity[column] = np.zeros(len(self.pools), np.int64)
                self.capacity[column][index] = amount
            nodes = pool_nodes(state, pool.name)
            growth = pool.max_nodes - len(nodes)
            self.growth[index] = max(growth, 0)
            ordered_count = int(self.is_ordered[nodes].sum())
            self.orders_max[index] = max(growth + ordered_count, 0)
        self._is_shared = np.array([not pool.dedicated_to for pool in self.pools], np.bool_)
        self._matching: dict[tuple[tuple[Constraint, ...], str, tuple[str, ...]], Mask] = {}
        self._devices: dict[Hashable, Column] = {}

    def matching(self, demand: Demand) -> Mask:
        """Select the pools whose new nodes would be eligible, whatever their size."""
        key = demand.constraints, demand.spec.pool, demand.admitted
        if key not in self._matching:
            if len(self._matching) >= CACHE_MAX:
                self._matching.clear()
            self._matching[key] = self._find_matching(demand)
        return self._matching[key]

    def _find_matching(self, demand: Demand) -> Mask:
        work.spend(10 + len(demand.admitted) // 10)
        mask = self._is_shared.copy()
        admitted = [self.indexes[name] for name in demand.admitted if name in self.indexes]
        mask[admitted] = True
        if demand.spec.pool:
            # A pool that is not elastic has no index, and then no template matches.
            named_index = self.indexes.get(demand.spec.pool, -1)
            mask &= np.arange(len(mask)) == named_index
        if demand.constraints:
            for index in work.counted(np.flatnonzero(mask).tolist(), 3):
                mask[index] = template_satisfies(self._fleet, self.pools[index], demand.constraints)
        return mask

    def members_per_node(self, demand: Demand) -> Column:
        """Count the members that a new node of each pool could hold."""
        work.spend(10 + len(self.pools) // 100)
        # The demand needs no node, or needs a kind that no template has.
        if not demand.node_parts or any(kind not in self.capacity for kind, _ in demand.node_parts):
            return np.zeros(len(self.pools), np.int64)
        members = np.where(self.matching(demand), _MEMBERS_MAX, 0)
        for column, amount in demand.node_parts:
            members = np.minimum(members, self.capacity[column] // amount)
        if not demand.gpu:
            return members
        devices = self._count_devices(demand.cards)
        if demand.gpu < DEVICE_UNITS:
            return np.minimum(members, devices * (DEVICE_UNITS // demand.gpu))
        return np.minimum(members, devices // (demand.gpu // DEVICE_UNITS))

    def _count_devices(self, cards: Cards) -> Column:
        """Count the GPUs of acceptable models and sizes in each template."""
        if cards not in self._devices:
            if len(self._devices) >= CACHE_MAX:
                self._devices.clear()
            counts = [
                len(template_cards(self._fleet, pool, cards))
                for pool in work.counted(self.pools, 10)
            ]
            self._devices[cards] = np.array(counts, np.int64)
        return self._devices[cards]


def node_templates(state: State) -> NodeTemplates:
    """Return the templates, cached until the fleet or a pool changes.

    Once a pool has seen one of its machines boot, that machine replaces the template that it states.
    """
    if not isinstance(state.caches.node_templates, NodeTemplates):
        pools = map(state.pools.as_registered, work.counted(state.pools.elastic(), 5))
        state.caches.node_templates = NodeTemplates(state, list(pools))
    return state.caches.node_templates


def matching_templates(state: State, demand: Demand) -> list[PoolSet]:
    """Return the elastic pools that could add a node which is eligible, whatever its size."""
    templates = node_templates(state)
    indexes = np.flatnonzero(templates.matching(demand) & (templates.orders_max > 0))
    return [templates.pools[index] for index in work.counted(indexes.tolist(), 5)]


def template_price_classes(state: State, demand: Demand) -> tuple[str, ...]:
    """Return the price classes of the new nodes that could hold a member."""
    templates = node_templates(state)
    indexes = np.flatnonzero(templates.members_per_node(demand)).tolist()
    pools = (templates.pools[index] for index in work.counted(indexes, 5))
    return tuple(dict.fromkeys(price_class(pool.attributes, pool.devices) for pool in pools))


def members_per_template(state: State, pool: PoolSet, demand: Demand) -> int:
    """Count the members that a new node of an elastic pool could hold."""
    templates = node_templates(state)
    return templates.members_per_node(demand).item(templates.indexes[pool.name])


def members_after_scaling(state: State, demand: Demand, rows: Column, members: Column) -> int:
    """Count the members that fit on existing and future nodes together.

    `members` gives the count for each existing node in `rows`. The pools either keep their ordered
    nodes or replace them with new ones, whichever holds more. Replacing can win if the template is
    larger than the nodes that were ordered earlier.
    """
    templates = node_templates(state)
    per_node = templates.members_per_node(demand)
    grown = exact_sum(members) + int(per_node @ templates.growth)
    if not state.pools.managed:
        return grown
    on_fixed_nodes = members[~templates.is_ordered[rows]]
    replaced = exact_sum(on_fixed_nodes) + int(per_node @ templates.orders_max)
    return max(grown, replaced)


def pool_nodes(state: State, name: str) -> list[int]:
    """Return the rows of a pool's nodes, in registration order."""
    fleet = state.fleet
    work.spend(1 + len(fleet.members(name)) // 4)
    rows = (row for row in fleet.members(name) if fleet.is_node[row])
    return sorted(rows, key=fleet.serials.__getitem__)


def growth_left(state: State, pool: PoolSet) -> int:
    """Return how many more nodes an elastic pool may have once its retired ones are gone."""
    managed = work.counted(state.pools.managed_in(pool.name), 1)
    # A retired node is being removed, but counts among the pool's nodes while it is still registered.
    retired = sum(node.stage == REMOVING and state.fleet.row(node.node_id) >= 0 for node in managed)
    return max(pool.max_nodes - len(pool_nodes(state, pool.name)) + retired, 0)


def reserved_on_new_node(state: State, booking: ReservationMade) -> Vector:
    """Return the node resources that a reservation needs of a new node.

    Machines can turn out smaller than their pool's template states. A whole node that was booked at
    the stated size then needs only the real size. For example, if the template states 64 GiB and its
    machines report 62, a whole node booked at 64 needs 62. Other reservations need what they booked.
    """
    pool = state.pools.by_name.get(booking.pool) if booking.whole_node else None
    real = dict(state.pools.as_registered(pool).capacity) if pool else {}
    stated = dict(pool.capacity) if pool else {}
    needed = []
    for kind, amount in booking.demand:
        if state.kinds.scope(kind) != NODE:
            continue
        if amount <= stated.get(kind, 0):
            amount = min(amount, real.get(kind, amount))
        needed.append((kind, amount))
    return tuple(needed)


def awaits_new_domain(state: State, demand: Demand, key: str) -> bool:
    """Return whether an ordered node will open a new topology domain for the attribute `key`.

    That is so if no registered node has its template's value for `key`, as with the first node in a
    zone. The node must suit the demand, and its pool must not be backing off after a failed order.
    """
    if not (state.rules.spread_scaling and state.pools.ordering and key):
        return False
    templates = node_templates(state)
    fleet = state.fleet
    per_node = templates.members_per_node(demand)
    for name in work.counted(state.pools.ordering, 5):  # The pools with open orders.
        index = templates.indexes[name]
        value = templates.attributes[index].get(key)
        if per_node[index] and value is not None and name not in state.pools.backoffs:
            peers = fleet.constraint_mask((Constraint(key, IN, (value,)),)) & fleet.is_node
            if not peers.any():
                return True
    return False
