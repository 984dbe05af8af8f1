"""The kernel's node search among future reservations.

A node's *horizon* for a demand is the first reservation start that leaves too little for it:
`FOREVER_MS` if there is none, and 0 if the demand does not fit now. A grant may use the node if it
ends by then. Best fit fills nodes up to their reservations, so the nodes that a grant must pass over
gather at the front of the order. `NodeTree.horizons` lets a search skip them a leaf at a time.

The code must stay within numba's subset of Python.
"""

from __future__ import annotations

from typing import Final

from raftalloc.core.fastpath.kernel_arrays import AllocationArrays, FleetArrays, KernelInput
from raftalloc.core.state.bookings import FOREVER_MS
from raftalloc.core.state.node_index import NodeTree, demand_fits, find_leaf, intern_demand
from raftalloc.core.state.spare_capacity import SpareArrays


def node_horizon(row: int, grant: int, inputs: KernelInput, supply: FleetArrays) -> int:
    """Return a node's horizon for a grant."""
    spare, horizon_ms = supply.spare, FOREVER_MS
    for p in range(inputs.starts[grant], inputs.starts[grant + 1]):
        kind = inputs.kinds[p]
        if supply.on_node[kind]:
            if supply.free[row, kind] < inputs.amounts[p]:
                return 0
            horizon_ms = first_shortage(row, kind, inputs.amounts[p], horizon_ms, spare)
    return horizon_ms


def cached_horizon(row: int, demand: int, tree: NodeTree, spare: SpareArrays) -> int:
    """Return an indexed node's horizon for a demand in the tree's cache."""
    if tree.known_bits[row] >> demand & 1:
        return int(tree.node_horizons[demand, row])
    cache = tree.demand_cache
    horizon_ms = FOREVER_MS if demand_fits(row, tree.node_free, demand, cache) else 0
    for part in range(cache.sizes[demand]):
        kind = tree.kinds[cache.slots[demand, part]]
        horizon_ms = first_shortage(row, kind, cache.amounts[demand, part], horizon_ms, spare)
    if demand < len(cache.sizes) - 1:  # The last entry is shared.
        tree.node_horizons[demand, row] = horizon_ms
        tree.known_bits[row] |= 1 << demand
    return horizon_ms


def first_shortage(row: int, kind: int, amount: int, until_ms: int, spare: SpareArrays) -> int:
    """Return the first start at which a row has less than `amount`, or `until_ms` if earlier."""
    for point in range(spare.first[row], spare.first[row] + spare.counts[row]):
        if spare.times[point] >= until_ms:
            break
        if spare.free[kind, point] < amount:
            return int(spare.times[point])
    return until_ms


def scan_for_longest(
    grant: int, least_ms: int, end_ms: int, inputs: KernelInput, supply: FleetArrays
) -> tuple[int, int]:
    """Do what `search_for_longest` does, without an index."""
    best, best_ms = -1, least_ms - 1
    for row in range(supply.nodes):
        if not supply.schedulable[row]:
            continue
        until_ms = min(node_horizon(row, grant, inputs, supply), end_ms)
        if until_ms > best_ms or (
            until_ms == best_ms
            and best >= 0
            and (supply.score[row], supply.serial[row]) < (supply.score[best], supply.serial[best])
        ):
            best, best_ms = row, until_ms
    return best, best_ms


def search_for_longest(
    first: int,
    grant: int,
    least_ms: int,
    end_ms: int,
    inputs: KernelInput,
    supply: FleetArrays,
    tree: NodeTree,
) -> tuple[int, int]:
    """Return the node on which a grant can run longest, up to `end_ms`, and until when.

    Ties go to the best fit. The node is -1 if none lasts until `least_ms`. `first` is the first
    node in the tree's order on which the grant fits now.
    """
    cache = tree.demand_cache
    start, end = inputs.starts[grant], inputs.starts[grant + 1]
    demand = intern_demand(start, end, inputs, supply.on_node, tree.slots, cache)
    if cached_horizon(first, demand, tree, supply.spare) >= end_ms:
        return first, end_ms
    bounded, best, best_ms = bounding_demand(demand, tree), -1, least_ms - 1
    first_leaf = find_leaf(supply.score[first], supply.serial[first], tree)
    # Unless only `end_ms` will do, start with the most promising leaves, to rule out most others.
    is_loose = least_ms < end_ms
    while is_loose:
        leaf = highest_leaf(first_leaf, bounded, tree)
        bound_ms = tree.horizons[leaf, bounded]
        row, until_ms = search_leaf(leaf, demand, bounded, best_ms, end_ms, tree, supply.spare)
        if row >= 0:
            best_ms = until_ms - 1  # An earlier leaf wins a tie.
        is_loose = tree.horizons[leaf, bounded] < bound_ms
    for index in range(first_leaf, tree.leaf_count[0]):
        leaf = tree.order[index]
        if tree.horizons[leaf, bounded] > best_ms:
            row, until_ms = search_leaf(leaf, demand, bounded, best_ms, end_ms, tree, supply.spare)
            if row >= 0:
                best, best_ms = row, until_ms
            if best_ms == end_ms:
                break
    return best, best_ms


def highest_leaf(first_leaf: int, demand: int, tree: NodeTree) -> int:
    """Return the leaf with the highest bound, from position `first_leaf` on."""
    best, best_ms = 0, -1
    for index in range(first_leaf, tree.leaf_count[0]):
        leaf = tree.order[index]
        if tree.horizons[leaf, demand] > best_ms:
            best, best_ms = leaf, tree.horizons[leaf, demand]
    return int(best)


def search_leaf(
    leaf: int,
    demand: int,
    bounded: int,
    best_ms: int,
    end_ms: int,
    tree: NodeTree,
    spare: SpareArrays,
) -> tuple[int, int]:
    """Return a leaf's first node that lasts longest, or -1 if none beats `best_ms`, and its end.

    A complete scan tightens the leaf's bound for the demand `bounded`.
    """
    best, latest_ms, cache = -1, 0, tree.demand_cache
    for position in range(
        tree.sizes[leaf] if demand_fits(leaf, tree.max_free, bounded, cache) else 0
    ):
        row = tree.rows[leaf, position]
        horizon_ms = cached_horizon(row, bounded, tree, spare)
        latest_ms = max(latest_ms, horizon_ms)
        if horizon_ms > best_ms and bounded != demand:
            horizon_ms = cached_horizon(row, demand, tree, spare)
        if horizon_ms >= end_ms:
            return int(row), end_ms
        if horizon_ms > best_ms:
            best, best_ms = row, horizon_ms
    if bounded < len(cache.sizes) - 1:
        tree.horizons[leaf, bounded] = latest_ms
    return best, best_ms


def bounding_demand(demand: int, tree: NodeTree) -> int:
    """Return the cached demand whose leaf bounds a search for `demand` should use.

    The last cache entry is shared, so it has no bounds. Those of any smaller demand also hold for
    it, and the largest such demand has the tightest.
    """
    cache, best = tree.demand_cache, demand
    if demand == len(cache.sizes) - 1:
        for other in range(demand):
            if covers(demand, other, tree) and (best == demand or covers(other, best, tree)):
                best = other
    return best


def covers(larger: int, smaller: int, tree: NodeTree) -> bool:
    """Return whether one cached demand needs at least as much of every kind as another."""
    cache = tree.demand_cache
    for part in range(cache.sizes[smaller]):
        amount = 0
        for other in range(cache.sizes[larger]):
            if cache.slots[larger, other] == cache.slots[smaller, part]:
                amount = cache.amounts[larger, other]
        if amount < cache.amounts[smaller, part]:
            return False
    return True


def raise_horizons(stale_count: int, tree: NodeTree, spare: SpareArrays) -> None:
    """Extend the leaves' bounds to the nodes that `reindex_stale` has just repositioned."""
    for index in range(stale_count):
        row = tree.stale[index]
        leaf, tree.known_bits[row] = tree.leaf_by_row[row], 0
        for demand in range(tree.demand_cache.entry_count[0] if leaf >= 0 else 0):
            if tree.horizons[leaf, demand] < FOREVER_MS:
                horizon_ms = cached_horizon(row, demand, tree, spare)
                tree.horizons[leaf, demand] = max(tree.horizons[leaf, demand], horizon_ms)


def charge_spare(row: int, sign: int, table: AllocationArrays, spare: SpareArrays) -> None:
    """Update the spare capacity at the starts before an allocation's end, for a grant or release."""
    for part in range(table.kind_count[row]):
        supplier = table.suppliers[row, part]
        for point in range(spare.first[supplier], spare.first[supplier] + spare.counts[supplier]):
            if 0 < table.ends_ms[row] <= spare.times[point]:
                break
            spare.free[table.kinds[row, part], point] -= sign * table.amounts[row, part]


COMPILED: Final = (
    node_horizon, cached_horizon, first_shortage, scan_for_longest, search_for_longest,
    highest_leaf, search_leaf, bounding_demand, covers, raise_horizons, charge_spare,
)  # fmt: skip
"""Functions compiled into the kernel."""
