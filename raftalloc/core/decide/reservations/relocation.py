"""Find other suppliers for a reservation. `guarantees` decides when, and emits the events.

Only the resources of the suppliers that a reservation leaves are placed again, in the capacity that
stays free for the rest of its window.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.events import (
    AWAITING_CAPACITY,
    AWAITING_QUOTA,
    ReservationMoved,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.free_capacity import FreeCapacity, Placement
from raftalloc.core.placement.pools import pool_nodes, reserved_on_new_node
from raftalloc.core.placement.reservations import (
    compile_reserved,
    cordoned_nodes,
    place_reservation,
    placement_ids,
    returning_nodes,
    window_capacity,
)
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.quota.grant_changes import affordable_nodes
from raftalloc.core.scheduler.capacity_waits import waits
from raftalloc.core.scheduler.model_choices import model_choices, placed_models
from raftalloc.core.scheduler.reservations.booking import budgets
from raftalloc.core.scheduler.reservations.booking.quota import check_window_quota
from raftalloc.core.state.pools.history import USUAL_DEVIATION_PERCENT
from raftalloc.core.state.quotas.tenancy import tenant_of
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State

SIZES_TRIED: Final = 4
"""Maximum distinct node sizes that `move_to_smaller_node` tries."""


def move_to_smaller_node(
    state: State, reservation: Reservation, node_id: str
) -> ReservationMoved | None:
    """Plan to shrink an unused reservation of a whole node, so that it fits an empty node of its pool.

    Machines often register slightly less than their template states. A node is acceptable if it is
    within `USUAL_DEVIATION_PERCENT` of the expected size.
    """
    fleet = state.fleet
    booking = reservation.event
    if state.allocations.by_reservation.get(booking.reservation_id):
        return None  # Allocations have been granted from it.
    columns = [state.kinds.column(kind) for kind, _ in booking.demand]
    empty_rows = [row for row in pool_nodes(state, booking.pool) if not fleet.allocations[row]]
    # The distinct sizes of those nodes, each as its capacity for every booked kind.
    sizes = dict.fromkeys(
        tuple(fleet.matrix.capacity[row, columns].tolist())
        for row in work.counted(empty_rows[::-1], 3)
    )
    expected = dict(reserved_on_new_node(state, booking))
    min_percent = 100 - USUAL_DEVIATION_PERCENT
    for size in list(sizes)[:SIZES_TRIED]:
        reductions = {
            kind: booked - actual
            for (kind, booked), actual in zip(booking.demand, size, strict=True)
            if actual < booked and actual * 100 >= expected[kind] * min_percent
        }
        if not reductions:
            continue
        demand = tuple((kind, booked - reductions.get(kind, 0)) for kind, booked in booking.demand)
        smaller = replace(reservation, event=replace(booking, demand=demand))
        if moved := plan_move(state, smaller, (node_id,)):
            return replace(moved, reduced_by=tuple(reductions.items()))
    return None


def move_to_fixed_node(state: State, reservation: Reservation) -> ReservationMoved | None:
    """Plan a move to a fixed node, or return None.

    Placement prefers fixed nodes, so it is enough to place once and check the result.
    """
    moved = plan_move(state, reservation, (reservation.event.node_id,))
    if moved is None or moved.node_id in state.pools.managed:
        return None
    return moved if budgets.can_afford_moves(state, [moved]) else None


def plan_move(
    state: State,
    reservation: Reservation,
    leaving: Sequence[str],
    ended: Column | None = None,
    *,
    capacity: FreeCapacity | None = None,
) -> ReservationMoved | None:
    """Place the resources that the suppliers in `leaving` provide. The rest stay in place.

    The allocation rows in `ended` count as free. Return None if the resources fit nowhere.
    `capacity` replaces what is free throughout its window.
    """
    booking = reservation.event
    if booking.maintenance:
        return None
    resources = supplied_by(reservation, leaving)
    placement = place_resources(state, reservation, resources, ended, capacity)
    if placement is None:
        return None
    node_id, chosen, devices = placement_ids(state, resources, placement)
    # `chosen` has a supplier for each moved kind, in the same order as `booking.suppliers`.
    replacements = iter(chosen)
    suppliers = tuple(next(replacements) if old in leaving else old for old in booking.suppliers)
    if not node_id:  # Only providers changed.
        node_id = booking.node_id
        devices = booking.devices
    return ReservationMoved(booking.reservation_id, node_id, suppliers, devices)


def supplied_by(reservation: Reservation, supplier_ids: Sequence[str]) -> Vector:
    """Return the part of a reservation's demand that some suppliers provide."""
    return tuple(
        (kind, amount)
        for kind, amount in reservation.event.demand
        if reservation.supplier(kind) in supplier_ids
    )


def place_resources(
    state: State,
    reservation: Reservation,
    resources: Vector,
    ended: Column | None,
    capacity: FreeCapacity | None = None,
) -> Placement | None:
    """Place some of a reservation's resources, supposing that the allocation rows `ended` are gone."""
    booking = reservation.event
    demand = compile_reserved(state, booking, resources)
    assert isinstance(demand, Demand), "a reservation has an unknown resource kind"
    window = max(booking.start_ms, state.now_ms), reservation.until_ms
    free = capacity or window_capacity(
        state, *window, moving_id=booking.reservation_id, ended=ended
    )
    if booking.reservation_id in state.reservations.at_risk:
        # It competes with other waits, and must leave what is held for those ahead of it.
        ahead = waits.holds_ahead(state, booking.priority, booking.reservation_id)
        waits.subtract_plans(state, free, ahead, *window)
    taken, eligible = _nodes_within_group(state, reservation, demand)
    affordable = _affordable_nodes(state, reservation, eligible)
    if affordable is not eligible and place_reservation(state, free, demand, taken, affordable):
        eligible = affordable
    placement = place_reservation(state, free, demand, taken, eligible)
    if placement is None or _has_model_quota(state, reservation, placement, window):
        return placement
    for models in model_choices(state, booking.agent_type, demand.models, may_mix=False):
        placement = place_reservation(state, free, replace(demand, models=models), taken, eligible)
        if placement and _has_model_quota(state, reservation, placement, window):
            return placement
    return None


def _affordable_nodes(state: State, reservation: Reservation, eligible: Mask) -> Mask:
    """Leave out the nodes that a reservation could not afford, or to which its draws could not follow it."""
    if not state.budgets.cost_rows:
        return eligible
    eligible = budgets.affordable_nodes(state, reservation, eligible)
    draws = state.allocations.by_reservation.get(reservation.event.reservation_id, {})
    for row in work.counted(draws, 5):
        eligible = affordable_nodes(state, row, eligible, len(draws))
    return eligible


def _has_model_quota(
    state: State, reservation: Reservation, placement: Placement, window: tuple[int, int]
) -> bool:
    """Return whether quotas allow the models of the new cards, beyond what is booked already."""
    added = placed_models(state, [placement])
    if added:
        added -= state.booked_models(reservation)
    if not added:
        return True
    booking = reservation.event
    tenant = tenant_of(state, booking.principal, booking.agent_type)
    no_rows = np.zeros(0, np.int64)
    parts = tuple(sorted(added.items()))
    return not check_window_quota(state, booking, tenant, parts, window, no_rows, expected=None)


def _nodes_within_group(
    state: State, reservation: Reservation, demand: Demand
) -> tuple[list[int], Mask]:
    """Return the node rows that a reservation must leave to others, and its eligible nodes.

    Each member of a reservation group needs a node of its own. So the nodes that other members
    have, or hold with precedence, are taken. A node for which a tentative member waits is taken too
    if that member has another size. If it has the same size, the node stays eligible even when
    cordoned.
    """
    booking = reservation.event
    taken = []
    eligible = eligible_nodes(state, demand) | returning_nodes(state, demand)
    for member in work.counted(state.reservations.group(reservation.group_id), 2):
        tentative_row = state.fleet.row(tentative_supplier(state, member))
        if tentative_row >= 0:
            if member.event.demand != booking.demand:
                taken.append(tentative_row)  # No other node may be large enough for that member.
            elif not state.fleet.is_ready[tentative_row]:  # A cordon honours existing reservations.
                eligible[tentative_row] = cordoned_nodes(state, demand)[tentative_row]
        if member is not reservation:
            taken.append(state.fleet.row(member.event.node_id))
            wait = state.waits.by_id.get(member.event.reservation_id)
            # Between members, the hold of the lower ID wins.
            if wait and wait.owner_id < booking.reservation_id:
                taken += map(state.fleet.row, wait.nodes)
    return [row for row in taken if row >= 0], eligible


def tentative_supplier(state: State, reservation: Reservation) -> str:
    """Return the supplier that a tentative reservation waits for, or an empty string."""
    risk = state.reservations.at_risk.get(reservation.event.reservation_id)
    return risk.node_id if risk and risk.reason in (AWAITING_CAPACITY, AWAITING_QUOTA) else ""
