"""Check that no plan keeps idle capacity for a request that only a quota stops."""

from collections.abc import Sequence

from raftalloc.core.model.commands import NO_BACKFILL
from raftalloc.core.model.events import Event, Queued
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.timeline import allocations_released_by
from raftalloc.core.scheduler import feasibility
from raftalloc.core.scheduler.backfill.own_limits import ROUTINE_EVENTS
from raftalloc.core.scheduler.backfill.precedence import short_run_ms
from raftalloc.core.scheduler.reservations.draws.fleet_parts import (
    choices_within_quota,
    start_choices,
)
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State


def check_idle_capacity(state: State, applied: Sequence[Event]) -> None:
    """Raise AssertionError for such a plan, unless an imminent end may free its quota."""
    if all(isinstance(event, ROUTINE_EVENTS) for event in applied):
        return  # A budget may have run low since the last review.
    has_imminent_end = _has_end_by(state, state.now_ms + short_run_ms(state))
    # A burst can end after the plans were last checked.
    if has_imminent_end or state.quotas.burstable or state.recovery.paused_index:
        return
    for request_id, plan in state.planned_starts.by_id.items():
        queued = state.queue.requests[request_id].queued
        if plan.keeps_capacity and not (plan.kind.is_claim or _follows_known_end(state, plan)):
            assert not _lacks_only_quota(state, queued), f"idle capacity is kept: {plan.event}"


def _follows_known_end(state: State, plan: PlannedStart) -> bool:
    """Return whether a certain start comes after an end that may free its quota."""
    if state.rules.quota_waits_yield_to_priority:
        # An unmarked plan would keep the capacity from higher priorities too.
        return plan.event.awaits_quota and _has_end_by(state, plan.last_start_ms)
    # Without backfill, the plan of a certain start is a hold too.
    is_hoped_for = plan.kind.expires and state.queue.settings.backfill != NO_BACKFILL
    if is_hoped_for or not state.rules.certain_starts_keep_capacity:
        return False
    return _has_end_by(state, plan.last_start_ms)


def _has_end_by(state: State, at_ms: int) -> bool:
    has_closed_window = any(each.until_ms <= at_ms for each in state.reservations.by_id.values())
    return has_closed_window or len(allocations_released_by(state, at_ms)) > 0


def _lacks_only_quota(state: State, queued: Queued) -> bool:
    capacity = FreeCapacity(state)
    choices = list(start_choices(state, queued))
    if not choices or any(choices_within_quota(state, queued)):
        return False
    return all(feasibility.place_members(state, capacity, *choice, 0) for choice in choices)
