"""Book, open and cancel reservations.

`scheduler.reservations.booking` searches for a window and suppliers; this module records the
result. `templates` handles the reservations that are booked later, and `guarantees` those at risk.
A booking plan has one reservation slot for each node.
"""

from collections.abc import Generator, Sequence

from raftalloc.core.access import protection
from raftalloc.core.decide.allocations import Decision, to_queued
from raftalloc.core.decide.reservations import (
    early_close,
    guarantees,
    maintenance,
    moving_aside,
    rules1,
    rules5,
)
from raftalloc.core.decide.reservations.ending import end_group
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate, CancelReservation, Origin, Reserve
from raftalloc.core.model.events import (
    AWAITING_CAPACITY,
    AWAITING_NODE,
    AWAITING_QUOTA,
    CANCELLED,
    Event,
    Promised,
    ReservationAtRisk,
    ReservationDefined,
    ReservationEnded,
    ReservationMade,
    ReservationOpened,
    Unpromised,
)
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.pools import node_templates
from raftalloc.core.placement.reservations import (
    compile_reserved,
    placement_ids,
)
from raftalloc.core.preemption.for_reservation import evictable_rows
from raftalloc.core.scheduler.backfill.planning import plan_all_lanes_ahead
from raftalloc.core.scheduler.grants import ensure_quota
from raftalloc.core.scheduler.order.overdue import overdue_slots
from raftalloc.core.scheduler.reservations.booking.budgets import check_booking
from raftalloc.core.scheduler.reservations.booking.search import (
    Plan,
    Planner,
    check_reservation_limit,
)
from raftalloc.core.state.quotas.tenancy import check_not_deleted, tenant_of
from raftalloc.core.state.reservations.bookings import FOREVER_MS
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def reserve(state: State, command: Reserve, origin: Origin) -> Decision:
    """Book a reservation if quota, capacity and budgets allow it.

    It starts at `start_ms` (0 for now), or with `earliest` at the first time from then on that fits.
    """
    if 0 < command.start_ms < state.now_ms and not command.earliest:
        late = (("late_ms", state.now_ms - command.start_ms),)
        return Rejection(rejections.WINDOW_PAST, "start_ms", "", late)
    if rejection := check_not_deleted(state, origin.principal, command.agent_type):
        return rejection
    if rejection := check_reservation_limit(state, 1):
        return rejection
    yield from plan_overdue_starts(state, command)
    planner = build_planner(state, command, origin.principal)
    if isinstance(planner, Rejection):
        return planner
    plan = admit(state, command, plan_window(state, planner, command), origin.principal)
    if isinstance(plan, Rejection):
        return plan
    reservation_id = yield from book(state, command, plan, origin.principal)
    return Outcome(DONE, reservation_id, len(plan.slots))


def plan_window(
    state: State, planner: Planner, command: Reserve, end_ms: int = 0
) -> Plan | Rejection:
    """Plan a command's single window. `end_ms` overrides the duration of one with a fixed start."""
    start_ms = max(command.start_ms, state.now_ms)
    if command.earliest:
        plan = moving_aside.plan_earliest(state, planner, start_ms)
    else:
        plan = moving_aside.plan_at(state, planner, start_ms, end_ms)
    return plan if isinstance(plan, Plan) else planner.blame_backlog(plan, start_ms, end_ms)


def plan_overdue_starts(state: State, command: Reserve) -> list[Promised | Unpromised]:
    """Plan the starts of the requests that a new reservation must not overtake (see `PlansAhead`).

    Planning is lazy, so they may have no plan yet.
    """
    buckets = state.queue.buckets
    ageing_ms = state.queue.settings.ageing_ms
    has_waited = (buckets.queued_ms <= state.now_ms - ageing_ms) & (ageing_ms > 0)
    long_ahead = (buckets.priority > command.priority) & has_waited & state.rules.waited_plans_first
    if not (overdue_slots(state) | long_ahead).any():
        return []
    # Unknown kinds cannot be planned. `build_planner` rejects them afterwards.
    known = tuple(
        (kind, amount) for kind, amount in command.demand if state.kinds.column(kind) >= 0
    )
    # Planning takes a request, so this one stands in for the reservation. It is never queued.
    request = Allocate(
        command.agent_id,
        command.agent_type,
        workflow_id="",
        priority=command.priority,
        demand=known,
    )
    return plan_all_lanes_ahead(state, to_queued(state, request, Origin()))


def build_planner(
    state: State, command: Reserve, principal: str, template_id: int = 0
) -> Planner | Rejection:
    """Prepare the search for a window and suppliers, or reject an unknown kind.

    `template_id` is the template that books, or 0 for a new reservation, which will get the next ID.
    """
    demand = compile_reserved(state, command, command.demand)
    if not isinstance(demand, Demand):  # It is the name of the unknown kind.
        return Rejection(rejections.UNKNOWN_KIND, f"resources.{demand}", demand)
    tenant = tenant_of(state, principal, command.agent_type)
    evictable = evictable_rows(state, command.priority)
    return Planner(state, command, demand, evictable, tenant, template_id or state.next_id)


def admit(
    state: State,
    command: Reserve,
    plan: Plan | Rejection,
    principal: str,
    replaced: Sequence[Reservation] = (),
) -> Plan | Rejection:
    """Return the plan, or a rejection if it exceeds the principal's limit on reserved time or a cost budget.

    `replaced` has the bookings that were ended for it.
    """
    if isinstance(plan, Rejection):
        return plan
    return (
        protection.check_window(state, command, principal, (plan.start_ms, plan.end_ms))
        or check_booking(state, command, plan, replaced)
        or plan
    )


def book(
    state: State,
    command: Reserve,
    plan: Plan,
    principal: str,
    template_id: int = 0,
    group_id: int = 0,
) -> Generator[Event, None, int]:
    """Make one reservation for each node of a plan, and return the first ID.

    A reservation begins at risk if its pool has yet to add its node, or if an allocation without an
    end time is in its way. With `group_id`, the nodes join an existing reservation.
    """
    yield from plan.moves
    yield from ensure_quota(state, command.agent_type)
    first_id = state.next_id
    # An empty demand books whole nodes. With the rule `elastic_whole_nodes`, those of an elastic pool
    # are marked, so that the booking can shrink to the size that the machine really has.
    is_elastic = state.rules.elastic_whole_nodes and command.pool in node_templates(state).indexes
    for reservation_id, (resources, placement) in enumerate(plan.slots, first_id):
        node_id, suppliers, devices = placement_ids(state, resources, placement)
        yield ReservationMade(
            reservation_id=reservation_id,
            agent_id=command.agent_id,
            agent_type=command.agent_type,
            workflow_id=command.workflow_id,
            principal=principal,
            priority=command.priority,
            demand=resources,
            node_id=node_id,
            suppliers=suppliers,
            devices=devices,
            start_ms=plan.start_ms,
            end_ms=0 if plan.end_ms == FOREVER_MS else plan.end_ms,
            gpu_models=command.gpu_models,
            constraints=command.constraints,
            pool=command.pool,
            group_id=group_id or (first_id if len(plan.slots) > 1 else 0),
            shared_with=command.shared_with,
            idle_ms=command.idle_ms,
            template_id=template_id,
            whole_node=is_elastic and not command.demand,
        )
        owner = command.agent_id, command.workflow_id
        if plan.awaits_quota:
            # The node comes last, because a reservation remembers only its latest risk.
            for supplier in sorted(dict.fromkeys(suppliers), key=node_id.__eq__):
                yield ReservationAtRisk(reservation_id, AWAITING_QUOTA, *owner, supplier)
            continue
        if not all(suppliers):  # A node that does not exist yet has an empty ID.
            yield ReservationAtRisk(reservation_id, AWAITING_NODE, *owner, "")
        # For each slot, the suppliers on which work without an end is in the way.
        if plan.occupied:
            for row in plan.occupied[reservation_id - first_id]:
                yield ReservationAtRisk(
                    reservation_id, AWAITING_CAPACITY, *owner, state.fleet.ids[row]
                )
    return first_id


def check_reservation(state: State, reservation: Reservation) -> Generator[Event]:
    """Do what is due at a reservation's timer."""
    if reservation.event.maintenance:
        yield from maintenance.check_window(state, reservation)
    else:
        yield from guarantees.check_reservation(state, reservation)


def open_reservation(state: State, reservation: Reservation) -> Generator[Event]:
    """Open a reservation, first relocating it if necessary."""
    reservation_id = reservation.event.reservation_id
    if reservation.event.maintenance:
        yield from maintenance.open_window(state, reservation)
        return
    if state.rules.guaranteed_reservations:
        yield from guarantees.check_reservation(state, reservation)
    elif not rules1.can_open(state, reservation):
        yield from rules1.relocate_reservation(state, reservation)
    if reservation_id in state.reservations.by_id:  # A failed relocation has ended it.
        yield ReservationOpened(reservation_id)


def cancel_reservation(
    state: State, command: CancelReservation, origin: Origin, operator: str = ""
) -> Decision:
    """End a reservation early, for its owner or an `operator`. For a template, end its bookings too."""
    reservations = state.reservations
    reservation_id = command.reservation_id
    # The ID names a reservation or a template. An unnamed conditional template is dropped once it is
    # booked, but its ID still finds the booking. `groups` has a list of nodes for each window to end.
    template = state.templates.by_id.get(reservation_id)
    groups = reservations.booked_by(reservation_id)
    if reservation_id in reservations.by_id:
        groups = [reservations.resolve(reservation_id)]
    owner: ReservationDefined | ReservationMade
    if template:
        owner = template.event
    elif groups:
        owner = groups[0][0].event
    else:
        return Rejection(rejections.UNKNOWN_RESERVATION, "id", str(reservation_id))
    if owner.principal != origin.principal:
        return Rejection(rejections.WRONG_OWNER, "id", f"reservation {reservation_id}")
    for group in groups:
        if state.rules.early_close_notices:
            yield from early_close.release_draws(state, group, operator or origin.principal)
        else:
            yield from rules5.end_fallbacks(state, group)
        yield from end_group(state, group, CANCELLED)
    # A series, or a template that is not booked yet.
    if reservation_id in state.templates.by_id:
        yield ReservationEnded(reservation_id, CANCELLED, owner.agent_id, owner.workflow_id)
    return Outcome(DONE, reservation_id, 1)
