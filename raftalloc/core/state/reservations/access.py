"""Decide which reservations a request may name."""

from __future__ import annotations

from typing import Final

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.events import ReservationDefined, ReservationMade
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.root import State

UNKNOWN_NAME: Final = -1
"""The ID of a name that stands for no reservation."""


def may_draw(
    state: State, booking: ReservationMade | ReservationDefined, principal: str, agent_type: str
) -> bool:
    """Admit the owner, the quotas that it is shared with and, if it has a name, its own quota."""
    if booking.principal == principal:
        return True
    name = (
        state.templates.name(booking.template_id)
        if isinstance(booking, ReservationMade)
        else booking.name
    )
    quotas = (*booking.shared_with, booking.agent_type) if name else booking.shared_with
    return any(each in quotas for each in state.tenant_names(agent_type))


def resolve_name(state: State, command: Allocate, principal: str) -> int:
    """Return the ID for a name: that of the nearest quota, or else the oldest that may be used."""
    by_quota = state.templates.by_name.get(command.reservation, {})
    for quota in state.tenant_names(command.agent_type):
        if quota in by_quota:
            return by_quota[quota].event.reservation_id
    events = (each.event for each in work.counted(by_quota.values(), 5))
    usable = (each for each in events if may_draw(state, each, principal, command.agent_type))
    return min((each.reservation_id for each in usable), default=UNKNOWN_NAME)


def find_booking(state: State, command: Allocate, principal: str) -> tuple[Vector, int] | None:
    """Return the amounts and window length (0 if endless) of the reservation that a draw may use."""
    reservation_id = command.reservation_id or resolve_name(state, command, principal)
    found = state.templates.by_id.get(reservation_id) or state.reservations.by_id.get(
        reservation_id
    )
    if found is None or not may_draw(state, event := found.event, principal, command.agent_type):
        return None
    if isinstance(event, ReservationMade):
        return event.demand, max(0, event.end_ms - event.start_ms)
    return event.demand, event.duration_ms


def unknown_name_rejection(command: Allocate) -> Rejection:
    return Rejection(rejections.UNKNOWN_RESERVATION, "reservation", command.reservation)
