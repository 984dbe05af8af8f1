"""Place a gang whose members differ.

This is bin packing, so the search is a heuristic. The role with the least spare capacity goes first.
A role that then fails moves to the front. Each order is tried with the request's policy, and then
with each role spread over the nodes.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from raftalloc.core.model.placement_spec import GANG_SPREAD
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.gang import members_per_node, place_gang
from raftalloc.core.state.root import State

ORDERS_MAX = 4


def place_roles(
    state: State, capacity: FreeCapacity, demand: Demand, end_ms: int
) -> list[Placement] | None:
    """Return a placement for every member, in member order, or None."""
    spare = [_spare_thousandths(state, capacity, *each) for each in demand.roles]
    if min(spare) < 0:
        return None
    order = sorted(range(len(spare)), key=spare.__getitem__)
    for _ in order[:ORDERS_MAX]:
        for spreads in (False, True):
            placed = _place_in_order(state, capacity.copy(), demand, order, end_ms, spreads=spreads)
            if len(placed) == len(order):
                return [each for number in sorted(placed) for each in placed[number]]
        if not placed:
            break
        order.insert(0, order.pop(len(placed)))
    return None


def blocking_role(state: State, demand: Demand, members: int) -> tuple[Demand, int]:
    """Return the first role that would not fit even alone and its size, or else the arguments."""
    for role, count in demand.roles:
        capacity = FreeCapacity(state)
        capacity.planned_starts = None
        if place_gang(state, capacity, role, count, count, 0) is None:
            return role, count
    return demand, members


def count_placeable(state: State, capacity: FreeCapacity, demand: Demand) -> int:
    """Count the members that fit together now."""
    if placements := place_roles(state, capacity, demand, 0):
        return len(placements)
    capacity = capacity.copy()
    placed = 0
    for role, count in demand.roles:
        for placement in place_gang(state, capacity, role, count, 1, 0) or ():
            capacity.take(role, placement)
            placed += 1
    return placed


def _spare_thousandths(state: State, capacity: FreeCapacity, role: Demand, count: int) -> int:
    """Return the members that would fit beyond `count`, relative to it."""
    if not role.node_parts:
        return 0
    nodes = np.flatnonzero(feasible_nodes(state, capacity, role))
    return (int(members_per_node(state, capacity, role, nodes).sum()) - count) * 1000 // count


def _place_in_order(
    state: State,
    capacity: FreeCapacity,
    demand: Demand,
    order: list[int],
    end_ms: int,
    *,
    spreads: bool,
) -> dict[int, list[Placement]]:
    """Take capacity for each role until one fails. Return the placements by role."""
    placed = {}
    for number in order:
        role, count = demand.roles[number]
        if spreads and role.node_parts:
            role = replace(role, spec=replace(role.spec, gang_layout=GANG_SPREAD))
        placements = place_gang(state, capacity, role, count, count, end_ms)
        if placements is None:
            break
        for placement in placements:
            capacity.take(role, placement)
        placed[number] = [replace(each, role=number) for each in placements]
    return placed
