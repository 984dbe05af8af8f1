"""Decide which reservations a request may draw from.

A request gives an ID or a name. An ID can stand for a booked reservation (`ReservationMade`) or for a
template that books them (`ReservationDefined`); a `booking` here is either event. A template is a
recurring, conditional or named reservation. Only templates have names.
"""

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
    """Return whether a caller may allocate from a reservation.

    The principal that made it may, and so may any agent type under a quota that it is shared with. A
    named reservation is also open to the subtree of its own quota.
    """
    if isinstance(booking, ReservationMade) and booking.maintenance:
        return False
    if booking.principal == principal:
        return True
    quotas = booking.shared_with
    if _name(state, booking):
        quotas = (*quotas, booking.agent_type)
    # `tenant_names` gives the agent type and the quotas above it.
    return any(quota in quotas for quota in state.tenant_names(agent_type))


def _name(state: State, booking: ReservationMade | ReservationDefined) -> str:
    """Return a template's name, or that of the template that booked a reservation; empty if none."""
    if isinstance(booking, ReservationMade):
        return state.templates.name(booking.template_id)
    return booking.name


def resolve_name(state: State, command: Allocate, principal: str) -> int:
    """Return the ID of the reservation that a request names, or `UNKNOWN_NAME`.

    Names are unique only within a quota. The request's own quota wins, then its nearest ancestor,
    then the oldest reservation that the caller may draw from.
    """
    by_quota = state.templates.by_name.get(command.reservation, {})
    # These need no `may_draw` check: a named reservation is open to its own quota's subtree.
    for quota in state.tenant_names(command.agent_type):
        if quota in by_quota:
            return by_quota[quota].event.reservation_id
    usable_ids = [
        template.event.reservation_id
        for template in work.counted(by_quota.values(), 5)
        if may_draw(state, template.event, principal, command.agent_type)
    ]
    return min(usable_ids, default=UNKNOWN_NAME)  # IDs ascend, so the lowest is the oldest.


def find_booking(state: State, command: Allocate, principal: str) -> tuple[Vector, int] | None:
    """Return the amounts and window length (0 if endless) of the reservation that a request gives.

    Return None if it does not exist, or if the caller may not draw from it.
    """
    reservation_id = command.reservation_id or resolve_name(state, command, principal)
    template = state.templates.by_id.get(reservation_id)
    reservation = template or state.reservations.by_id.get(reservation_id)
    if reservation is None:
        return None
    event = reservation.event
    if not may_draw(state, event, principal, command.agent_type):
        return None
    if isinstance(event, ReservationMade):
        return event.demand, max(0, event.end_ms - event.start_ms)  # `end_ms` is 0 if endless.
    return event.demand, event.duration_ms


def unknown_name_rejection(command: Allocate) -> Rejection:
    return Rejection(rejections.UNKNOWN_RESERVATION, "reservation", command.reservation)
