"""Stranding: what of a node no member could use, because another kind would run out first.

Members of the fleet's mix take kinds in the proportion in which they are taken now (before anything is: as the fleet
has them). A node then holds u of the mix, where u is the least over kinds of free / mix, and strands what is left of
each kind after that. Borg's placement minimises stranded resources and packs 3-5 % better than best fit (Verma et al.,
EuroSys'15, section 3.2); the measure here is our own.

Unit: the share of the fleet's capacity of a kind, times 2^40, summed over kinds. int64 throughout: one row has at most
2^41 of a kind, and 64 kinds of it stay under 2^47.
"""

from __future__ import annotations

import numpy as np

from raftalloc.core.model.quantities import NODE, scope_of
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.free_capacity import Room
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.quotas import ROOT
from raftalloc.core.state.root import State

SHARE_BITS = 40
"""All of the fleet's capacity of a kind is 2^40."""
_MIX_BITS = 20
_WEIGHT_SHIFT = 8
"""Weights are 2^48 over the fleet's capacity."""
_ROW_MAX = 1 << (SHARE_BITS + 1)
"""A fleet that grew within one entry is weighed as it was: a row is then cut here."""


def stranded_more(state: State, room: Room, ask: Ask, rows: Column) -> Column:
    """(rows,): how much more would be stranded with a member there than is now; below 0: less. O(rows x kinds).

    Both at once, on (2, rows), and in place: of a thousand nodes, a call of numpy costs as much as what it does.
    """
    mix = mix_of(state, room)
    asked, weights = dict(ask.node_parts), room.weights.tolist()
    free, stranded = np.empty((2, len(rows)), np.int64), np.zeros((2, len(rows)), np.int64)
    holds = np.full((2, len(rows)), np.iinfo(np.int64).max)
    for column, proportion in mix.items():
        room.free[:, column].take(rows, out=free[0])
        np.subtract(free[0], asked.get(column, 0), out=free[1])
        share = _share(free, weights[column])
        stranded += share
        share <<= _MIX_BITS
        share //= proportion
        np.minimum(holds, share, out=holds)
    for proportion in mix.values():
        taken = holds * proportion
        taken >>= _MIX_BITS
        stranded -= taken
    more: Column = stranded[1] - stranded[0]
    return more


def mix_of(state: State, room: Room) -> dict[int, int]:
    """The mix by column: the largest proportion is 2^20, none is 0."""
    weights = state.fleet.matrix.weights.tolist()
    columns = [c for c, kind in enumerate(state.kinds.names) if scope_of(kind) == NODE]
    root = state.quotas.row(ROOT)
    taken = {
        column: weights[column] * (state.quotas.taken(root, column) + room.planned.get(column, 0))
        for column in columns
    }
    if not any(taken.values()):
        taken = {column: weights[column] * state.fleet.totals[column] for column in columns}
    most = max(taken.values(), default=0)
    used = [column for column in columns if taken[column] > 0]
    return {column: max(1, (taken[column] << _MIX_BITS) // most) for column in used}


def _share(free: Column, weight: int) -> Column:
    """Like `free`: of the fleet's capacity of a kind.

    Kind by kind, as they lie: numpy divides by a single number several times as fast as by an array.
    """
    share: Column = np.maximum(free, 0)
    share *= weight
    share >>= _WEIGHT_SHIFT
    return np.minimum(share, _ROW_MAX, out=share)
