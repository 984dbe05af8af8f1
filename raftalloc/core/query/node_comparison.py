"""Compare candidate nodes by policy cost, soft rule violations and resulting load."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import Vector
from raftalloc.core.placement.demand import Ask
from raftalloc.core.placement.filters import feasible
from raftalloc.core.placement.free_capacity import Room
from raftalloc.core.placement.scorers import cost_of
from raftalloc.core.placement.topology import displeasure
from raftalloc.core.scheduler.feasibility import options
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.node_load import FULL
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Candidate:
    """A feasible node, ranked by lowest `rules_broken`, then lowest `cost`.

    `load` is the utilization of each kind after placement, in thousandths. It includes granted,
    reserved and measured usage.
    """

    node_id: str
    cost: int
    rules_broken: int
    load: Vector
    measured: Vector


def compare(
    state: State,
    request: Queued,
    alternative: int,
    node_ids: tuple[str, ...],
    among: Mask | None = None,
) -> tuple[Candidate, ...]:
    """Score those of `node_ids` that fit one member now.

    `allowed_nodes` is an optional `(rows,)` mask that restricts the candidates.
    """
    ask = next((ask for number, _, ask in options(state, request) if number == alternative), None)
    if not isinstance(ask, Ask):
        return ()
    room = Room(state)
    able = feasible(state, room, ask)
    rows = (able if among is None else able & among).nonzero()[0]
    if not len(rows):
        return ()
    costs = cost_of(state, room, ask, rows)
    broken = displeasure(state, room, ask, rows)
    places = {int(row): place for place, row in enumerate(rows)}
    found = []
    for node_id in node_ids:
        place = places.get(state.fleet.row(node_id))
        if place is not None:
            rules = 0 if broken is None else int(broken[place])
            found.append(_candidate(state, room, ask, int(rows[place]), int(costs[place]), rules))
    return tuple(found)


def _candidate(state: State, room: Room, ask: Ask, row: int, cost: int, rules: int) -> Candidate:
    fleet = state.fleet
    event = fleet.measures.by_row.get(row)
    beyond, asked = dict(event.beyond) if event else {}, dict(ask.node_parts)
    load = []
    for column in np.flatnonzero(fleet.matrix.capacity[row]).tolist():
        kind, capacity = state.kinds.names[column], fleet.matrix.capacity.item(row, column)
        used = capacity - room.free.item(row, column) + asked.get(column, 0) + beyond.get(kind, 0)
        load.append((kind, max(0, min(used, capacity)) * FULL // capacity))
    shown = event.shares if event else ()
    return Candidate(fleet.ids[row], cost, rules, tuple(sorted(load)), shown)
