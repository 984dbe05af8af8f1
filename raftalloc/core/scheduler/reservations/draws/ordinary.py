"""Treat a draw as an ordinary request for its unreserved kinds (the rule `ordinary_draws`)."""

from collections.abc import Container

from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import NODE
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.root import State

HAS_FLEET_PARTS = True
"""Unreserved kinds queue, get plans and victims, and can be extended and resized. See `fleet_parts`."""
FOLLOWS_WINDOWS = True
"""A draw waits for an occurrence that fits it whole, and a fallback follows its window's end."""


def needs_fleet(state: State, queued: Queued) -> bool:
    """Return whether a request has kinds that the reservation which it names lacks."""
    booking = state.find_reservation(queued.reservation_id)
    if booking is None:
        return False
    group = state.reservations.find_group(queued.reservation_id)
    reserved = group.amounts.reserved.keys() if group else dict(booking.demand).keys()
    if not reserved:  # A template for whole nodes has no amounts until it is booked.
        return any(state.kinds.scope(kind) != NODE for kind, _ in queued.demand)
    return any(kind not in reserved for kind, _ in queued.demand)


def drawn_kinds(_state: State, reserved: Container[str]) -> Container[str]:
    """Return the kinds that a sharer must get from a reservation, and not from the fleet."""
    return reserved


def has_claim(state: State, queued: Queued) -> bool:
    """Return whether a request has victims. They must not end in vain, so it waits for no other draw."""
    return queued.request_id in state.planned_starts.claims


def unreserved_end_ms(state: State, row: int) -> int:
    """Return the time until which a draw keeps its unreserved kinds, unless its window closes first."""
    return state.allocations.get(row, "ends_ms") or FOREVER_MS
