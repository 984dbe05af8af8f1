"""Name the late reservation behind a rejection or a blocker, and the quota that it awaits."""

from raftalloc.core import work
from raftalloc.core.model.events import Queued
from raftalloc.core.model.rejections.record import LateReservation
from raftalloc.core.quota import checks
from raftalloc.core.scheduler.reservations.booking.quota import check_booked_quota
from raftalloc.core.state.quotas.tenancy import in_tenant
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def find_late(state: State, subject_id: int) -> LateReservation | None:
    """Describe a reservation, given by its own ID or that of its template, if it is late."""
    for reservation in _late(state):
        booking = reservation.event
        if subject_id in (booking.reservation_id, reservation.group_id, booking.template_id):
            return _describe(state, reservation)
    return None


def find_keeper(
    state: State, request: Queued, quota: str, kind: str, rule: str
) -> LateReservation | None:
    """Describe the first late reservation in a request's tenant that keeps a kind under a quota rule."""
    agent = checks.limited_agent(state, request, rule)
    if not kind or (agent and not state.rules.late_bookings_keep_quota):
        return None
    for reservation in work.counted(_late(state), 10):
        booking = reservation.event
        if (
            quota in state.tenant_names(booking.agent_type)
            and in_tenant(state, request.tenant, booking.agent_type)
            and (agent is None or agent.owns(state, booking.agent_id, booking.agent_type))
            and state.kinds.column(kind) in (each.slot for each in state.to_bookings(reservation))
        ):
            return _describe(state, reservation)
    return None


def _late(state: State) -> list[Reservation]:
    return [state.reservations.by_id[each] for each in state.reservations.late_ids(state.now_ms)]


def _describe(state: State, reservation: Reservation) -> LateReservation:
    number = reservation.event.template_id or reservation.group_id
    shortage = check_booked_quota(state, reservation)
    quota = shortage.subject if shortage else reservation.event.agent_type
    is_per_agent = shortage is not None and shortage.field == checks.REJECTION_FIELDS[checks.AGENT]
    return LateReservation(number, state.templates.name(number), quota, is_per_agent)
