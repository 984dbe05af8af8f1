"""Check the victim searches that wait for a change against one that polls."""

from raftalloc.core.preemption.notices import SEARCH_INTERVAL_MS
from raftalloc.core.preemption.planner import find_plan
from raftalloc.core.preemption.policy import modes
from raftalloc.core.preemption.search import CLAIMS_MAX, eligible_victims
from raftalloc.core.preemption.search_order import outlasts_grace
from raftalloc.core.scheduler.reservations.draws.fleet_parts import can_start
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State


def check_dormant_searches(state: State) -> None:
    """Assert that no bucket's head could preempt now, unless it will search as soon as polling would."""
    if state.recovery.paused_index or _foresees_an_end(state):
        return
    for bucket in state.queue.buckets.by_key.values():
        head = state.queue.requests[bucket.head]
        queued = head.queued
        is_scheduled = 0 < head.next_search_ms <= state.now_ms + SEARCH_INTERVAL_MS
        if is_scheduled or state.has_firm_claim(bucket.head):
            continue
        if bucket.head in state.dormant_searches.requests or not head.next_search_ms:
            may_search = modes(state, queued) and outlasts_grace(state, queued)
            assert not (may_search and _finds_victims(state, head)), f"missed victims: {queued}"


def _finds_victims(state: State, pending: PendingRequest) -> bool:
    """Search among all eligible allocations, since the bound on possible victims is what is checked."""
    queued = pending.queued
    if queued.terms.non_preempting or len(state.planned_starts.claims) >= CLAIMS_MAX:
        return False
    plan = find_plan(state, queued, pending.remaining, eligible_victims(state, queued))
    return plan is not None and not can_start(state, queued)


def _foresees_an_end(state: State) -> bool:
    """Return whether polling could count on an end whose event will prompt a search within a grace period."""
    horizon_ms = state.now_ms + state.queue.settings.grace_ms
    upcoming = [each.event for each in state.reservations.by_id.values() if not each.open]
    plans = [
        each.event for each in (*state.planned_starts.by_id.values(), *state.waits.holds.values())
    ]
    starts = [each.start_ms for each in upcoming] + [each.start_ms for each in plans]
    ends = [state.allocations.get(row, "ends_ms") for row in state.allocations.rows.values()]
    ends += [each.until_ms for each in state.reservations.by_id.values()]
    ends += [each.end_ms for each in plans]
    return any(at_ms <= horizon_ms for at_ms in starts) and any(
        0 < at_ms <= horizon_ms for at_ms in ends
    )
