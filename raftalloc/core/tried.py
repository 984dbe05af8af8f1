"""The node that each demand would take next, kept up while nodes change: most decisions only look it up.

Agents ask for the same again and again, and with best_fit the node that was taken last is taken next, as long as it has
room. So the first few demands that come are remembered, each with its best node, or with a place in the order of nodes
before which none has room. The last place is for all that come later: they begin anew each time.

Written, as the kernel is, in the part of Python that numba compiles.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np

from raftalloc.core.columns import Column
from raftalloc.core.quantities import KINDS_PER_REQUEST_MAX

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
