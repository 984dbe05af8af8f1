"""An index of nodes in `best_fit` order, for placing large batches on the fast path.

`NodeTree` is a two-level B-tree (Bayer and McCreight, 1972) keyed by (score, serial). Each leaf has
an upper bound on its nodes' free capacity, so a search skips leaves that cannot fit the demand or
have already failed to. Changed nodes are repositioned once, before the next search. `NodeIndex`
keeps the tree between batches, because sorting a large fleet costs more than placing a batch.

`DemandCache` avoids most searches: agents repeat their demands, and `best_fit` picks the same node
until it is full. For each of the first few distinct demands, it stores the best node or a key at
which to resume searching. All later demands share the last entry, which is reset on each use.

The functions that the kernel calls must compile with Numba.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.quantities import KINDS_PER_REQUEST_MAX
from raftalloc.core.state.matrix import Matrix

LEAF: Final = 32
"""Smallest leaf capacity, in nodes. Leaves start three-quarters full."""
LEAVES: Final = 1024
"""Leaf capacity doubles until this many leaves can hold the fleet. This balances scanning all
leaves against shifting nodes within one.
"""
_KINDS_KEPT: Final = 16
"""Limit on kinds carried over from earlier batches. Each adds to the cost of a node update."""
_ANEW: Final = 4
"""Rebuild the tree if more than one in this many nodes has changed."""


_NONE: Final = np.zeros(0, np.int64)

_DEMANDS: Final = 32
"""Demand cache size. Each entry adds to the cost of a node update."""
_HOMES: Final = 64
_UNKNOWN: Final = -1
_LEAST: Final = -(1 << 63)


class Ranked(NamedTuple):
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
        node_free: (rows, kinds) free capacity when each node was last positioned.
        leaf_by_row: (rows,) leaf of each node, or -1.
        kinds: The indexed matrix columns.
        slots: Position in `kinds` of each matrix column, or -1.
        stale: (rows,) nodes awaiting `reindex_stale`. The first `stale_count[0]` are valid.
        is_stale: (rows,) membership flags for `stale`.
        scratch_rows: With `scratch_keys`, a buffer for splitting and rebalancing.
    """

    order: Column
    in_use: Column
    rows: Column
    keys: Column
    sizes: Column
    scores: Column
    serials: Column
    most: Column
    is_loose: Column
    barren: Column
    had: Column
    leaf_of: Column
    kinds: Column
    slots: Column
    stale: Column
    waiting: Column
    is_stale: Column
    spread: Column
    spread_keys: Column
    tried: Tried


def ranked(
    rows: Column, score: Column, serial: Column, parts_kinds: Column, free: Column
) -> Ranked:
    """Allocate a tree for the given fleet rows and kind columns. The kernel fills the leaves."""
    slots = np.full(free.shape[1], -1)
    slots[parts_kinds] = 0
    kinds = np.flatnonzero(slots == 0)
    slots[kinds] = np.arange(len(kinds))
    order = rows[np.lexsort((serial[rows], score[rows]))]
    size = LEAF
    while size * LEAVES < len(rows):
        size *= 2
    leaves = 2 * -(-len(rows) // filling(size))  # Half are spares for splits.
    sizes, scores, serials, is_loose, barren = np.zeros((5, leaves), np.int64)
    return Ranked(
        order=np.zeros(leaves, np.int64),
        in_use=np.zeros(1, np.int64),
        rows=np.zeros((leaves, size), np.int64),
        keys=np.zeros((leaves, size), np.int64),
        sizes=sizes,
        scores=scores,
        serials=serials,
        most=np.zeros((leaves, len(kinds)), np.int64),
        is_loose=is_loose,
        barren=barren,
        had=np.ascontiguousarray(free[: len(free) if leaves else 0, kinds]),
        leaf_of=np.full(len(score), -1, np.int64),
        kinds=kinds,
        slots=slots,
        stale=np.zeros(len(score), np.int64),
        waiting=np.zeros(1, np.int64),
        is_stale=np.zeros(len(score), np.int64),
        spread=order,
        spread_keys=score[order],
        tried=nothing_tried(),
    )


def filling(size: int) -> int:
    """Return the initial number of nodes in a leaf of this capacity."""
    return size * 3 // 4


class Ranking:
    """A `NodeTree` cached between batches. Discarding it never changes a decision."""

    __slots__ = ("_changes", "_leaves", "_score", "_standing", "unranked")

    def __init__(self) -> None:
        self._leaves: Ranked | None = None
        self._standing: Any = None
        self._score: Any = None
        self._changes = 0
        self.unranked = 0
        """Number of requests placed by a full scan since the last rebuild."""

    def resume(self, standing: Any, matrix: Matrix, parts_kinds: Column) -> Ranked | None:
        """Return the cached tree with changed nodes marked stale, or None if it needs a rebuild.

        The `eligible` node mask is compared by identity, so it must be a new array whenever
        eligibility changes.
        """
        kept = self._leaves
        if kept is None or standing is not self._standing or matrix.score is not self._score:
            return None
        if len(parts_kinds) and kept.slots[parts_kinds].min() < 0:
            return None
        if matrix.changes != self._changes:
            stale = np.flatnonzero(matrix.changed > self._changes)
            if len(stale) * _ANEW > len(kept.spread):
                return None
            kept.stale[: len(stale)], kept.waiting[0], kept.is_stale[stale] = stale, len(stale), 1
        if kept.tried.known.item(0) == len(kept.tried.sizes):  # Evict a full demand cache.
            kept.tried.known[:] = kept.tried.homes[:] = kept.barren[:] = 0
        return kept

    def sort(self, standing: Any, serial: Column, matrix: Matrix, parts_kinds: Column) -> Ranked:
        """Build a new tree in O(n log n), keeping previously indexed kinds if there are few."""
        if self._leaves is not None:
            kinds = np.union1d(self._leaves.kinds, parts_kinds)
            parts_kinds = kinds if len(kinds) <= _KINDS_KEPT else parts_kinds
        self._leaves = ranked(
            np.flatnonzero(standing), matrix.score, serial, parts_kinds, matrix.free
        )
        self._standing, self._score, self.unranked = standing, matrix.score, 0
        return self._leaves

    def end(self, matrix: Matrix) -> None:
        """Record that the tree reflects every change made by the finished batch."""
        self._changes = matrix.changes


def first_fit(begins: int, ends: int, asked: Any, supply: Any, leaves: Ranked) -> int:
    """Return the first node in key order that fits request parts [start, end), or -1."""
    tried = leaves.tried
    demand = demand_of(begins, ends, asked, supply.on_node, leaves.slots, tried)
    if tried.best[demand] >= 0:
        return int(tried.best[demand])
    least = tried.next_scores[demand]
    # The last cache entry is shared between demands, so it has no bit.
    bit = 1 << demand if demand < len(tried.sizes) - 1 else 0
    for at in range(leaf_at(least, tried.next_serials[demand], leaves), leaves.in_use[0]):
        leaf = leaves.order[at]
        if leaves.barren[leaf] & bit:
            continue
        if has_room(leaf, leaves.most, demand, tried):
            for place in range(leaves.sizes[leaf]):
                row = leaves.rows[leaf, place]
                if leaves.keys[leaf, place] >= least and has_room(row, leaves.had, demand, tried):
                    score, serial = leaves.keys[leaf, place], supply.serial[row]
                    take_next(row, score, serial, demand, tried)
                    tried.next_scores[demand], tried.next_serials[demand] = score, serial
                    return int(row)
            if leaves.is_loose[leaf]:
                measure(leaf, leaves)
        leaves.barren[leaf] |= bit
    return -1


def measure(leaf: int, leaves: Ranked) -> None:
    """Recompute a leaf's `max_free`. Removals defer this until a loose bound wastes a scan."""
    for slot in range(len(leaves.kinds)):
        most = -1
        for place in range(leaves.sizes[leaf]):
            most = max(most, leaves.had[leaves.rows[leaf, place], slot])
        leaves.most[leaf, slot] = most
    leaves.is_loose[leaf] = 0


def changed(row: int, leaves: Ranked) -> None:
    """Queue a node for repositioning after its free capacity changed."""
    if len(leaves.sizes) > 0 and not leaves.is_stale[row]:
        leaves.is_stale[row] = 1
        leaves.stale[leaves.waiting[0]] = row
        leaves.waiting[0] += 1


def put_right(score: Column, serial: Column, free: Column, leaves: Ranked) -> None:
    """Reposition all stale nodes."""
    for at in range(leaves.waiting[0]):
        row = leaves.stale[at]
        leaves.is_stale[row] = 0
        if leaves.leaf_of[row] >= 0:
            move(row, score[row], serial, free, leaves)
    leaves.waiting[0] = 0


def move(row: int, score: int, serial: Column, free: Column, leaves: Ranked) -> None:
    """Move a node to the position for its new score, splitting the leaf if it fills."""
    take_out(row, leaves.leaf_of[row], leaves)
    at = leaf_at(score, serial[row], leaves)
    leaf = leaves.order[at]
    put_in(row, score, leaf, serial, leaves)
    for slot in range(len(leaves.kinds)):
        leaves.had[row, slot] = free[row, leaves.kinds[slot]]
        leaves.most[leaf, slot] = max(leaves.most[leaf, slot], leaves.had[row, slot])
    barren = leaves.barren[leaf]
    leaves.barren[leaf] = came(row, score, serial[row], leaves.had, barren, leaves.tried)
    if leaves.sizes[leaf] < leaves.rows.shape[1]:
        return
    if leaves.in_use[0] < len(leaves.order):
        split(at, serial, leaves)
    else:  # No spare leaves remain, so many leaves must be sparse.
        spread_anew(serial, leaves)


def take_out(row: int, leaf: int, leaves: Ranked) -> None:
    """Remove a node from a leaf, preserving the order."""
    place = 0
    while leaves.rows[leaf, place] != row:
        place += 1
    leaves.sizes[leaf] -= 1
    leaves.is_loose[leaf] = 1
    for later in range(place, leaves.sizes[leaf]):
        leaves.rows[leaf, later] = leaves.rows[leaf, later + 1]
        leaves.keys[leaf, later] = leaves.keys[leaf, later + 1]


def leaf_at(score: int, serial: int, leaves: Ranked) -> int:
    """Return the position in `order` of the leaf whose range contains (score, serial)."""
    low, high = 0, leaves.in_use[0] - 1
    while low < high:
        middle = (low + high + 1) // 2
        leaf = leaves.order[middle]
        if leaves.scores[leaf] < score or (
            leaves.scores[leaf] == score and leaves.serials[leaf] <= serial
        ):
            low = middle
        else:
            high = middle - 1
    return low


def put_in(row: int, score: int, leaf: int, serial: Column, leaves: Ranked) -> None:
    """Insert a node into a leaf, preserving the order."""
    place = leaves.sizes[leaf]
    while place > 0:
        other = leaves.keys[leaf, place - 1]
        if other < score or (other == score and serial[leaves.rows[leaf, place - 1]] < serial[row]):
            break
        leaves.rows[leaf, place] = leaves.rows[leaf, place - 1]
        leaves.keys[leaf, place] = other
        place -= 1
    leaves.rows[leaf, place], leaves.keys[leaf, place] = row, score
    leaves.sizes[leaf] += 1
    leaves.leaf_of[row] = leaf


def split(at: int, serial: Column, leaves: Ranked) -> None:
    """Move the upper half of the full leaf `order[index]` to a new leaf."""
    full, new, half = leaves.order[at], leaves.in_use[0], leaves.rows.shape[1] // 2
    for later in range(new, at + 1, -1):
        leaves.order[later] = leaves.order[later - 1]
    leaves.order[at + 1] = new
    leaves.in_use[0] += 1
    for place in range(half):
        leaves.spread[place] = leaves.rows[full, half + place]
        leaves.spread_keys[place] = leaves.keys[full, half + place]
    fill(new, 0, half, serial, leaves)
    leaves.sizes[full], leaves.is_loose[full] = half, 1


def spread_anew(serial: Column, leaves: Ranked) -> None:
    """Redistribute the nodes evenly. A new tree's nodes are already in `scratch_rows`."""
    count, filled = 0, filling(leaves.rows.shape[1])
    for at in range(leaves.in_use[0]):
        leaf = leaves.order[at]
        for place in range(leaves.sizes[leaf]):
            leaves.spread[count] = leaves.rows[leaf, place]
            leaves.spread_keys[count] = leaves.keys[leaf, place]
            count += 1
    leaves.in_use[0] = len(leaves.order) // 2
    for leaf in range(leaves.in_use[0]):
        leaves.order[leaf] = leaf
        fill(leaf, leaf * filled, min(filled, len(leaves.spread) - leaf * filled), serial, leaves)


def fill(leaf: int, first: int, count: int, serial: Column, leaves: Ranked) -> None:
    """Fill a leaf with `count` (at least one) nodes from `scratch_rows`."""
    for place in range(count):
        row = leaves.spread[first + place]
        leaves.rows[leaf, place], leaves.keys[leaf, place] = row, leaves.spread_keys[first + place]
        leaves.leaf_of[row] = leaf
    leaves.sizes[leaf], leaves.barren[leaf] = count, 0
    leaves.scores[leaf], leaves.serials[leaf] = leaves.keys[leaf, 0], serial[leaves.rows[leaf, 0]]
    measure(leaf, leaves)


COMPILED: Final = (
    filling, first_fit, measure, changed, put_right, move, take_out, leaf_at, put_in, split, spread_anew, fill,
)  # fmt: skip
"""Functions compiled into the fast-path kernel."""


class Tried(NamedTuple):
    """The best node for recent demands. Shapes are (demands,) unless given.

    Attributes:
        entry_count: (1,) number of entries in use.
        buckets: Linear-probing hash table of entry number + 1; 0 is empty.
        sizes: Number of node-scoped parts.
        slots: (demands, parts) positions in `NodeTree.kinds`.
        amounts: (demands, parts) requested amounts.
        best: First node in key order that fits, or `_UNKNOWN`.
        scores: With `serials`, the key of `best`.
        next_scores: With `next_serials`, a key below which no node but `best` fits.
    """

    known: Column
    homes: Column
    sizes: Column
    slots: Column
    amounts: Column
    best: Column
    scores: Column
    serials: Column
    next_scores: Column
    next_serials: Column


def nothing_tried() -> Tried:
    sizes, *stands = np.zeros((6, _DEMANDS), np.int64)
    slots, amounts = np.zeros((2, _DEMANDS, KINDS_PER_REQUEST_MAX), np.int64)
    known, homes = np.zeros(1, np.int64), np.zeros(_HOMES, np.int64)
    return Tried(known, homes, sizes, slots, amounts, *stands)


def demand_of(begins: int, ends: int, asked: Any, on_node: Any, slots: Column, tried: Tried) -> int:
    """Find or create the cache entry for parts [start, end). `slots` is `NodeTree.slots`."""
    mix = 0
    for p in range(begins, ends):
        mix = (mix * 31 + asked.kinds[p] + asked.amounts[p]) & 0xFFFF_FFFF
    home = (mix ^ mix >> 7 ^ mix >> 13) & (_HOMES - 1)
    while tried.homes[home] > 0:
        if is_same(begins, ends, asked, on_node, slots, tried.homes[home] - 1, tried):
            return int(tried.homes[home] - 1)
        home = (home + 1) & (_HOMES - 1)
    place = min(tried.known[0], len(tried.sizes) - 1)
    if place < len(tried.sizes) - 1:
        tried.homes[home] = place + 1
    size = 0
    for p in range(begins, ends):
        if on_node[asked.kinds[p]]:
            tried.slots[place, size] = slots[asked.kinds[p]]
            tried.amounts[place, size] = asked.amounts[p]
            size += 1
    tried.sizes[place], tried.known[0] = size, place + 1
    tried.best[place] = _UNKNOWN
    tried.next_scores[place] = tried.next_serials[place] = _LEAST
    return int(place)


def is_same(
    begins: int, ends: int, asked: Any, on_node: Any, slots: Column, demand: int, tried: Tried
) -> bool:
    """Return whether a request's node-scoped parts equal a cached demand."""
    size = 0
    for p in range(begins, ends):
        kind = asked.kinds[p]
        if on_node[kind]:
            if size == tried.sizes[demand] or tried.amounts[demand, size] != asked.amounts[p]:
                return False
            if tried.slots[demand, size] != slots[kind]:
                return False
            size += 1
    return bool(size == tried.sizes[demand])


def has_room(row: int, free: Column, demand: int, tried: Tried) -> bool:
    """Return whether a cached demand fits `free[row]`, which is indexed by slot."""
    for part in range(tried.sizes[demand]):
        if free[row, tried.slots[demand, part]] < tried.amounts[demand, part]:
            return False
    return True


def came(row: int, score: int, serial: int, free: Column, barren: int, tried: Tried) -> int:
    """Update the cached demands after a node's key or free capacity changed.

    Return the destination leaf's `no_fit_bits`, cleared for the demands that fit this node.
    """
    for demand in range(tried.known[0]):
        if tried.best[demand] == row:
            tried.best[demand] = _UNKNOWN
        after = tried.next_scores[demand]
        is_behind = score > after or (score == after and serial >= tried.next_serials[demand])
        if (is_behind and not barren >> demand & 1) or not has_room(row, free, demand, tried):
            continue
        barren &= ~(1 << demand)
        if is_behind:
            continue
        best = tried.scores[demand]
        if tried.best[demand] == _UNKNOWN:
            take_next(row, score, serial, demand, tried)
        elif score < best or (score == best and serial < tried.serials[demand]):
            tried.next_scores[demand], tried.next_serials[demand] = best, tried.serials[demand]
            take_next(row, score, serial, demand, tried)
        else:
            tried.next_scores[demand], tried.next_serials[demand] = score, serial
    return barren


def take_next(row: int, score: int, serial: int, demand: int, tried: Tried) -> None:
    """Record a node as the best fit for a cached demand."""
    tried.best[demand], tried.scores[demand], tried.serials[demand] = row, score, serial


NOT_RANKED: Final = ranked(_NONE, _NONE, _NONE, _NONE, np.zeros((2, 2), np.int64, order="F"))
"""Placeholder for batches too small to benefit from the index."""
