"""The kernel's node search among future reservations.

Best fit fills nodes up to their reservations, so the nodes whose horizon (see `state.fleet.node_search`)
is too early for a grant gather at the front of the order. `NodeTree.horizons` lets a search skip them
a leaf at a time.

The code must stay within numba's subset of Python.
"""

from typing import Final

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fastpath.kernel_arrays import AllocationArrays, FleetArrays
from raftalloc.core.state.fleet.node_index import NodeTree, demand_fits, find_leaf, node_suits
from raftalloc.core.state.fleet.node_search import (
    add_to_devices,
    device_horizon,
    first_shortage,
)
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.spare_capacity import SpareArrays


def cached_horizon(row: int, demand: int, supply: FleetArrays, tree: NodeTree) -> int:
    """Return an indexed node's horizon for a demand in the tree's cache."""
    if tree.known_bits[row] >> demand & 1:
        return int(tree.node_horizons[demand, row])
    cache = tree.demand_cache
    nodes = supply.nodes
    horizon_ms = FOREVER_MS if node_suits(row, tree.node_free, demand, nodes, cache) else 0
    if horizon_ms > 0 and cache.gpus[demand] > 0:
        excluded = nodes.excluded[cache.filters[demand], row]
        horizon_ms = device_horizon(
            row, cache.gpus[demand], excluded, nodes.device_free, supply.spare
        )
    for part in range(cache.sizes[demand]):
        kind = tree.kinds[cache.slots[demand, part]]
        amount = cache.amounts[demand, part]
        horizon_ms = first_shortage(row, kind, amount, horizon_ms, supply.spare)
    if demand < len(cache.sizes) - 1:  # The last entry is shared.
        tree.node_horizons[demand, row] = horizon_ms
        tree.known_bits[row] |= 1 << demand
    return horizon_ms


def limit_by_reservations(room: Column, row: int, end_ms: int, spare: SpareArrays) -> None:
    """Lower each GPU's `room` to what it has left at the reservation starts before `end_ms`."""
    for point in range(spare.first[row], spare.first[row] + spare.counts[row]):
        for device in range(len(room) if spare.times[point] < end_ms else 0):
            room[device] = min(room[device], spare.device_free[point, device])


def search_for_longest(
    first: int, demand: int, least_ms: int, end_ms: int, supply: FleetArrays, tree: NodeTree
) -> tuple[int, int]:
    """Do what `find_best_node` does, for a demand in the tree's cache.

    `first` is the first node in the tree's order that suits it now.
    """
    if cached_horizon(first, demand, supply, tree) >= end_ms:
        return first, end_ms
    bounded = bounding_demand(demand, tree)
    best = -1
    best_ms = least_ms - 1
    first_leaf = find_leaf(supply.score[first], supply.nodes.serial[first], tree)
    # Unless only `end_ms` will do, start with the most promising leaves, to rule out most others.
    is_loose = least_ms < end_ms
    while is_loose:
        leaf = highest_leaf(first_leaf, bounded, tree)
        bound_ms = tree.horizons[leaf, bounded]
        row, until_ms = search_leaf(leaf, demand, bounded, best_ms, end_ms, supply, tree)
        if row >= 0:
            best_ms = until_ms - 1  # An earlier leaf wins a tie.
        is_loose = tree.horizons[leaf, bounded] < bound_ms
    for index in range(first_leaf, tree.leaf_count[0]):
        leaf = tree.order[index]
        if tree.horizons[leaf, bounded] > best_ms:
            row, until_ms = search_leaf(leaf, demand, bounded, best_ms, end_ms, supply, tree)
            if row >= 0:
                best = row
                best_ms = until_ms
            if best_ms == end_ms:
                break
    return best, best_ms


def highest_leaf(first_leaf: int, demand: int, tree: NodeTree) -> int:
    """Return the leaf with the highest bound, from position `first_leaf` on."""
    best = 0
    best_ms = -1
    for index in range(first_leaf, tree.leaf_count[0]):
        leaf = tree.order[index]
        if tree.horizons[leaf, demand] > best_ms:
            best = leaf
            best_ms = tree.horizons[leaf, demand]
    return int(best)


def search_leaf(
    leaf: int,
    demand: int,
    bounded: int,
    best_ms: int,
    end_ms: int,
    supply: FleetArrays,
    tree: NodeTree,
) -> tuple[int, int]:
    """Return a leaf's first node that lasts longest, or -1 if none beats `best_ms`, and its end.

    A complete scan tightens the leaf's bound for the demand `bounded`.
    """
    best = -1
    latest_ms = 0
    cache = tree.demand_cache
    for position in range(
        tree.sizes[leaf] if demand_fits(leaf, tree.max_free, bounded, cache) else 0
    ):
        row = tree.rows[leaf, position]
        horizon_ms = cached_horizon(row, bounded, supply, tree)
        latest_ms = max(latest_ms, horizon_ms)
        if horizon_ms > best_ms and bounded != demand:
            horizon_ms = cached_horizon(row, demand, supply, tree)
        if horizon_ms >= end_ms:
            return int(row), end_ms
        if horizon_ms > best_ms:
            best = row
            best_ms = horizon_ms
    if bounded < len(cache.sizes) - 1:
        tree.horizons[leaf, bounded] = latest_ms
    return best, best_ms


def bounding_demand(demand: int, tree: NodeTree) -> int:
    """Return the cached demand whose leaf bounds a search for `demand` should use.

    The last cache entry is shared, so it has no bounds. Those of any smaller demand also hold for
    it, and the largest such demand has the tightest.
    """
    cache = tree.demand_cache
    best = demand
    if demand == len(cache.sizes) - 1:
        for other in range(demand):
            if covers(demand, other, tree) and (best == demand or covers(other, best, tree)):
                best = other
    return best


def covers(larger: int, smaller: int, tree: NodeTree) -> bool:
    """Return whether one cached demand needs the same nodes as another, and at least as much."""
    cache = tree.demand_cache
    if (
        cache.filters[larger] != cache.filters[smaller]
        or cache.tiers[larger] != cache.tiers[smaller]
    ):
        return False
    for part in range(cache.sizes[smaller]):
        amount = 0
        for other in range(cache.sizes[larger]):
            if cache.slots[larger, other] == cache.slots[smaller, part]:
                amount = cache.amounts[larger, other]
        if amount < cache.amounts[smaller, part]:
            return False
    return True


def raise_horizons(stale_count: int, supply: FleetArrays, tree: NodeTree) -> None:
    """Extend the leaves' bounds to the nodes that `reindex_stale` has just repositioned."""
    for index in range(stale_count):
        row = tree.stale[index]
        leaf = tree.leaf_by_row[row]
        tree.known_bits[row] = 0
        for demand in range(tree.demand_cache.entry_count[0] if leaf >= 0 else 0):
            if tree.horizons[leaf, demand] < FOREVER_MS:
                horizon_ms = cached_horizon(row, demand, supply, tree)
                tree.horizons[leaf, demand] = max(tree.horizons[leaf, demand], horizon_ms)


def charge_spare(row: int, sign: int, table: AllocationArrays, supply: FleetArrays) -> None:
    """Update the spare capacity at the starts before an allocation's end, for a grant or release."""
    spare = supply.spare
    for part in range(table.kind_count[row]):
        supplier = table.suppliers[row, part]
        for point in range(spare.first[supplier], spare.first[supplier] + spare.counts[supplier]):
            if 0 < table.ends_ms[row] <= spare.times[point]:
                break
            spare.free[table.kinds[row, part], point] -= sign * table.amounts[row, part]
            if table.kinds[row, part] == supply.gpu_kind:
                units = -sign * table.device_amount[row]
                add_to_devices(spare.device_free[point], table.devices[row], units)


COMPILED: Final = (
    cached_horizon, limit_by_reservations, search_for_longest, highest_leaf, search_leaf,
    bounding_demand, covers, raise_horizons, charge_spare,
)  # fmt: skip
"""Functions compiled into the kernel."""
