"""Check that no plan keeps idle capacity for a request that only a quota stops."""

from __future__ import annotations

from collections.abc import Sequence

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
from raftalloc.core.state.root import State


def check_idle_capacity(state: State, applied: Sequence[Event]) -> None:
    """Raise AssertionError for such a plan, unless an imminent end may free its quota."""
    if all(isinstance(event, ROUTINE_EVENTS) for event in applied):
        return  # A budget may have run low since the last review.
    soon_ms = state.now_ms + short_run_ms(state)
    windows = state.reservations.by_id.values()
    has_imminent_end = len(allocations_released_by(state, soon_ms)) or any(
        each.until_ms <= soon_ms for each in windows
    )
    # A burst can end after the plans were last checked.
    if has_imminent_end or state.quotas.burstable or state.recovery.paused_index:
        return
    for request_id, plan in state.planned_starts.by_id.items():
        queued = state.queue.requests[request_id].queued
        if plan.keeps_capacity and not plan.kind.is_claim:
            assert not _lacks_only_quota(state, queued), f"idle capacity is kept: {plan.event}"


def _lacks_only_quota(state: State, queued: Queued) -> bool:
    capacity = FreeCapacity(state)
    choices = list(start_choices(state, queued))
    if not choices or any(choices_within_quota(state, queued)):
        return False
    return all(feasibility.place_members(state, capacity, *choice, 0) for choice in choices)
