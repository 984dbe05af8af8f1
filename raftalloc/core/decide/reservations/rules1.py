"""Relocate a reservation without the rule `guaranteed_reservations`, which replaces this with `guarantees`."""

from collections.abc import Generator

from raftalloc.core.decide.reservations.ending import end_reservation
from raftalloc.core.model.events import (
    BROKEN,
    Event,
    ReservationMoved,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.reservations import (
    compile_reserved,
    place_reservation,
    placement_ids,
    window_capacity,
)
from raftalloc.core.state.reservations.table import SERVING_STATES, Reservation
from raftalloc.core.state.root import State


def can_open(state: State, reservation: Reservation) -> bool:
    """Return whether a reservation's suppliers are serving, and have its amounts and GPUs free now."""
    booking = reservation.event
    fleet = state.fleet
    for (kind, amount), supplier in zip(booking.demand, booking.suppliers, strict=True):
        row = fleet.row(supplier)
        if row < 0 or fleet.states[row] not in SERVING_STATES:
            return False
        if fleet.matrix.free[row, state.kinds.column(kind)] < amount:
            return False
    node = fleet.row(booking.node_id)
    return all(
        int(fleet.device_free[node, int(device)]) >= amount for device, amount in booking.devices
    )


def relocate_reservation(state: State, reservation: Reservation) -> Generator[Event]:
    """Move a reservation, or end it as `BROKEN` if it is open or fits nowhere."""
    booking = reservation.event
    placement = None
    if not reservation.open:
        demand = compile_reserved(state, booking, booking.demand)
        assert isinstance(demand, Demand), "a reservation has an unknown resource kind"
        start_ms = max(booking.start_ms, state.now_ms)
        free = window_capacity(state, start_ms, booking.end_ms, moving_id=booking.reservation_id)
        placement = place_reservation(state, free, demand)
    if placement is None:
        yield from end_reservation(state, reservation, BROKEN)
        return
    yield ReservationMoved(booking.reservation_id, *placement_ids(state, booking.demand, placement))
