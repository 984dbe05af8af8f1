"""Place a gang whose members differ.

This is bin packing, so the search is a heuristic: a result always fits, but a gang that could fit
may be missed. The role with the least spare capacity goes first. Each order is tried with the
request's layout, and then with each role spread out, which leaves room beside its members. If both
fail, the role that failed in the second attempt moves to the front.

For example, two nodes have 8 and 4 CPUs free, and a gang has two members of 2 CPUs and one of 8.
Six small members would fit but only one large one, so the large one goes first.
"""

from dataclasses import replace

import numpy as np

from raftalloc.core.model.scheduling.placement_spec import GANG_SPREAD
from raftalloc.core.placement.demand import Demand, spreads_share
from raftalloc.core.placement.filters import feasible_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.gang import members_per_node, place_gang
from raftalloc.core.state.root import State

ORDERS_MAX = 4
"""The most orders of the roles that one search tries."""


def place_roles(
    state: State, capacity: FreeCapacity, demand: Demand, end_ms: int
) -> list[Placement] | None:
    """Return a placement for every member, in member order, or None."""
    placements = _search_orders(state, capacity, demand, end_ms)
    if placements is None and any(spreads_share(state, role) for role, _ in demand.roles):
        # One role's shares, each on a card of its own, may have left no card for another role.
        packed = tuple((replace(role, packs_shares=True), count) for role, count in demand.roles)
        return _search_orders(state, capacity, replace(demand, roles=packed), end_ms)
    return placements


def _search_orders(
    state: State, capacity: FreeCapacity, demand: Demand, end_ms: int
) -> list[Placement] | None:
    spare = [_spare_thousandths(state, capacity, role, count) for role, count in demand.roles]
    if min(spare) < 0:  # Some role does not fit even alone.
        return None
    order = sorted(range(len(spare)), key=spare.__getitem__)
    for _ in range(min(len(order), ORDERS_MAX)):
        for spreads in (False, True):
            placed = _place_in_order(state, capacity.copy(), demand, order, end_ms, spreads=spreads)
            if len(placed) == len(order):
                # Members are numbered role by role, in the request's order and not that of placement.
                return [member for number in sorted(placed) for member in placed[number]]
        if not placed:  # The first role fails even alone, so no other order can help.
            break
        failed_role = order.pop(len(placed))  # Placement stopped at this one.
        order.insert(0, failed_role)
    return None


def blocking_role(state: State, demand: Demand, members: int) -> tuple[Demand, int]:
    """Return the first role that would not fit even alone, and its number of members.

    If there is none, return `demand` and `members` unchanged.
    """
    for role, count in demand.roles:
        capacity = FreeCapacity(state)
        # Blame a role only for what is short now: None turns off the checks against reservations and
        # planned starts, so the end time does not matter.
        capacity.planned_starts = None
        if place_gang(state, capacity, role, count, min_members=count, end_ms=0) is None:
            return role, count
    return demand, members


def count_placeable(state: State, capacity: FreeCapacity, demand: Demand) -> int:
    """Count the members that fit together now, assuming that they never end.

    If the whole gang does not fit, each role in turn takes as many members as it can.
    """
    if placements := place_roles(state, capacity, demand, end_ms=0):
        return len(placements)
    capacity = capacity.copy()
    placed = 0
    for role, count in demand.roles:
        for placement in place_gang(state, capacity, role, count, min_members=1, end_ms=0) or ():
            capacity.take(role, placement)
            placed += 1
    return placed


def _spare_thousandths(state: State, capacity: FreeCapacity, role: Demand, count: int) -> int:
    """Return how many more members than `count` would fit, in thousandths of `count`.

    With room for 6 of 2 members, that is 2000. It is negative if they do not all fit.
    """
    if not role.node_parts:
        return 0  # Providers are not counted here. Rank the role as if it fitted exactly.
    nodes = np.flatnonzero(feasible_nodes(state, capacity, role))
    fitting = int(members_per_node(state, capacity, role, nodes).sum())
    return (fitting - count) * 1000 // count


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
        placements = place_gang(state, capacity, role, count, min_members=count, end_ms=end_ms)
        if placements is None:
            break
        for placement in placements:
            capacity.take(role, placement)
        placed[number] = [replace(placement, role=number) for placement in placements]
    return placed
