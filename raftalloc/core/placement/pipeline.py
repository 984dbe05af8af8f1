"""Place one member: choose providers, then filter, score and select a node.

The selected rows must have capacity for the whole duration. Among providers, `worst_fit` and
`spread` choose the one with the most free capacity, `first_fit` the first, and other policies the
one with the least.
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
    """Place a member that runs until `end_ms` (0 for no end), or return None.

    `allowed_nodes` is an optional `(rows,)` mask that restricts the search.
    """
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
    """Return the best row in `mask`, or -1. Ties go to the earliest registered."""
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
    """Return the provider row for a kind, or -1. Providers are few, so a loop suffices."""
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
