"""Check the victim searches that wait for a change against one that polls."""

from __future__ import annotations

from raftalloc.core.preemption.notices import SEARCH_INTERVAL_MS
from raftalloc.core.preemption.policy import modes
from raftalloc.core.preemption.search import outlasts_grace, plan_preemption
from raftalloc.core.state.root import State


def check_dormant_searches(state: State) -> None:
    """Assert that no bucket's head could preempt now, unless it will search as soon as polling would."""
    if state.recovery.paused_index:
        return
    for bucket in state.queue.buckets.by_key.values():
        head = state.queue.requests[bucket.head]
        queued = head.queued
        is_scheduled = 0 < head.next_search_ms <= state.now_ms + SEARCH_INTERVAL_MS
        if is_scheduled or state.has_firm_claim(bucket.head):
            continue
        if bucket.head in state.dormant_searches.requests or not head.next_search_ms:
            may_search = modes(state, queued) and outlasts_grace(state, queued)
            assert not (may_search and plan_preemption(state, head)), f"missed victims: {queued}"
