"""The algorithm: providers, then filter, rank and choose a node that has the room until the end.

Which provider serves a cluster-wide kind: ranked by what is free of the kind.

worst_fit and spread take the one with most free, first_fit the first, every other policy the one with least.
"""

from __future__ import annotations

from raftalloc.core.model.commands import FIRST_FIT, SPREAD, WORST_FIT
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.filters import feasible
from raftalloc.core.placement.free_capacity import Placement, Room
from raftalloc.core.placement.lookahead import fit_in_time, free_until
from raftalloc.core.placement.scorers import best_of, cost_of
from raftalloc.core.placement.topology import displeasure
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.root import State

__all__ = ["choose", "fit_in_time", "free_until", "place"]


def place(
    state: State, room: Room, ask: Ask, end_ms: int, among: Mask | None = None
) -> Placement | None:
    """Where a member goes that runs from now to end_ms (0: for ever), or None. among: (rows,) the nodes looked at."""
    suppliers: dict[int, int] = {}
    for column, amount in ask.provider_parts:
        row = choose_provider(state, room, column, amount, ask.policy, end_ms)
        if row < 0:
            return None
        suppliers[column] = row
    if not ask.node_parts:
        return Placement(-1, suppliers, ())
    mask = feasible(state, room, ask)
    if among is not None:
        mask &= among
    while True:
        row = choose(state, room, ask, mask)
        if row < 0:
            return None
        devices = fit_in_time(state, room, row, ask, end_ms)
        if devices is not None:
            suppliers.update((column, row) for column, _ in ask.node_parts)
            return Placement(row, suppliers, devices)
        mask[row] = False


def choose(state: State, room: Room, ask: Ask, mask: Mask) -> int:
    """The best of the rows in `mask`, or -1. Ties: the row registered first."""
    rows = mask.nonzero()[0]
    if not len(rows):
        return -1
    broken = displeasure(state, room, ask, rows)
    if broken is not None:
        rows = rows[broken == broken.min()]
    return best_of(state, rows, cost_of(state, room, ask, rows))


def choose_provider(
    state: State, room: Room, column: int, amount: int, policy: int, end_ms: int
) -> int:
    """The provider row for one cluster-wide kind, or -1. Providers are few: a plain loop."""
    best, best_free = -1, 0
    for row in state.fleet.providers():
        if not state.fleet.is_ready[row] or room.free[row, column] < amount:
            continue
        free = int(free_until(state, room, row, end_ms)[0][column])
        if free < amount:
            continue
        better = free > best_free if policy in (WORST_FIT, SPREAD) else free < best_free
        if best < 0 or (policy != FIRST_FIT and better):
            best, best_free = row, free
    return best
