"""Why one node and not another: what each costs by the policy, the rules it would break, and how loaded it would be."""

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
    """A node that could take a request. cost: the least wins, after rules_broken.

    load: by kind the thousandths of the node in use with the request there, by what is granted, held and measured.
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
    """Those of the nodes that could take one member now, as the policy sees them. among: (rows,) where it may go."""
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
