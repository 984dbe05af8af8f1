"""Run preemption for a pending request: quota reclaim first, then priority.

The victims get a notice, and the request gets a claim that starts at the end of their grace period.
A `Sought` event records when the request next searches.
"""

from collections.abc import Iterator

from raftalloc.core.model.commands import LOW, LOWER_PRIORITY, NO_RECLAIM
from raftalloc.core.model.events import Event, Queued, Sought
from raftalloc.core.preemption.notices import SEARCH_INTERVAL_MS, build_preempting_event
from raftalloc.core.preemption.rules1 import priority, reclaim
from raftalloc.core.preemption.rules1.priority import PreemptionPlan
from raftalloc.core.scheduler.backfill.planning import build_planned_start_event
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.queue.planned_starts import PLANNED_STARTS_MAX
from raftalloc.core.state.root import State


def try_preempt(state: State, pending: PendingRequest) -> Iterator[Event]:
    """Notify any victims found, claim their capacity, and schedule the next search."""
    queued = pending.queued
    settings = state.queue.settings
    deadline_ms = state.now_ms + settings.grace_ms
    plan = None
    outlasts_grace = deadline_ms < queued.deadline_ms
    if outlasts_grace and len(state.planned_starts.by_id) < PLANNED_STARTS_MAX:
        plan = _find_plan(state, queued)
    if plan is None:
        yield Sought(queued.request_id, state.now_ms + SEARCH_INTERVAL_MS)
        return
    for row in sorted(plan.victims, key=lambda victim: state.allocations.get(victim, "id")):
        quota = plan.quotas.get(row, "")
        yield build_preempting_event(state, row, queued.request_id, deadline_ms, quota)
    end_ms = deadline_ms + queued.duration_ms if queued.duration_ms else 0
    # `held` marks the planned start as a claim.
    yield build_planned_start_event(
        state, plan.option, plan.placements, deadline_ms, end_ms, held=True
    )
    yield Sought(queued.request_id, deadline_ms + SEARCH_INTERVAL_MS)


def _find_plan(state: State, queued: Queued) -> PreemptionPlan | None:
    plan = None
    settings = state.queue.settings
    if settings.reclaim != NO_RECLAIM:
        plan = reclaim.find_plan(state, queued)
    if plan is None and settings.preemption == LOWER_PRIORITY and queued.priority > LOW:
        plan = priority.find_plan(state, queued)
    return plan
