"""Nodes in the order in which best_fit would take them, in leaves with what is most free in each: for long runs.

A decision takes the node that its demand would take next (`tried`). Where that is not known it looks for the first that
fits, and only into leaves in which every kind that is asked for may be free, and where the same demand has not looked
in vain. Nodes that changed move to their places before the next decision, each once; a leaf that is full is split, as
in a B-tree of two levels (Bayer and McCreight, 1972). The next run goes on with them (`Ranking`): to sort a hundred
thousand nodes takes longer than to place a thousand requests.

Written, as the kernel is, in the part of Python that numba compiles.

The node that each demand would take next, kept up while nodes change: most decisions only look it up.

Agents ask for the same again and again, and with best_fit the node that was taken last is taken next, as long as it has
room. So the first few demands that come are remembered, each with its best node, or with a place in the order of nodes
before which none has room. The last place is for all that come later: they begin anew each time.

Written, as the kernel is, in the part of Python that numba compiles.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.quantities import KINDS_PER_REQUEST_MAX
from raftalloc.core.state.matrix import Matrix

LEAF: Final = 32
"""Nodes in a leaf at most, where they are few; it is filled to three quarters."""
LEAVES: Final = 1024
"""Where there are more, the leaves are greater: a decision looks at all leaves, and moves nodes in one."""
_KINDS_KEPT: Final = 16
"""Each costs a little whenever a node changes."""
_ANEW: Final = 4
"""Where one of so many nodes has changed they are sorted anew."""


_NONE: Final = np.zeros(0, np.int64)


class Ranked(NamedTuple):
    """The leaves, (leaves,) or (leaves, ...) each; none where a run is too short for them.

    order[:in_use[0]]: those in use, from the first to the last. scores, serials: no node of it stands before that, and
    none of an earlier leaf behind; of the first leaf they mean nothing.
    rows[leaf, :sizes[leaf]]: by (score, serial). keys: (leaves, places), their scores.
    most: (leaves, kinds), no node of it has more free of each of `kinds`; is_loose: perhaps none has as much.
    barren: a bit for each demand of `tried` for which none has room.
    had: (rows, kinds), what each had free when it was put there. leaf_of: (rows,), -1: in none.
    slots: by kind, its place in `kinds`, or -1. stale[:waiting[0]]: rows that have changed, and wait for `put_right`;
    is_stale: (rows,). spread, spread_keys: room for `spread_anew`.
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
    """These rows of the fleet, for requests whose parts are of these kinds. The kernel fills the leaves."""
    slots = np.full(free.shape[1], -1)
    slots[parts_kinds] = 0
    kinds = np.flatnonzero(slots == 0)
    slots[kinds] = np.arange(len(kinds))
    order = rows[np.lexsort((serial[rows], score[rows]))]
    size = LEAF
    while size * LEAVES < len(rows):
        size *= 2
    leaves = 2 * -(-len(rows) // filling(size))  # half of them for those that are split off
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
    """So many nodes has a leaf of this size at first."""
    return size * 3 // 4


"""For a run that is too short for leaves."""


class Ranking:
    """The nodes of a fleet as `Ranked`, from one run to the next. Derived: nothing follows from whether it is kept."""

    __slots__ = ("_changes", "_leaves", "_score", "_standing", "unranked")

    def __init__(self) -> None:
        """Nothing yet."""
        self._leaves: Ranked | None = None
        self._standing: Any = None
        self._score: Any = None
        self._changes = 0
        self.unranked = 0
        """Requests that have looked at all nodes since these were last in order."""

    def resume(self, standing: Any, matrix: Matrix, parts_kinds: Column) -> Ranked | None:
        """Those of the last run, in which what has changed since is stale; None where they have to be sorted anew.

        standing: the mask of those that may be taken, another array where others may.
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
        if kept.tried.known.item(0) == len(kept.tried.sizes):  # room for the demands of this run
            kept.tried.known[:] = kept.tried.homes[:] = kept.barren[:] = 0
        return kept

    def sort(self, standing: Any, serial: Column, matrix: Matrix, parts_kinds: Column) -> Ranked:
        """Begin anew, with the kinds of earlier runs too while they are few. O(nodes log nodes)."""
        if self._leaves is not None:
            kinds = np.union1d(self._leaves.kinds, parts_kinds)
            parts_kinds = kinds if len(kinds) <= _KINDS_KEPT else parts_kinds
        self._leaves = ranked(
            np.flatnonzero(standing), matrix.score, serial, parts_kinds, matrix.free
        )
        self._standing, self._score, self.unranked = standing, matrix.score, 0
        return self._leaves

    def end(self, matrix: Matrix) -> None:
        """The run is over, and all that it changed is in its place."""
        self._changes = matrix.changes


def first_fit(begins: int, ends: int, asked: Any, supply: Any, leaves: Ranked) -> int:
    """The first node in order that has room for all parts that need one, or -1."""
    tried = leaves.tried
    demand = demand_of(begins, ends, asked, supply.on_node, leaves.slots, tried)
    if tried.best[demand] >= 0:
        return int(tried.best[demand])
    least = tried.next_scores[demand]
    # The last place of `tried` is another demand each time: nothing is remembered of it.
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
    """Find out what is most free in a leaf. Not each time that a node leaves it: only where that has misled."""
    for slot in range(len(leaves.kinds)):
        most = -1
        for place in range(leaves.sizes[leaf]):
            most = max(most, leaves.had[leaves.rows[leaf, place], slot])
        leaves.most[leaf, slot] = most
    leaves.is_loose[leaf] = 0


def changed(row: int, leaves: Ranked) -> None:
    """What a node has free, and with it its score, is something else now."""
    if len(leaves.sizes) > 0 and not leaves.is_stale[row]:
        leaves.is_stale[row] = 1
        leaves.stale[leaves.waiting[0]] = row
        leaves.waiting[0] += 1


def put_right(score: Column, serial: Column, free: Column, leaves: Ranked) -> None:
    """Give all that have changed their new places."""
    for at in range(leaves.waiting[0]):
        row = leaves.stale[at]
        leaves.is_stale[row] = 0
        if leaves.leaf_of[row] >= 0:
            move(row, score[row], serial, free, leaves)
    leaves.waiting[0] = 0


def move(row: int, score: int, serial: Column, free: Column, leaves: Ranked) -> None:
    """A node to where it belongs."""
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
    else:  # by now many are empty, or nearly
        spread_anew(serial, leaves)


def take_out(row: int, leaf: int, leaves: Ranked) -> None:
    """From its leaf, which keeps its order."""
    place = 0
    while leaves.rows[leaf, place] != row:
        place += 1
    leaves.sizes[leaf] -= 1
    leaves.is_loose[leaf] = 1
    for later in range(place, leaves.sizes[leaf]):
        leaves.rows[leaf, later] = leaves.rows[leaf, later + 1]
        leaves.keys[leaf, later] = leaves.keys[leaf, later + 1]


def leaf_at(score: int, serial: int, leaves: Ranked) -> int:
    """The place in `order` of the last leaf that begins before this, or of the first."""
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
    """Into a leaf, which keeps its order."""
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
    """The second half of the full leaf at this place of `order` becomes a new one."""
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
    """All nodes, in their order, so many in each leaf. Where none is in use yet they stand in `spread` already."""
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
    """A leaf with so many nodes of `spread`, one at least."""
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
"""What the kernel is made of, of this module."""


_DEMANDS: Final = 32
"""Each costs a little whenever a node changes."""
_HOMES: Final = 64
_UNKNOWN: Final = -1
_LEAST: Final = -(1 << 63)


class Tried(NamedTuple):
    """known: (1,), so many demands are there. homes: by a number that follows from a demand, 1 + its place, or 0.

    (demands, ...) each: sizes: how many kinds it asks nodes for; slots, amounts: which. best: the first node in order
    that has room, or _UNKNOWN; scores, serials: where it stands. No other node has room that stands before next_scores,
    next_serials.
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
    """Before the first run."""
    sizes, *stands = np.zeros((6, _DEMANDS), np.int64)
    slots, amounts = np.zeros((2, _DEMANDS, KINDS_PER_REQUEST_MAX), np.int64)
    known, homes = np.zeros(1, np.int64), np.zeros(_HOMES, np.int64)
    return Tried(known, homes, sizes, slots, amounts, *stands)


def demand_of(begins: int, ends: int, asked: Any, on_node: Any, slots: Column, tried: Tried) -> int:
    """The place of what a request asks of a node, which may be new. slots: by kind, its place in `Ranked.had`."""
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
    """Whether this is just what it asks nodes for."""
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
    """Whether so much is free. free: by slots."""
    for part in range(tried.sizes[demand]):
        if free[row, tried.slots[demand, part]] < tried.amounts[demand, part]:
            return False
    return True


def came(row: int, score: int, serial: int, free: Column, barren: int, tried: Tried) -> int:
    """A node stands somewhere else, or has something else free.

    barren: a bit for each demand that had no room in the leaf that it came to. Answers those that still have none.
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
    """This node is the first that has room."""
    tried.best[demand], tried.scores[demand], tried.serials[demand] = row, score, serial


NOT_RANKED: Final = ranked(_NONE, _NONE, _NONE, _NONE, np.zeros((2, 2), np.int64, order="F"))
