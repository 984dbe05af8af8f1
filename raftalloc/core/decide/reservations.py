"""Book, open, relocate and end reservations."""

from __future__ import annotations

from collections.abc import Generator

from raftalloc.core.decide import guarantees
from raftalloc.core.decide.allocations import Decision, build_ended_event
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import BEST_FIT, CancelReservation, Origin, Reserve
from raftalloc.core.model.events import (
    BROKEN,
    CANCELLED,
    COMPLETED,
    RESERVATION_ENDED,
    Event,
    ReservationEnded,
    ReservationMade,
    ReservationMoved,
    ReservationOpened,
)
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.rules import RULES_2
from raftalloc.core.placement.demand import Demand, compile_demand
from raftalloc.core.placement.filters import max_members_when_empty
from raftalloc.core.placement.reservations import (
    agent_usage_of,
    charged_at,
    place_reservation,
    placement_ids,
)
from raftalloc.core.preemption.for_reservation import evictable_rows
from raftalloc.core.quota import checks
from raftalloc.core.quota.checks import Charge, booked_peak
from raftalloc.core.scheduler.admission import check_agent_type, ensure_quota
from raftalloc.core.scheduler.rejections import (
    capacity_rejection,
    quota_rejection,
    unsatisfiable_rejection,
)
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.quotas import NO_LIMIT
from raftalloc.core.state.reservations import RESERVATIONS_MAX, SERVING_STATES, Reservation
from raftalloc.core.state.root import State


def reserve(state: State, command: Reserve, origin: Origin) -> Decision:
    """Book a reservation on the best-fitting rows if quota and capacity allow it."""
    if command.start_ms < state.now_ms:
        late = (("late_ms", state.now_ms - command.start_ms),)
        return Rejection(rejections.WINDOW_PAST, "start_ms", "", late)
    if len(state.reservations.by_id) >= RESERVATIONS_MAX:
        limit = (("limit", RESERVATIONS_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "workflow_id", "reservations", limit)
    demand = compile_demand(
        state, command.demand, command.gpu_models, command.constraints, BEST_FIT
    )
    if not isinstance(demand, Demand):
        return Rejection(rejections.UNKNOWN_KIND, f"resources.{demand}", demand)
    end_ms = command.start_ms + command.duration_ms
    evictable = evictable_rows(state, command.priority)
    rejection = (
        check_agent_type(state, command.agent_type)
        or _check_limits(state, command.agent_type, demand, command.start_ms, end_ms, evictable)
        or _check_spec_rules(state, command, demand, end_ms, evictable)
    )
    if rejection is not None:
        return rejection
    placement = place_reservation(state, demand, command.start_ms, end_ms)
    if placement is None and len(evictable):
        placement = place_reservation(state, demand, command.start_ms, end_ms, ended=evictable)
    if placement is None:
        if max_members_when_empty(state, demand) < 1:
            return unsatisfiable_rejection(state, demand, 1)
        return capacity_rejection(state, demand, 1)
    yield from ensure_quota(state, command.agent_type)
    reservation_id = state.next_id
    node_id, suppliers, devices = placement_ids(state, command.demand, placement)
    yield ReservationMade(
        reservation_id=reservation_id,
        agent_id=command.agent_id,
        agent_type=command.agent_type,
        workflow_id=command.workflow_id,
        principal=origin.principal,
        priority=command.priority,
        demand=command.demand,
        node_id=node_id,
        suppliers=suppliers,
        devices=devices,
        start_ms=command.start_ms,
        end_ms=end_ms,
        gpu_models=command.gpu_models,
        constraints=command.constraints,
    )
    return Outcome(DONE, reservation_id, 1)


def _check_limits(
    state: State, agent_type: str, demand: Demand, start_ms: int, end_ms: int, evictable: Column
) -> Rejection | None:
    """Check limits against overlapping bookings and usage that lasts into the window."""
    quotas = state.quotas
    for row in quotas.chain(quotas.charged_row(agent_type)):
        for column, amount in demand.parts:
            limit = int(quotas.limit[row, column])
            if limit == NO_LIMIT or row in quotas.soft:
                continue
            usage = charged_at(state, row, column, start_ms, evictable)
            usage += booked_peak(state, row, column, start_ms, end_ms)
            if usage + amount > limit:
                return quota_rejection(state, row, column, amount, usage)
    return None


def _check_spec_rules(
    state: State, command: Reserve, demand: Demand, end_ms: int, evictable: Column
) -> Rejection | None:
    """Check borrowing and per-agent limits for the reservation's window."""
    if not state.quotas.specs:
        return None

    def usage_in_window(row: int, column: int) -> int:
        booked = booked_peak(state, row, column, command.start_ms, end_ms)
        return booked + charged_at(state, row, column, command.start_ms, evictable)

    def agent_booked(column: int) -> int:
        kind, booked = state.kinds.names[column], state.reservations.upcoming()
        agent_bookings = [
            reservation.event
            for reservation in booked
            if reservation.event.agent_id == command.agent_id
        ]
        relief = agent_usage_of(state, command.agent_id, command.agent_type, column, evictable)
        return sum(dict(booking.demand).get(kind, 0) for booking in agent_bookings) - relief

    charge = Charge(command.agent_type, command.agent_id, demand.parts, 1, end_ms)
    shortfall = checks.check_reservation(state, charge, usage_in_window, agent_booked)
    return checks.to_rejection(state, shortfall) if shortfall else None


def can_open(state: State, reservation: Reservation) -> bool:
    """Return whether a reservation's booked rows can supply it now."""
    booking, fleet = reservation.event, state.fleet
    for (kind, amount), supplier in zip(booking.demand, booking.suppliers, strict=True):
        row = fleet.row(supplier)
        if row < 0 or fleet.states[row] not in SERVING_STATES:
            return False
        if fleet.matrix.free[row, state.kinds.column(kind)] < amount:
            return False
    node = fleet.row(booking.node_id)
    return all(int(fleet.device_free[node, int(d)]) >= amount for d, amount in booking.devices)


def open_reservation(state: State, reservation: Reservation) -> Generator[Event, None, None]:
    """Open a reservation, first relocating it if necessary."""
    reservation_id = reservation.event.reservation_id
    if state.rules_version >= RULES_2:
        yield from guarantees.check_reservation(state, reservation)
    elif not can_open(state, reservation):
        yield from relocate_reservation(state, reservation)
    if reservation_id in state.reservations.by_id:
        yield ReservationOpened(reservation_id)


def relocate_reservation(state: State, reservation: Reservation) -> Generator[Event, None, None]:
    """Under rules version 1, move a reservation, or end it as `BROKEN` if open or unplaceable."""
    booking = reservation.event
    placement = None
    if not reservation.open:
        demand = compile_demand(
            state, booking.demand, booking.gpu_models, booking.constraints, BEST_FIT
        )
        assert isinstance(demand, Demand), "a reservation has an unknown resource kind"
        start_ms = max(booking.start_ms, state.now_ms)
        placement = place_reservation(
            state, demand, start_ms, booking.end_ms, moving_id=booking.reservation_id
        )
    if placement is None:
        yield from end_reservation(state, reservation, BROKEN)
        return
    yield ReservationMoved(booking.reservation_id, *placement_ids(state, booking.demand, placement))


def end_reservation(
    state: State, reservation: Reservation, reason: str
) -> Generator[Event, None, None]:
    """End the allocations drawn from a reservation, then the reservation itself."""
    booking = reservation.event
    for allocation_id in state.allocations.ids_in_reservation(booking.reservation_id):
        yield build_ended_event(state, state.allocations.row(allocation_id), RESERVATION_ENDED)
    yield ReservationEnded(booking.reservation_id, reason, booking.agent_id, booking.workflow_id)


def complete_reservation(state: State, reservation: Reservation) -> Generator[Event, None, None]:
    """End a reservation that has reached its end time."""
    is_at_risk = reservation.event.reservation_id in state.reservations.at_risk
    yield from end_reservation(state, reservation, BROKEN if is_at_risk else COMPLETED)


def cancel_reservation(state: State, command: CancelReservation, origin: Origin) -> Decision:
    """End a reservation early at its owner's request."""
    reservation = state.reservations.by_id.get(command.reservation_id)
    reservation_id = str(command.reservation_id)
    if reservation is None:
        return Rejection(rejections.UNKNOWN_RESERVATION, "id", reservation_id)
    if reservation.event.principal != origin.principal:
        return Rejection(rejections.WRONG_OWNER, "id", f"reservation {reservation_id}")
    yield from end_reservation(state, reservation, CANCELLED)
    return Outcome(DONE, command.reservation_id, 1)
