"""Take a node or provider out of service for a future window.

A maintenance window is a reservation of the whole node that has no draws and is charged to no quota. It
is always accepted, and placement then admits only work that ends in time. A drain clears the rest:

    booked           other reservations move, or are at risk
    start - 5 min    allocations that would outlast the start migrate, where they fit
    start - grace    the remaining ones get a preemption notice, whatever their priority
    start            the node is cordoned, with the window's end as its deadline
    end              the node returns, unless an operator has cordoned or drained it meanwhile

A reservation that begins before the window and fits nowhere else keeps the node until the notices.
"""

from collections.abc import Iterator

from raftalloc.core import work
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.migration.drains import evacuate
from raftalloc.core.decide.migration.moves import MIGRATION_MS, build_retimed_event, undo_migration
from raftalloc.core.decide.reservations import guarantees
from raftalloc.core.decide.reservations.relocation import plan_move
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import CRITICAL, Drain, Origin
from raftalloc.core.model.events import (
    CORDONED,
    LOST,
    MAINTENANCE,
    READY,
    REPLACED,
    Event,
    NodeContactChanged,
    NodeStateChanged,
    ReservationChanged,
    ReservationChecked,
    ReservationEnded,
    ReservationMade,
    ReservationOpened,
)
from raftalloc.core.model.fleet.drains import RETRY_MS
from raftalloc.core.model.quantities import DEVICE_UNITS, Vector
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.preemption.eligibility import Gangs, column
from raftalloc.core.preemption.notices import build_preempting_event
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.core.state.reservations.table import RESERVATIONS_MAX, Reservation
from raftalloc.core.state.root import State


def schedule_window(state: State, command: Drain, origin: Origin) -> Decision:
    """Book a maintenance window, which replaces those that it overlaps. A repeat changes nothing."""
    node_id = command.node_id
    row = state.fleet.row(node_id)
    start_ms = command.start_ms or state.now_ms
    end_ms = start_ms + command.duration_ms
    if rejection := _check_window(state, node_id, start_ms, end_ms):
        return rejection
    demand, devices = _whole(state, row)
    for window in state.reservations.maintenance_on(node_id):
        booked = window.event
        if (booked.start_ms, booked.end_ms, booked.in_place) == (
            start_ms,
            end_ms,
            not command.moves,
        ):
            return Outcome(DONE, booked.reservation_id)
    for window in state.reservations.maintenance_on(node_id):
        if window.overlaps(start_ms, end_ms):
            yield from end_window(state, window, REPLACED)
    reservation_id = state.next_id
    yield ReservationMade(
        reservation_id=reservation_id,
        agent_id="",
        agent_type=ROOT,
        workflow_id="maintenance",
        principal=origin.principal,
        priority=CRITICAL,
        demand=demand,
        node_id=node_id if state.fleet.is_node[row] else "",
        suppliers=(node_id,) * len(demand),
        devices=devices,
        start_ms=start_ms,
        end_ms=end_ms,
        maintenance=True,
        in_place=not command.moves,
    )
    yield from check_window(state, state.reservations.by_id[reservation_id])
    return Outcome(DONE, reservation_id)


def _check_window(state: State, node_id: str, start_ms: int, end_ms: int) -> Rejection | None:
    row = state.fleet.row(node_id)
    if row < 0:
        return Rejection(rejections.UNKNOWN_NODE, "node_id", node_id)
    if state.pools.is_retired(node_id):
        return Rejection(rejections.NODE_STATE, "stage", node_id)
    if not state.fleet.matrix.capacity[row].any():
        return Rejection(rejections.NODE_STATE, "capacity", node_id)
    if end_ms <= state.now_ms:
        late = (("late_ms", state.now_ms - start_ms),)
        return Rejection(rejections.WINDOW_PAST, "start_ms", "", late)
    if len(state.reservations.by_id) >= RESERVATIONS_MAX:
        limit = (("limit", RESERVATIONS_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "node_id", "reservations", limit)
    return None


def _whole(state: State, row: int) -> tuple[Vector, Vector]:
    """Return all the amounts and GPUs of a fleet row."""
    node = state.fleet.registered[row]
    assert node is not None, "a fleet row in use has no registration"
    demand = tuple((kind, amount) for kind, amount in node.capacity if amount)
    return demand, tuple((str(number), DEVICE_UNITS) for number in range(len(node.devices)))


def _node_id(window: Reservation) -> str:
    return window.event.suppliers[0]


def follow_capacity(state: State, node_id: str) -> Iterator[Event]:
    """Keep a node's windows as large as the node, after it has registered again."""
    for window in state.reservations.maintenance_on(node_id):
        booked = window.event
        demand, devices = _whole(state, state.fleet.row(node_id))
        if demand and (demand, devices) != (booked.demand, booked.devices):
            suppliers = (node_id,) * len(demand)
            yield ReservationChanged(
                booked.reservation_id, demand, suppliers, devices, booked.end_ms, booked.demand
            )


def check_window(state: State, window: Reservation) -> Iterator[Event]:
    """Take the steps that are due, and set the window's timer."""
    if window.until_ms > state.now_ms:
        yield from _clear_reservations(state, window)
        if state.now_ms >= _migration_ms(state, window):
            yield from _clear_allocations(state, window)
    next_ms = _next_check_ms(state, window)
    if next_ms != window.check_ms:
        yield ReservationChecked(window.event.reservation_id, next_ms)


def _migration_ms(state: State, window: Reservation) -> int:
    """Return when migrations begin. They precede the notices, however long the grace period is."""
    return min(window.event.start_ms - MIGRATION_MS, state.notice_ms(window))


def _next_check_ms(state: State, window: Reservation) -> int:
    """Return the time of the next step, or of a retry if something is still in the way."""
    now_ms = state.now_ms
    times = [_migration_ms(state, window), state.notice_ms(window)]
    if state.reservations.in_way_of(window):
        times.append(now_ms + guarantees.retry_delay_ms(state, window.event.start_ms))
    is_occupied = state.allocations.supplier_index.rows(state.fleet.row(_node_id(window)))
    if is_occupied and now_ms >= _migration_ms(state, window):
        times.append(now_ms + RETRY_MS)
    return min((at_ms for at_ms in times if now_ms < at_ms < window.until_ms), default=0)


def _clear_reservations(state: State, window: Reservation) -> Iterator[Event]:
    """Move the reservations in the way. One that opens earlier takes only free capacity until it must go."""
    node_id = _node_id(window)
    is_migrating = state.now_ms >= _migration_ms(state, window)
    for rival in work.counted(state.reservations.in_way_of(window)):
        rival_id = rival.event.reservation_id
        # Draws stay behind in a move, and would take capacity twice until they end.
        has_draws = state.allocations.by_reservation.get(rival_id)
        may_move = (is_migrating or not has_draws) and rival_id not in state.allocations.victims
        if max(rival.event.start_ms, state.now_ms) >= state.notice_ms(window):
            yield from guarantees.relocate(state, rival, node_id, MAINTENANCE)
        elif may_move and (moved := plan_move(state, rival, (node_id,))):
            yield moved


def _clear_allocations(state: State, window: Reservation) -> Iterator[Event]:
    start_ms = window.event.start_ms
    notice_ms = state.notice_ms(window)
    # A timer that fires a little late must not delay the window.
    is_on_time = state.now_ms < start_ms and window.check_ms == notice_ms
    deadline_ms = max(start_ms, state.now_ms if is_on_time else state.grace_end_ms)
    row = state.fleet.row(_node_id(window))
    if not (window.event.in_place or row in state.fleet.drains):
        ids = _overstaying_ids(state, row, deadline_ms) + _imposed_ids(state, row, start_ms)
        yield from evacuate(state, row, ids, deadline_ms, may_wait=False)
    if state.now_ms >= notice_ms:
        yield from _give_notice(state, window, row, deadline_ms)


def _overstaying_ids(state: State, supplier: int, deadline_ms: int) -> list[int]:
    """Return the allocations on a fleet row that nothing ends by a deadline."""
    allocations = state.allocations

    def leaves_in_time(row: int) -> bool:
        ends = (allocations.get(row, name) for name in ("ends_ms", "preempt_ms", "migrate_ms"))
        return any(0 < at_ms <= deadline_ms for at_ms in ends)

    ids = work.counted(allocations.ids_on_supplier(supplier), 3)
    return [each for each in ids if not leaves_in_time(allocations.row(each))]


def _imposed_ids(state: State, supplier: int, start_ms: int) -> list[int]:
    """Return the allocations that end only for a window. `preemption.imposed_ends` gives their notices."""
    get = state.allocations.get
    rows = work.counted(state.allocations.supplier_index.rows(supplier), 2)
    is_ahead = start_ms > state.now_ms
    return [
        get(row, "id")
        for row in rows
        if is_ahead and get(row, "end_imposed") and get(row, "ends_ms") == start_ms
    ]


def _give_notice(
    state: State, window: Reservation, supplier: int, deadline_ms: int
) -> Iterator[Event]:
    """Preempt the allocations that stay, with their gangs. A migration ends on the side that is leaving."""
    allocations = state.allocations
    for allocation_id in work.counted(_overstaying_ids(state, supplier, deadline_ms), 5):
        row = allocations.row(allocation_id)
        if original_id := allocations.get(row, "replaces"):
            yield from undo_migration(state, original_id, row)
    victims = []
    for allocation_id in work.counted(_overstaying_ids(state, supplier, deadline_ms), 5):
        row = allocations.row(allocation_id)
        if allocations.get(row, "replacement"):
            yield build_retimed_event(state, row, deadline_ms)
        else:
            victims.append(row)
    if victims:
        victims = Gangs(state, column(state, "id") > 0).with_stranded(victims)
    for row in sorted(dict.fromkeys(victims), key=lambda row: allocations.get(row, "id")):
        if not 0 < allocations.get(row, "preempt_ms") <= deadline_ms:
            yield build_preempting_event(state, row, window.event.reservation_id, deadline_ms)


def open_window(state: State, window: Reservation) -> Iterator[Event]:
    """Cordon the node until the window's end, unless an operator has taken it out of service."""
    yield from check_window(state, window)
    yield ReservationOpened(window.event.reservation_id)
    fleet = state.fleet
    node_id = _node_id(window)
    row = fleet.row(node_id)
    is_in_service = fleet.states[row] in (READY, LOST) or fleet.returns_ms(row)
    if is_in_service and window.until_ms > state.now_ms:
        was_lost = fleet.states[row] == LOST
        yield NodeStateChanged(node_id, CORDONED, window.until_ms)
        if was_lost:  # The state no longer shows it.
            yield NodeContactChanged(node_id, lost=True)


def end_window(state: State, window: Reservation, reason: str) -> Iterator[Event]:
    """End a window. If that is early, abort the migrations that it began and return the node."""
    booked = window.event
    allocations = state.allocations
    node_id = _node_id(window)
    supplier = state.fleet.row(node_id)
    if _migration_ms(state, window) <= state.now_ms and supplier not in state.fleet.drains:
        last_deadline_ms = max(booked.start_ms, state.grace_end_ms)
        for allocation_id in work.counted(allocations.ids_on_supplier(supplier), 3):
            row = allocations.row(allocation_id)
            if (
                row >= 0
                and booked.start_ms <= allocations.get(row, "migrate_ms") <= last_deadline_ms
            ):
                replacement = allocations.row(allocations.get(row, "replacement"))
                if replacement >= 0:
                    yield from undo_migration(state, allocation_id, replacement)
    yield ReservationEnded(booked.reservation_id, reason, booked.agent_id, booked.workflow_id)
    if window.open and state.fleet.returns_ms(supplier) == window.until_ms:
        yield from return_node(state, node_id)


def return_node(state: State, node_id: str) -> Iterator[Event]:
    """Put a node back in service. One that has not reported since its restart is lost."""
    is_lost = state.fleet.row(node_id) in state.fleet.lost_ms
    yield NodeStateChanged(node_id, LOST if is_lost else READY)
