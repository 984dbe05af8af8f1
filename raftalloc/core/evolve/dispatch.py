"""Route each event to the handler that applies it.

Handlers make no decisions: the event carries everything they need. They assert that it is
consistent with the state, because a mismatch means a bug or a corrupt log and must stop the
replica.
"""

from __future__ import annotations

from typing import assert_never

from raftalloc.core.evolve import quotas
from raftalloc.core.evolve.allocations import (
    apply_ended,
    apply_granted,
    apply_leader_change,
    apply_renewed,
    apply_resized,
    invalidate_shares,
)
from raftalloc.core.evolve.node_load import apply_load_report
from raftalloc.core.evolve.queue import (
    advance_history,
    apply_history_reset,
    apply_history_settings,
    apply_migration_event,
    apply_scheduling_event,
    dequeue,
    on_order_changed,
    wake_victim_search,
)
from raftalloc.core.evolve.quotas import (
    apply_adjustment_event,
    apply_overrun_or_burst,
    apply_quota_deleted,
    apply_quota_set,
    charge_reservation_agent,
)
from raftalloc.core.evolve.throttle import apply_throttle_event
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
    NodeThrottled,
    NodeUnthrottled,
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
from raftalloc.core.model.throttle_events import ThrottleEvent
from raftalloc.core.scheduler.overdue import is_overdue
from raftalloc.core.state import deadlines
from raftalloc.core.state.queue import PendingRequest
from raftalloc.core.state.reservations import Reservation
from raftalloc.core.state.root import RULES_VERSION, NewerRules, State


def begin_entry(state: State, index: int, at_ms: int) -> None:
    """Advance the log index and the cluster clock. The clock never moves backward."""
    assert index > state.index, f"entry index {index} must be greater than {state.index}"
    state.index = index
    state.now_ms = max(state.now_ms, at_ms)
    state.strings.sweep()
    if state.quotas.history.enabled:
        advance_history(state)


def evolve(state: State, event: Event) -> None:
    """Apply one event to the state."""
    match event:
        case Granted():
            apply_granted(state, event)
        case Ended():
            apply_ended(state, event)
        case Renewed():
            apply_renewed(state, event)
        case Resized():
            apply_resized(state, event)
        case Queued():
            _apply_queued(state, event)
        case Withdrawn():
            _apply_withdrawn(state, event)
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
            _apply_reservation_event(state, event)
        case LeaderTook():
            apply_leader_change(state, event)
        case RulesSwitched():
            if event.version > RULES_VERSION:
                raise NewerRules(event.version)
            state.rules_version = event.version
        case QueueSet():
            _apply_queue_settings(state, event)
        case PastReset():
            apply_history_reset(state, event)
        case Aged():
            _apply_aged(state, event)
        case Promised() | PromiseDropped() | Unpromised() | Sought() | Preempting() | Spared():
            apply_scheduling_event(state, event)
        case Migrating() | Stayed():
            apply_migration_event(state, event)
        case WorkloadSet():
            state.demand_mix.set(event)
        case NodeMeasured():
            apply_load_report(state, event)
        case DrainTried():
            _apply_drain_attempt(state, event)
        case _ if isinstance(event, ThrottleEvent):
            apply_throttle_event(state, event)
        case _:
            _apply_fleet_or_quota_event(state, event)


def _apply_fleet_or_quota_event(
    state: State,
    event: KindDefined
    | WeightsSet
    | NodeRegistered
    | NodeStateChanged
    | NodeRemoved
    | NodeThrottled
    | NodeUnthrottled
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
            state.fleet.matrix.ensure_size(0, len(state.kinds))
            state.quotas.ensure_size(0, len(state.kinds))
            state.queue.buckets.ensure_kinds(len(state.kinds))
            state.invalidate_timelines()  # Cached arrays have the old matrix width.
        case WeightsSet():
            state.fleet.matrix.set_weights(state.kinds.columns(event.weights))
        case NodeRegistered():
            capacity = state.kinds.columns(event.capacity)
            row = state.fleet.register(event, capacity, len(state.kinds))
            state.invalidate_timelines()  # The GPU arrays may have been widened.
            _invalidate_fleet_caches(state, row)
        case NodeStateChanged():
            row = state.fleet.row(event.node_id)
            state.fleet.set_state(row, event.state, event.deadline_ms)
            state.deadlines.push(event.deadline_ms, deadlines.DRAIN, event.node_id)
            _invalidate_fleet_caches(state, row)
        case NodeRemoved():
            row = state.fleet.row(event.node_id)
            _invalidate_fleet_caches(state, row)
            state.fleet.remove(row)
        case NodeThrottled() | NodeUnthrottled():
            row = state.fleet.row(event.node_id)
            state.fleet.set_throttled(row, event if isinstance(event, NodeThrottled) else None)
            _invalidate_fleet_caches(state, row)
        case QuotaSet():
            apply_quota_set(state, event)
        case QuotaDeleted():
            apply_quota_deleted(state, event)
        case QuotaOverrun() | QuotaBurst():
            apply_overrun_or_burst(state, event)
        case QuotaAdjusted() | AdjustmentEnded():
            apply_adjustment_event(state, event)
        case BudgetReached() | BudgetRenewed():
            quotas.apply_budget_event(state, event)
        case BudgetDelegated() | DelegationEnded():
            quotas.apply_delegation_event(state, event)
        case _:
            assert_never(event)


def _apply_drain_attempt(state: State, event: DrainTried) -> None:
    row = state.fleet.row(event.node_id)
    if event.retry_ms:
        state.fleet.drains[row] = event
        state.deadlines.push(event.retry_ms, deadlines.DRAIN_RETRY, event.node_id)
    else:
        state.fleet.drains.pop(row, None)


def _invalidate_fleet_caches(state: State, row: int) -> None:
    """Drop the caches that depend on the fleet, and mark the row as freed if it is ready."""
    state.invalidate_timeline(row)
    state.feasibility_cache.clear()
    state.shares.clear()
    state.unplannable.clear()
    on_order_changed(state)
    if state.fleet.is_ready[row]:
        state.freed.rows[row] = None


# Queue events.


def _apply_queued(state: State, event: Queued) -> None:
    state.next_id = max(state.next_id, event.request_id + event.count)
    node_needs, provider_needs = state.split_demand(event.demand)
    pending = PendingRequest(
        event, event.started, state.now_ms, state.index, next_search_ms=state.now_ms
    )
    if state.queue.add(pending, node_needs, provider_needs):
        state.schedule_head_timers(event.request_id)
    elif state.planned_starts.held:
        wake_victim_search(state, pending)
    if state.reservations.any_upcoming() or state.planned_starts.by_id or state.has_budgets:
        # Retry the bucket: this request may be shorter than the others and so avoid their blocker.
        state.queue.buckets.clear_blocker(event)
    state.deadlines.push(event.deadline_ms, deadlines.WAIT, event.request_id)


def _apply_withdrawn(state: State, event: Withdrawn) -> None:
    started = state.queue.requests[event.request_id].started
    dequeue(state, event.request_id)
    # A request shares its ID with its first member, which gets its own tombstone if it started.
    if not started:
        state.allocations.tombstones.add(EndedRecord(event.request_id, event.reason, state.now_ms))


def _apply_aged(state: State, event: Aged) -> None:
    state.queue.age(event.request_id, event.level)
    if is_overdue(state, pending := state.queue.requests[event.request_id]):
        state.queue.defer_planning(pending, 0)
    state.schedule_head_timers(event.request_id)
    on_order_changed(state)


def _apply_queue_settings(state: State, event: QueueSet) -> None:
    state.queue.settings, state.queue.configured = event, True
    state.quotas.needs_overrun_check = True
    for bucket in state.queue.buckets.by_key.values():
        state.schedule_head_timers(bucket.head)
    apply_history_settings(state, event)
    state.schedule_node_throttling(state.fleet.load_reports.by_row)


# Reservation events.


def _apply_reservation_event(
    state: State,
    event: ReservationMade | ReservationMoved | ReservationOpened | ReservationEnded,
) -> None:
    reservations = state.reservations
    match event:
        case ReservationMade():
            reservations.add(event, state.index)
            reservation_id = event.reservation_id
            state.next_id = max(state.next_id, reservation_id + 1)
            state.deadlines.push(event.start_ms, deadlines.RESERVATION_START, reservation_id)
            state.deadlines.push(event.end_ms, deadlines.RESERVATION_END, reservation_id)
        case ReservationMoved():
            _invalidate_timelines(state, reservations.by_id[event.reservation_id])
            _mark_reservation_freed(state, reservations.by_id[event.reservation_id])
            reservations.move(event)
            state.freed.everything = True
        case ReservationOpened():
            _hold_capacity(state, reservations.open(event.reservation_id), +1)
        case ReservationEnded():
            reservation = reservations.by_id[event.reservation_id]
            if reservation.open:
                _hold_capacity(state, reservation, -1)
            reservations.remove(event.reservation_id)
            _invalidate_timelines(state, reservation)
            _mark_reservation_freed(state, reservation)
            state.allocations.tombstones.add(
                EndedRecord(event.reservation_id, event.reason, state.now_ms)
            )
            return
        case _:
            assert_never(event)
    _invalidate_timelines(state, reservations.by_id[event.reservation_id])


def _hold_capacity(state: State, reservation: Reservation, sign: int) -> None:
    """Hold (+1) or release (-1) an open reservation's unallocated capacity."""
    event = reservation.event
    quota = state.quotas.row(event.agent_type)
    for (kind, _), supplier in zip(event.demand, event.suppliers, strict=True):
        amount = sign * reservation.remaining[kind]
        column = state.kinds.column(kind)
        state.fleet.matrix.change(state.fleet.row(supplier), column, held=amount)
        state.quotas.change(quota, column, held=amount)
    if state.quotas.agent_usage.active:
        charge_reservation_agent(state, reservation, sign)
    invalidate_shares(state, quota)
    on_order_changed(state)
    for device, units in reservation.devices.items():
        state.fleet.change_device(state.fleet.row(event.node_id), device, held=sign * units)


def _mark_reservation_freed(state: State, reservation: Reservation) -> None:
    """Mark a reservation's suppliers and quotas as freed, to retry the requests it blocked."""
    event = reservation.event
    for supplier in event.suppliers:
        state.freed.rows[state.fleet.row(supplier)] = None
    state.freed.quotas.update(dict.fromkeys(state.quotas.chain(state.quotas.row(event.agent_type))))


def _invalidate_timelines(state: State, reservation: Reservation) -> None:
    for supplier in reservation.event.suppliers:
        state.invalidate_timeline(state.fleet.row(supplier))
