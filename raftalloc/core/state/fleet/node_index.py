"""An index of nodes in `best_fit` order, for placing large batches on the fast path.

A node's key is (score, serial): its weighted free capacity, then its order of registration. The
best fit is therefore the first node in key order that fits, the same that `node_search` would pick.

`NodeTree` is a two-level B-tree (Bayer and McCreight, 1972) over those keys. Each leaf has
an upper bound on its nodes' free capacity, so a search skips leaves that cannot fit the demand or
have already failed to. Changed nodes are repositioned once, before the next search. `NodeIndex`
keeps the tree between batches, because sorting a large fleet costs more than placing a batch.

The tree holds every node. Whether a node is open to a request is checked during the search, so a
cordon or a new planned start needs no rebuild.

`DemandCache` avoids most searches: agents repeat their demands, and `best_fit` picks the same node
until it is full. For each of the first few distinct demands, it stores the best node and a *resume
key*. The invariant is that no other node below the resume key fits, so a search can start there.
All later demands share the last entry, which is reset on each use. A parameter `demand` of type
`int` is the number of a cache entry.

The functions that the kernel calls must compile with Numba.
"""

from typing import Any, Final, NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.quantities import KINDS_PER_REQUEST_MAX
from raftalloc.core.state.fleet.matrix import Matrix
from raftalloc.core.state.fleet.node_search import NodeArrays, NodeDemand, has_devices
from raftalloc.core.state.reservations.bookings import FOREVER_MS

LEAF_SIZE_MIN: Final = 32
"""Smallest leaf capacity, in nodes. Leaves start three-quarters full."""
LEAVES_TARGET: Final = 1024
"""Leaf capacity doubles until this many leaves can hold the fleet. This balances scanning all
leaves against shifting nodes within one.
"""
_RETAINED_KINDS_MAX: Final = 16
"""Limit on kinds carried over from earlier batches. Each adds to the cost of a node update."""
_REBUILD_RATIO: Final = 4
"""Rebuild the tree if more than one in this many nodes has changed."""


_EMPTY: Final = np.zeros(0, np.int64)

_DEMANDS_MAX: Final = 32
"""Demand cache size. Each entry adds to the cost of a node update."""
_BOOKED_RUNS_PER_EVICTION: Final = 16
"""Kernel runs for which a full demand cache is kept while there are reservations. Clearing it then
costs more, since it also discards `NodeTree.horizons`.
"""
_HASH_BUCKETS: Final = 64
_UNKNOWN: Final = -1
_INT64_MIN: Final = -(1 << 63)


class NodeTree(NamedTuple):
    """The B-tree's arrays. Shapes are (leaves,) unless given.

    Attributes:
        order: Leaf numbers in key order. The first `leaf_count[0]` are valid.
        rows: (leaves, capacity) fleet rows in key order. The first `sizes[leaf]` are valid.
        keys: (leaves, capacity) scores of `rows`.
        scores: With `serials`, the key that separates a leaf from earlier leaves. Unused for the
            first leaf.
        max_free: (leaves, kinds) upper bound on any node's free capacity.
        is_loose: Whether `max_free` may be an overestimate.
        no_fit_bits: One bit per cached demand that fits no node in the leaf.
        horizons: (leaves, demands) upper bound on the horizons (see `node_search`) of the leaf's
            nodes for each cached demand. `fastpath.kernel_reservations` maintains it.
        node_horizons: (demands, rows) the exact values for single nodes. It has no rows in a tree
            built without reservations.
        known_bits: (rows,) one bit per cached demand whose entry in `node_horizons` is valid.
        node_free: (rows, kinds) free capacity when each node was last positioned.
        leaf_by_row: (rows,) leaf of each node, or -1.
        kinds: The indexed matrix columns.
        slots: Position in `kinds` of each matrix column, or -1.
        stale: (rows,) nodes awaiting `reindex_stale`. The first `stale_count[0]` are valid.
        is_stale: (rows,) membership flags for `stale`.
        scratch_rows: With `scratch_keys`, a buffer for splitting and rebalancing.
    """

    order: Column
    leaf_count: Column
    rows: Column
    keys: Column
    sizes: Column
    scores: Column
    serials: Column
    max_free: Column
    is_loose: Column
    no_fit_bits: Column
    horizons: Column
    node_horizons: Column
    known_bits: Column
    node_free: Column
    leaf_by_row: Column
    kinds: Column
    slots: Column
    stale: Column
    stale_count: Column
    is_stale: Column
    scratch_rows: Column
    scratch_keys: Column
    demand_cache: DemandCache


def build_node_tree(
    rows: Column,
    score: Column,
    serial: Column,
    part_kinds: Column,
    free: Column,
    *,
    is_booked: bool = False,
) -> NodeTree:
    """Allocate a tree for the given fleet rows and kind columns. The kernel fills the leaves."""
    slots = np.full(free.shape[1], -1)
    slots[part_kinds] = 0
    kinds = np.flatnonzero(slots == 0)
    slots[kinds] = np.arange(len(kinds))
    order = rows[np.lexsort((serial[rows], score[rows]))]
    size = LEAF_SIZE_MIN
    while size * LEAVES_TARGET < len(rows):
        size *= 2
    fill = initial_leaf_fill(size)
    filled_leaves = (len(rows) + fill - 1) // fill
    leaf_count = 2 * filled_leaves  # Half are spares for splits.
    horizon_rows = len(score) if is_booked else 0
    sizes, scores, serials, is_loose, no_fit_bits = np.zeros((5, leaf_count), np.int64)
    return NodeTree(
        order=np.zeros(leaf_count, np.int64),
        leaf_count=np.zeros(1, np.int64),
        rows=np.zeros((leaf_count, size), np.int64),
        keys=np.zeros((leaf_count, size), np.int64),
        sizes=sizes,
        scores=scores,
        serials=serials,
        max_free=np.zeros((leaf_count, len(kinds)), np.int64),
        is_loose=is_loose,
        no_fit_bits=no_fit_bits,
        horizons=np.zeros((leaf_count, _DEMANDS_MAX), np.int64),
        node_horizons=np.zeros((_DEMANDS_MAX, horizon_rows), np.int64),
        known_bits=np.zeros(horizon_rows, np.int64),
        node_free=np.ascontiguousarray(free[: len(free) if leaf_count else 0, kinds]),
        leaf_by_row=np.full(len(score), -1, np.int64),
        kinds=kinds,
        slots=slots,
        stale=np.zeros(len(score), np.int64),
        stale_count=np.zeros(1, np.int64),
        is_stale=np.zeros(len(score), np.int64),
        scratch_rows=order,
        scratch_keys=score[order],
        demand_cache=new_demand_cache(),
    )


def initial_leaf_fill(size: int) -> int:
    """Return the initial number of nodes in a leaf of this capacity."""
    return size * 3 // 4


class NodeIndex:
    """A `NodeTree` cached between batches. Discarding it never changes a decision."""

    def __init__(self) -> None:
        self._tree: NodeTree | None = None
        self._members = (0, 0)
        self._score: Any = None
        self._schedulable = np.zeros(0, np.bool_)
        self._matrix_version = 0
        self._spare_version = 0
        self._filter_epoch = 0
        self._runs_with_full_cache = 0
        self.full_scans = 0
        """Number of requests placed by a full scan since the last rebuild."""

    def resume(
        self,
        members: tuple[int, int],
        schedulable: Mask,
        filter_epoch: int,
        matrix: Matrix,
        part_kinds: Column,
        spare_version: int,
    ) -> NodeTree | None:
        """Return the cached tree with changed nodes marked stale, or None if it needs a rebuild.

        The kernel must run next.

        Args:
            members: A value that changes whenever a node is added or removed.
            schedulable: The rows that the batch may use.
            filter_epoch: `NodeFilters.epoch`.
            matrix: The fleet's capacity.
            part_kinds: The kind columns that the batch requests.
            spare_version: `SpareCapacity.version`, or 0 if there are no reservations to respect.
        """
        tree = self._tree
        if tree is None or members != self._members or matrix.score is not self._score:
            return None
        if len(part_kinds) and tree.slots[part_kinds].min() < 0:
            return None  # A requested kind is not indexed.
        if spare_version and not len(tree.known_bits):
            return None  # The tree was built without arrays for horizons.
        is_stale = schedulable != self._schedulable
        if matrix.version != self._matrix_version:
            is_stale |= matrix.row_versions > self._matrix_version
        (stale,) = is_stale.nonzero()
        if len(stale) * _REBUILD_RATIO > len(tree.scratch_rows):
            return None
        tree.stale[: len(stale)] = stale
        tree.stale_count[0] = len(stale)
        tree.is_stale[stale] = 1
        self._expire_cached_demands(tree, filter_epoch, spare_version)
        self._schedulable = schedulable
        self._filter_epoch = filter_epoch
        return tree

    def _expire_cached_demands(self, tree: NodeTree, filter_epoch: int, spare_version: int) -> None:
        """Clear the demand cache if it is full or its filters changed, and drop outdated horizons."""
        cache = tree.demand_cache
        if cache.entry_count.item(0) == len(cache.sizes):
            self._runs_with_full_cache += 1
        runs_max = _BOOKED_RUNS_PER_EVICTION if spare_version else 1
        evicts = filter_epoch != self._filter_epoch or self._runs_with_full_cache >= runs_max
        if evicts:
            cache.entry_count[:] = 0
            cache.buckets[:] = 0
            tree.no_fit_bits[:] = 0
            self._runs_with_full_cache = 0
        if spare_version and (evicts or spare_version != self._spare_version):
            tree.horizons[:] = FOREVER_MS
            tree.known_bits[:] = 0

    def rebuild(
        self,
        members: tuple[int, int],
        schedulable: Mask,
        filter_epoch: int,
        rows: Column,
        serial: Column,
        matrix: Matrix,
        part_kinds: Column,
        spare_version: int,
    ) -> NodeTree:
        """Build a new tree in O(n log n), keeping previously indexed kinds if there are few."""
        if self._tree is not None:
            kinds = np.union1d(self._tree.kinds, part_kinds)
            part_kinds = kinds if len(kinds) <= _RETAINED_KINDS_MAX else part_kinds
        self._tree = build_node_tree(
            rows, matrix.score, serial, part_kinds, matrix.free, is_booked=spare_version > 0
        )
        self._members = members
        self._score = matrix.score
        self.full_scans = 0
        self._schedulable = schedulable
        self._filter_epoch = filter_epoch
        return self._tree

    def finish_batch(self, matrix: Matrix, spare_version: int) -> None:
        """Record that the tree reflects every change made by the finished batch."""
        self._matrix_version = matrix.version
        self._spare_version = spare_version


# Searching and updating the tree


def first_fit(demand: int, nodes: NodeArrays, tree: NodeTree) -> int:
    """Return the first node in key order that suits a cached demand, or -1."""
    cache = tree.demand_cache
    serial = nodes.serial
    if cache.best[demand] >= 0:
        return int(cache.best[demand])
    min_score = cache.next_scores[demand]
    # The last cache entry is shared between demands, so it has no bit.
    bit = 1 << demand if demand < len(cache.sizes) - 1 else 0
    for index in range(find_leaf(min_score, cache.next_serials[demand], tree), tree.leaf_count[0]):
        leaf = tree.order[index]
        if tree.no_fit_bits[leaf] & bit:
            continue
        if demand_fits(leaf, tree.max_free, demand, cache):
            for position in range(tree.sizes[leaf]):
                row = tree.rows[leaf, position]
                score = tree.keys[leaf, position]
                if score >= min_score and node_suits(row, tree.node_free, demand, nodes, cache):
                    set_best_node(row, score, serial[row], demand, cache)
                    cache.next_scores[demand] = score
                    cache.next_serials[demand] = serial[row]
                    return int(row)
            if tree.is_loose[leaf]:
                tighten_bound(leaf, tree)
        tree.no_fit_bits[leaf] |= bit
    return -1


def tighten_bound(leaf: int, tree: NodeTree) -> None:
    """Recompute a leaf's `max_free`. Removals defer this until a loose bound wastes a scan."""
    for slot in range(len(tree.kinds)):
        max_free = -1
        for position in range(tree.sizes[leaf]):
            max_free = max(max_free, tree.node_free[tree.rows[leaf, position], slot])
        tree.max_free[leaf, slot] = max_free
    tree.is_loose[leaf] = 0


def mark_stale(row: int, tree: NodeTree) -> None:
    """Queue a node for repositioning after its free capacity changed."""
    if len(tree.sizes) > 0 and not tree.is_stale[row]:
        tree.is_stale[row] = 1
        tree.stale[tree.stale_count[0]] = row
        tree.stale_count[0] += 1


def reindex_stale(nodes: NodeArrays, tree: NodeTree) -> None:
    """Reposition all stale nodes."""
    for index in range(tree.stale_count[0]):
        row = tree.stale[index]
        tree.is_stale[row] = 0
        if tree.leaf_by_row[row] >= 0:
            reposition_node(row, nodes, tree)
    tree.stale_count[0] = 0


def reposition_node(row: int, nodes: NodeArrays, tree: NodeTree) -> None:
    """Move a node to the position for its new score, splitting the leaf if it fills."""
    score = nodes.score[row]
    serial = nodes.serial
    remove_from_leaf(row, tree.leaf_by_row[row], tree)
    index = find_leaf(score, serial[row], tree)
    leaf = tree.order[index]
    insert_into_leaf(row, score, leaf, serial, tree)
    for slot in range(len(tree.kinds)):
        tree.node_free[row, slot] = nodes.free[row, tree.kinds[slot]]
        tree.max_free[leaf, slot] = max(tree.max_free[leaf, slot], tree.node_free[row, slot])
    no_fit_bits = tree.no_fit_bits[leaf]
    tree.no_fit_bits[leaf] = update_demand_cache(
        row, score, serial[row], tree.node_free, no_fit_bits, nodes, tree.demand_cache
    )
    if tree.sizes[leaf] < tree.rows.shape[1]:
        return
    if tree.leaf_count[0] < len(tree.order):
        split_leaf(index, serial, tree)
    else:  # No spare leaves remain, so many leaves must be sparse.
        rebalance_leaves(serial, tree)


def remove_from_leaf(row: int, leaf: int, tree: NodeTree) -> None:
    """Remove a node from a leaf, preserving the order."""
    position = 0
    while tree.rows[leaf, position] != row:
        position += 1
    tree.sizes[leaf] -= 1
    tree.is_loose[leaf] = 1
    for later in range(position, tree.sizes[leaf]):
        tree.rows[leaf, later] = tree.rows[leaf, later + 1]
        tree.keys[leaf, later] = tree.keys[leaf, later + 1]


def find_leaf(score: int, serial: int, tree: NodeTree) -> int:
    """Return the position in `order` of the leaf whose range contains (score, serial)."""
    low = 0
    high = tree.leaf_count[0] - 1
    while low < high:
        middle = (low + high + 1) // 2
        leaf = tree.order[middle]
        if tree.scores[leaf] < score or (
            tree.scores[leaf] == score and tree.serials[leaf] <= serial
        ):
            low = middle
        else:
            high = middle - 1
    return low


def insert_into_leaf(row: int, score: int, leaf: int, serial: Column, tree: NodeTree) -> None:
    """Insert a node into a leaf, preserving the order."""
    position = tree.sizes[leaf]
    while position > 0:
        other = tree.keys[leaf, position - 1]
        if other < score or (
            other == score and serial[tree.rows[leaf, position - 1]] < serial[row]
        ):
            break
        tree.rows[leaf, position] = tree.rows[leaf, position - 1]
        tree.keys[leaf, position] = other
        position -= 1
    tree.rows[leaf, position] = row
    tree.keys[leaf, position] = score
    tree.sizes[leaf] += 1
    tree.leaf_by_row[row] = leaf


def split_leaf(index: int, serial: Column, tree: NodeTree) -> None:
    """Move the upper half of the full leaf `order[index]` to a new leaf."""
    full = tree.order[index]
    new = tree.leaf_count[0]
    half = tree.rows.shape[1] // 2
    for later in range(new, index + 1, -1):
        tree.order[later] = tree.order[later - 1]
    tree.order[index + 1] = new
    tree.leaf_count[0] += 1
    for position in range(half):
        tree.scratch_rows[position] = tree.rows[full, half + position]
        tree.scratch_keys[position] = tree.keys[full, half + position]
    fill_leaf(new, 0, half, serial, tree)
    tree.sizes[full] = half
    tree.is_loose[full] = 1


def rebalance_leaves(serial: Column, tree: NodeTree) -> None:
    """Redistribute the nodes evenly. A new tree's nodes are already in `scratch_rows`."""
    count = 0
    filled = initial_leaf_fill(tree.rows.shape[1])
    for index in range(tree.leaf_count[0]):
        leaf = tree.order[index]
        for position in range(tree.sizes[leaf]):
            tree.scratch_rows[count] = tree.rows[leaf, position]
            tree.scratch_keys[count] = tree.keys[leaf, position]
            count += 1
    tree.leaf_count[0] = len(tree.order) // 2
    for leaf in range(tree.leaf_count[0]):
        tree.order[leaf] = leaf
        first = leaf * filled
        fill_leaf(leaf, first, min(filled, len(tree.scratch_rows) - first), serial, tree)


def fill_leaf(leaf: int, first: int, count: int, serial: Column, tree: NodeTree) -> None:
    """Fill a leaf with `count` (at least one) nodes from `scratch_rows`."""
    for position in range(count):
        row = tree.scratch_rows[first + position]
        tree.rows[leaf, position] = row
        tree.keys[leaf, position] = tree.scratch_keys[first + position]
        tree.leaf_by_row[row] = leaf
    tree.sizes[leaf] = count
    tree.no_fit_bits[leaf] = 0
    for demand in range(_DEMANDS_MAX):
        tree.horizons[leaf, demand] = FOREVER_MS
    tree.scores[leaf] = tree.keys[leaf, 0]
    tree.serials[leaf] = serial[tree.rows[leaf, 0]]
    tighten_bound(leaf, tree)


# The demand cache


class DemandCache(NamedTuple):
    """The best node for recent demands. Shapes are (demands,) unless given.

    Attributes:
        entry_count: (1,) number of entries in use.
        buckets: Linear-probing hash table of entry number + 1; 0 is empty.
        sizes: Number of node-scoped parts.
        slots: (demands, parts) positions in `NodeTree.kinds`.
        amounts: (demands, parts) requested amounts.
        filters: With `tiers`, the row of `NodeFilters` and the tier in it that a node must have.
        gpus: The GPU amount, which is also one of the parts.
        best: First node in key order that fits, or `_UNKNOWN`.
        scores: With `serials`, the key of `best`.
        next_scores: With `next_serials`, the resume key, below which no node but `best` fits.
    """

    entry_count: Column
    buckets: Column
    sizes: Column
    slots: Column
    amounts: Column
    filters: Column
    tiers: Column
    gpus: Column
    best: Column
    scores: Column
    serials: Column
    next_scores: Column
    next_serials: Column


def new_demand_cache() -> DemandCache:
    def per_demand() -> Column:
        return np.zeros(_DEMANDS_MAX, np.int64)

    return DemandCache(
        entry_count=np.zeros(1, np.int64),
        buckets=np.zeros(_HASH_BUCKETS, np.int64),
        sizes=per_demand(),
        slots=np.zeros((_DEMANDS_MAX, KINDS_PER_REQUEST_MAX), np.int64),
        amounts=np.zeros((_DEMANDS_MAX, KINDS_PER_REQUEST_MAX), np.int64),
        filters=per_demand(),
        tiers=per_demand(),
        gpus=per_demand(),
        best=per_demand(),
        scores=per_demand(),
        serials=per_demand(),
        next_scores=per_demand(),
        next_serials=per_demand(),
    )


def intern_demand(
    demand: NodeDemand, tier: int, on_node: Mask, slots: Column, cache: DemandCache
) -> int:
    """Find or create the cache entry for a demand within one tier. `slots` is `NodeTree.slots`."""
    digest = demand.filter * 31 + tier
    for part in range(len(demand.kinds)):
        digest = (digest * 31 + demand.kinds[part] + demand.amounts[part]) & 0xFFFF_FFFF
    bucket = (digest ^ digest >> 7 ^ digest >> 13) & (_HASH_BUCKETS - 1)
    while cache.buckets[bucket] > 0:
        if matches_demand(demand, tier, on_node, slots, cache.buckets[bucket] - 1, cache):
            return int(cache.buckets[bucket] - 1)
        bucket = (bucket + 1) & (_HASH_BUCKETS - 1)
    entry = min(cache.entry_count[0], len(cache.sizes) - 1)
    if entry < len(cache.sizes) - 1:  # The shared last entry is never looked up.
        cache.buckets[bucket] = entry + 1
    size = 0
    for part in range(len(demand.kinds)):
        if on_node[demand.kinds[part]]:
            cache.slots[entry, size] = slots[demand.kinds[part]]
            cache.amounts[entry, size] = demand.amounts[part]
            size += 1
    cache.entry_count[0] = entry + 1
    cache.sizes[entry] = size
    cache.filters[entry] = demand.filter
    cache.tiers[entry] = tier
    cache.gpus[entry] = demand.gpu
    cache.best[entry] = _UNKNOWN
    cache.next_scores[entry] = cache.next_serials[entry] = _INT64_MIN
    return int(entry)


def matches_demand(
    demand: NodeDemand, tier: int, on_node: Mask, slots: Column, entry: int, cache: DemandCache
) -> bool:
    """Return whether a demand's filter, tier and node-scoped parts equal a cache entry's."""
    if cache.filters[entry] != demand.filter or cache.tiers[entry] != tier:
        return False
    size = 0
    for part in range(len(demand.kinds)):
        kind = demand.kinds[part]
        if on_node[kind]:
            if size == cache.sizes[entry] or cache.amounts[entry, size] != demand.amounts[part]:
                return False
            if cache.slots[entry, size] != slots[kind]:
                return False
            size += 1
    return bool(size == cache.sizes[entry])


def demand_fits(row: int, free: Column, demand: int, cache: DemandCache) -> bool:
    """Return whether a cached demand fits `free[row]`, which is indexed by slot."""
    for part in range(cache.sizes[demand]):
        if free[row, cache.slots[demand, part]] < cache.amounts[demand, part]:
            return False
    return True


def node_suits(row: int, free: Column, demand: int, nodes: NodeArrays, cache: DemandCache) -> bool:
    """Return whether a node passes a cached demand's filter and has the capacity and GPUs."""
    number = cache.filters[demand]
    gpu = cache.gpus[demand]
    return bool(
        demand_fits(row, free, demand, cache)
        and nodes.tiers[number, row] == cache.tiers[demand]
        and nodes.schedulable[row]
        and (gpu == 0 or has_devices(nodes.device_free[row], nodes.excluded[number, row], gpu))
    )


def update_demand_cache(
    row: int,
    score: int,
    serial: int,
    free: Column,
    no_fit_bits: int,
    nodes: NodeArrays,
    cache: DemandCache,
) -> int:
    """Update the cached demands after a node's key or free capacity changed.

    Return the destination leaf's `no_fit_bits`, cleared for the demands that fit this node.
    """
    for demand in range(cache.entry_count[0]):
        if cache.best[demand] == row:
            cache.best[demand] = _UNKNOWN
        resume_score = cache.next_scores[demand]
        is_past_resume_key = score > resume_score or (
            score == resume_score and serial >= cache.next_serials[demand]
        )
        is_leaf_skipped = no_fit_bits >> demand & 1
        if is_past_resume_key and not is_leaf_skipped:
            continue  # A search will reach this node anyway.
        if not node_suits(row, free, demand, nodes, cache):
            continue
        no_fit_bits &= ~(1 << demand)
        if is_past_resume_key:
            continue
        # The node fits below the resume key, so it must become the best node or the new resume key.
        best_score = cache.scores[demand]
        if cache.best[demand] == _UNKNOWN:
            set_best_node(row, score, serial, demand, cache)
        elif score < best_score or (score == best_score and serial < cache.serials[demand]):
            cache.next_scores[demand] = best_score
            cache.next_serials[demand] = cache.serials[demand]
            set_best_node(row, score, serial, demand, cache)
        else:
            cache.next_scores[demand] = score
            cache.next_serials[demand] = serial
    return no_fit_bits


def set_best_node(row: int, score: int, serial: int, demand: int, cache: DemandCache) -> None:
    """Record a node as the best fit for a cached demand."""
    cache.best[demand] = row
    cache.scores[demand] = score
    cache.serials[demand] = serial


COMPILED: Final = (
    initial_leaf_fill, first_fit, tighten_bound, mark_stale, reindex_stale, reposition_node,
    remove_from_leaf, find_leaf, insert_into_leaf, split_leaf, rebalance_leaves, fill_leaf,
    intern_demand, matches_demand, demand_fits, node_suits, update_demand_cache, set_best_node,
)  # fmt: skip
"""Functions compiled into the fast-path kernel."""

EMPTY_NODE_TREE: Final = build_node_tree(
    _EMPTY, _EMPTY, _EMPTY, _EMPTY, np.zeros((2, 2), np.int64, order="F")
)
"""Placeholder for batches too small to benefit from the index."""
