"""Route each event to the handler that applies it.

Handlers make no decisions: the event carries everything they need. They assert that it is
consistent with the state, because a mismatch means a bug or a corrupt log and must stop the
replica.
"""

from __future__ import annotations

from typing import assert_never

from raftalloc.core.evolve import quotas
from raftalloc.core.evolve.allocations import (
    ended,
    forget_shares,
    granted,
    leader_took,
    renewed,
    resized,
)
from raftalloc.core.evolve.node_load import node_measured
from raftalloc.core.evolve.queue import (
    ahead,
    leave_queue,
    moving,
    order_changed,
    past_reset,
    remember,
    time_passed,
)
from raftalloc.core.evolve.quotas import (
    charge_window,
    quota_adjusted,
    quota_deleted,
    quota_set,
    quota_timed,
)
from raftalloc.core.model.adjustments import AdjustmentEnded, QuotaAdjusted
from raftalloc.core.model.drains import DrainTried
from raftalloc.core.model.events import (
    Aged,
    Answered,
    BudgetDelegated,
    BudgetReached,
    BudgetRenewed,
    DelegationEnded,
    Ended,
    EntrySkipped,
    Event,
    Granted,
    KindDefined,
    LeaderTook,
    Migrating,
    NodeMeasured,
    NodeRegistered,
    NodeRemoved,
    NodeStateChanged,
    PastReset,
    Preempting,
    Promised,
    PromiseDropped,
    Queued,
    QueueSet,
    QuotaDeleted,
    QuotaSet,
    Refused,
    Renewed,
    ReservationEnded,
    ReservationMade,
    ReservationMoved,
    ReservationOpened,
    Resized,
    RulesSwitched,
    SessionOpened,
    SessionsExpired,
    Sought,
    Spared,
    Stayed,
    Unpromised,
    WeightsSet,
    Withdrawn,
    WorkloadSet,
)
from raftalloc.core.model.quota_spec import QuotaBurst, QuotaOverrun, QuotaPassed
from raftalloc.core.model.records import EndedRecord
from raftalloc.core.state import deadlines
from raftalloc.core.state.queue import Waiting
from raftalloc.core.state.reservations import Reservation
from raftalloc.core.state.root import RULES_VERSION, NewerRules, State


def begin(state: State, index: int, at_ms: int) -> None:
    """Advance the log index and the cluster clock. The clock never moves backward."""
    assert index > state.index, f"entry index {index} must be greater than {state.index}"
    state.index = index
    state.now_ms = max(state.now_ms, at_ms)
    state.names.sweep()
    if state.quotas.past.on:
        time_passed(state)


def evolve(state: State, event: Event) -> None:
    """Apply one event to the state."""
    match event:
        case Granted():
            granted(state, event)
        case Ended():
            ended(state, event)
        case Renewed():
            renewed(state, event)
        case Resized():
            resized(state, event)
        case Queued():
            _queued(state, event)
        case Withdrawn():
            _withdrawn(state, event)
        case Answered():
            state.sessions.record(event, state.index, state.now_ms)
        case SessionOpened():
            state.sessions.open(event.session, event.principal, state.now_ms)
            state.next_id = max(state.next_id, event.session + 1)
        case SessionsExpired():
            state.sessions.expire(event.before_ms)
        case Refused() | EntrySkipped() | QuotaPassed():
            """These events are recorded but do not change the state."""
        case ReservationMade() | ReservationMoved() | ReservationOpened() | ReservationEnded():
            _reservation(state, event)
        case LeaderTook():
            leader_took(state, event)
        case RulesSwitched():
            if event.version > RULES_VERSION:
                raise NewerRules(event.version)
            state.rules_version = event.version
        case QueueSet():
            _queue_set(state, event)
        case PastReset():
            past_reset(state, event)
        case Aged():
            _aged(state, event)
        case Promised() | PromiseDropped() | Unpromised() | Sought() | Preempting() | Spared():
            ahead(state, event)
        case Migrating() | Stayed():
            moving(state, event)
        case WorkloadSet():
            state.workload.set(event)
        case NodeMeasured():
            node_measured(state, event)
        case DrainTried():
            _drain_tried(state, event)
        case _:
            _fleet_or_quota(state, event)


def _fleet_or_quota(
    state: State,
    event: KindDefined
    | WeightsSet
    | NodeRegistered
    | NodeStateChanged
    | NodeRemoved
    | QuotaSet
    | QuotaDeleted
    | QuotaOverrun
    | QuotaBurst
    | QuotaAdjusted
    | AdjustmentEnded
    | BudgetReached
    | BudgetRenewed
    | BudgetDelegated
    | DelegationEnded,
) -> None:
    match event:
        case KindDefined():
            state.kinds.define(event.kind)
            state.fleet.matrix.make_room(0, len(state.kinds))
            state.quotas.make_room(0, len(state.kinds))
            state.queue.lines.make_room(len(state.kinds))
            state.forget_profiles()  # Cached arrays have the old matrix width.
        case WeightsSet():
            state.fleet.matrix.set_weights(state.kinds.columns(event.weights))
        case NodeRegistered():
            capacity = state.kinds.columns(event.capacity)
            row = state.fleet.register(event, capacity, len(state.kinds))
            state.forget_profiles()  # The GPU arrays may have been widened.
            _forget_fleet(state, row)
        case NodeStateChanged():
            row = state.fleet.row(event.node_id)
            state.fleet.set_state(row, event.state, event.deadline_ms)
            state.deadlines.push(event.deadline_ms, deadlines.DRAIN, event.node_id)
            _forget_fleet(state, row)
        case NodeRemoved():
            row = state.fleet.row(event.node_id)
            _forget_fleet(state, row)
            state.fleet.remove(row)
        case QuotaSet():
            quota_set(state, event)
        case QuotaDeleted():
            quota_deleted(state, event)
        case QuotaOverrun() | QuotaBurst():
            quota_timed(state, event)
        case QuotaAdjusted() | AdjustmentEnded():
            quota_adjusted(state, event)
        case BudgetReached() | BudgetRenewed():
            quotas.told(state, event)
        case BudgetDelegated() | DelegationEnded():
            quotas.delegation_changed(state, event)
        case _:
            assert_never(event)


def _drain_tried(state: State, event: DrainTried) -> None:
    row = state.fleet.row(event.node_id)
    if event.retry_ms:
        state.fleet.drains[row] = event
        state.deadlines.push(event.retry_ms, deadlines.DRAIN_TRY, event.node_id)
    else:
        state.fleet.drains.pop(row, None)


def _forget_fleet(state: State, row: int) -> None:
    """Drop the caches that depend on the fleet, and mark the row as freed if it is ready."""
    state.forget_profile(row)
    state.possible.clear()
    state.shares.clear()
    state.hopeless.clear()
    order_changed(state)
    if state.fleet.is_ready[row]:
        state.freed.rows[row] = None


# Queue events.


def _queued(state: State, event: Queued) -> None:
    state.next_id = max(state.next_id, event.request_id + event.count)
    node_needs, provider_needs = state.needs_of(event.demand)
    waiting = Waiting(event, event.started, state.now_ms, state.index, seek_ms=state.now_ms)
    if state.queue.add(waiting, node_needs, provider_needs):
        state.watch_first(event.request_id)
    if state.reservations.any_booked() or state.promises.by_id or state.tell_runs_apart:
        # Retry the bucket: this request may be shorter than the others and so avoid their blocker.
        state.queue.lines.forget(event)
    state.deadlines.push(event.deadline_ms, deadlines.WAIT, event.request_id)


def _withdrawn(state: State, event: Withdrawn) -> None:
    started = state.queue.requests[event.request_id].started
    leave_queue(state, event.request_id)
    # A request shares its ID with its first member, which gets its own tombstone if it started.
    if not started:
        state.leases.ended.add(EndedRecord(event.request_id, event.reason, state.now_ms))


def _aged(state: State, event: Aged) -> None:
    state.queue.age(event.request_id, event.level)
    state.watch_first(event.request_id)
    order_changed(state)


def _queue_set(state: State, event: QueueSet) -> None:
    state.queue.settings, state.queue.was_set = event, True
    state.quotas.unchecked = True
    for line in state.queue.lines.by_shape.values():
        state.watch_first(line.first)
    remember(state, event)


# Reservation events.


def _reservation(
    state: State,
    event: ReservationMade | ReservationMoved | ReservationOpened | ReservationEnded,
) -> None:
    reservations = state.reservations
    match event:
        case ReservationMade():
            reservations.add(event, state.index)
            ident = event.reservation_id
            state.next_id = max(state.next_id, ident + 1)
            state.deadlines.push(event.start_ms, deadlines.RESERVATION_START, ident)
            state.deadlines.push(event.end_ms, deadlines.RESERVATION_END, ident)
        case ReservationMoved():
            _forget_profiles(state, reservations.by_id[event.reservation_id])
            _free_window(state, reservations.by_id[event.reservation_id])
            reservations.move(event)
            state.freed.everything = True
        case ReservationOpened():
            _hold(state, reservations.open(event.reservation_id), +1)
        case ReservationEnded():
            reservation = reservations.by_id[event.reservation_id]
            if reservation.open:
                _hold(state, reservation, -1)
            reservations.remove(event.reservation_id)
            _forget_profiles(state, reservation)
            _free_window(state, reservation)
            state.leases.ended.add(EndedRecord(event.reservation_id, event.reason, state.now_ms))
            return
        case _:
            assert_never(event)
    _forget_profiles(state, reservations.by_id[event.reservation_id])


def _hold(state: State, reservation: Reservation, sign: int) -> None:
    """Hold (+1) or release (-1) an open reservation's unallocated capacity."""
    made = reservation.made
    quota = state.quotas.row(made.agent_type)
    for (kind, _), supplier in zip(made.demand, made.suppliers, strict=True):
        amount = sign * reservation.remaining[kind]
        column = state.kinds.column(kind)
        state.fleet.matrix.change(state.fleet.row(supplier), column, held=amount)
        state.quotas.change(quota, column, held=amount)
    if state.quotas.holders.active:
        charge_window(state, reservation, sign)
    forget_shares(state, quota)
    order_changed(state)
    for device, units in reservation.devices.items():
        state.fleet.change_device(state.fleet.row(made.node_id), device, held=sign * units)


def _free_window(state: State, reservation: Reservation) -> None:
    """Mark a reservation's suppliers and quotas as freed, to retry the requests it blocked."""
    made = reservation.made
    for supplier in made.suppliers:
        state.freed.rows[state.fleet.row(supplier)] = None
    state.freed.quotas.update(dict.fromkeys(state.quotas.chain(state.quotas.row(made.agent_type))))


def _forget_profiles(state: State, reservation: Reservation) -> None:
    for supplier in reservation.made.suppliers:
        state.forget_profile(state.fleet.row(supplier))
