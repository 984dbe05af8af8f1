"""End a reservation together with its draws."""

from collections.abc import Generator

from raftalloc.core.decide.allocations import build_ended_event
from raftalloc.core.decide.reservations import (
    maintenance,
    shared_draws,
)
from raftalloc.core.model.events import (
    BROKEN,
    COMPLETED,
    RESERVATION_ENDED,
    Event,
    ReservationEnded,
)
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def end_reservation(state: State, reservation: Reservation, reason: str) -> Generator[Event]:
    """Detach or end the allocations drawn from a reservation, then end the reservation itself."""
    booking = reservation.event
    if booking.maintenance:
        yield from maintenance.end_window(state, reservation, reason)
        return
    yield from shared_draws.detach_all(state, [reservation])
    for allocation_id in state.allocations.ids_in_reservation(booking.reservation_id):
        yield build_ended_event(state, state.allocations.row(allocation_id), RESERVATION_ENDED)
    yield ReservationEnded(booking.reservation_id, reason, booking.agent_id, booking.workflow_id)


def complete_reservation(state: State, reservation: Reservation) -> Generator[Event]:
    """End a reservation that has reached its end time. One still at risk counts as `BROKEN`."""
    ending = [reservation]
    if reservation.event.shared_with and state.rules.revocable_ends:
        # A gang that draws from several nodes continues or ends as a whole.
        ending = state.reservations.group(reservation.group_id)
        yield from shared_draws.detach_all(state, ending)
    for each in ending:
        is_at_risk = each.event.reservation_id in state.reservations.at_risk
        yield from end_reservation(state, each, BROKEN if is_at_risk else COMPLETED)


def end_group(state: State, group: list[Reservation], reason: str) -> Generator[Event]:
    """End all nodes of a reservation."""
    yield from shared_draws.detach_all(state, group)
    for reservation in group:
        yield from end_reservation(state, reservation, reason)
