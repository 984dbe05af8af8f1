"""Spare a request its imposed end if the reservations in its way can get new nodes instead.

A request without a duration may fit only until a reservation on its node opens (`imposed_end`). If
that reservation's elastic pool can add a node in time, the reservation gives up its node and waits
for a new one. The request then runs without an end.

For example, a pool's only node is reserved from 14:00, and its nodes start within 5 minutes. A request
at 13:00 would have to end at 14:00. Instead, the reservation is marked at risk (`AWAITING_NODE`), which
leaves it without a node until the pool has added one.
"""

from collections import Counter
from dataclasses import replace
from itertools import accumulate

from raftalloc.core import work
from raftalloc.core.model.events import AWAITING_NODE, Queued, ReservationAtRisk
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.lookahead import free_until
from raftalloc.core.placement.pools import growth_left, node_templates
from raftalloc.core.scheduler.capacity_waits.replacements import Replacement
from raftalloc.core.scheduler.feasibility import placed_demand, quota_blocker
from raftalloc.core.scheduler.model_choices import split_by_model
from raftalloc.core.scheduler.pools.nodes import template_serves
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def may_defer_bookings(state: State) -> bool:
    """Return whether any reservation could give up its node. That needs the rule `capacity_waits`."""
    return (
        state.rules.capacity_waits
        and state.reservations.any_upcoming()
        and bool(node_templates(state).pools)
    )


def lift_imposed_end(
    state: State, queued: Queued, demand: Demand, placements: list[Placement]
) -> tuple[list[Placement], list[ReservationAtRisk]]:
    """Return the placements without an end if possible, and the events that must precede their grants.

    All upcoming reservations leave the nodes. Those that still fit return at their next check.
    """
    # The first placement stands for all members. Its `end_ms` is 0 unless an end was imposed.
    if not (placements[0].end_ms and may_defer_bookings(state)):
        return placements, []
    demand = placed_demand(state, queued, demand, placements[0])
    # The node is -1 for a member that uses only providers.
    nodes = (placement.node for placement in placements)
    node_ids = dict.fromkeys(state.fleet.ids[node] for node in nodes if node >= 0)
    leaving: list[Reservation] = []
    for node_id in node_ids:
        leaving += state.reservations.upcoming_on(node_id)
    if not leaving or not _can_get_nodes(state, leaving):
        return placements, []
    if not _may_run_without_end(state, queued, demand, placements):
        return placements, []
    without_end = [replace(placement, end_ms=0) for placement in placements]
    return without_end, [_await_node(reservation) for reservation in leaving]


def _await_node(reservation: Reservation) -> ReservationAtRisk:
    """Build the event that takes a reservation off its node."""
    booking = reservation.event
    return ReservationAtRisk(
        booking.reservation_id,
        AWAITING_NODE,
        booking.agent_id,
        booking.workflow_id,
        booking.node_id,
    )


def _may_run_without_end(
    state: State, queued: Queued, demand: Demand, placements: list[Placement]
) -> bool:
    """Return whether quotas and providers allow a run without an end.

    It is also ruled out on a supplier that keeps capacity for a waiting migration or reservation.
    """
    # Amounts by kind column and supplier row.
    uses: Counter[tuple[int, int]] = Counter()
    for placement in placements:
        # This member's own demand, as a gang's members may differ. The count of 1 is not used.
        role, _ = demand.by_role(1)[placement.role]
        for column, amount in role.supplied_parts:
            uses[column, placement.suppliers[column]] += amount
    for (column, row), amount in work.counted(uses.items(), 5):
        if state.waits.on_supplier(state.fleet.ids[row]):
            return False
        # Reservations leave only the nodes. A provider must have room despite its bookings.
        if not state.fleet.is_node[row]:
            free, _ = free_until(state, FreeCapacity(state), row, end_ms=0)
            if free[column] < amount:
                return False
    if isinstance(queued, Replacement):
        return True  # A migration needs no quota: the original allocation bears the charge.
    choices = (choice for _, choice in split_by_model(state, queued, demand))
    placed = next((each for each in choices if each.models == placements[0].models), demand)
    return not quota_blocker(state, queued, placed, len(placements))


def _can_get_nodes(state: State, leaving: list[Reservation]) -> bool:
    """Return whether their pools can add a node in time for each, and for all that already wait."""
    templates = node_templates(state)
    for reservation in work.counted(leaving, 10):
        booking = reservation.event
        # It must name a pool that can add nodes. An empty supplier ID means that it is already at risk.
        if booking.pool not in templates.indexes or not all(booking.suppliers):
            return False
        pool = templates.pools[templates.indexes[booking.pool]]
        is_too_soon = booking.start_ms < state.now_ms + pool.startup_ms
        if is_too_soon or not template_serves(state, pool, reservation):
            return False
    by_id = state.reservations.by_id
    unplaced = leaving + [by_id[reservation_id] for reservation_id in state.reservations.at_risk]
    # Assume one new node per reservation. Those whose windows do not overlap can use the same one.
    for name in dict.fromkeys(reservation.event.pool for reservation in leaving):
        rivals = [rival for rival in work.counted(unplaced, 2) if rival.event.pool == name]
        if _peak_overlap(rivals) > growth_left(state, state.pools.by_name[name]):
            return False
    return True


def _peak_overlap(reservations: list[Reservation]) -> int:
    """Return the most windows that are open at once."""
    openings = [(reservation.event.start_ms, +1) for reservation in reservations]
    closings = [(reservation.until_ms, -1) for reservation in reservations]
    # At equal times -1 sorts first, so a window that starts as another ends does not overlap it.
    return max(accumulate(change for _, change in sorted(openings + closings)))
