"""Give a pending request's turn to a later one that would otherwise preempt it after its start."""

from __future__ import annotations

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import NO_PREEMPTION, NO_RECLAIM
from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.backfill.precedence import could_evict
from raftalloc.core.scheduler.feasibility import Blocked, compile_pending, try_start
from raftalloc.core.scheduler.order import ranking
from raftalloc.core.state.queue.buckets import SlotMask
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State

HEADS_MAX = 64
"""Maximum bucket heads considered for one turn, by descending priority and then by age."""


def is_at_risk(state: State, pending: PendingRequest) -> bool:
    """Return whether a request must let its preemptors go first."""
    settings = state.queue.settings
    queued = pending.queued
    return (
        state.rules.preemptors_first
        and (settings.preemption != NO_PREEMPTION or settings.reclaim != NO_RECLAIM)
        and not 0 < queued.duration_ms <= settings.min_run_ms + settings.grace_ms
        and queued.request_id not in state.planned_starts.claims
        # Its minimum run time may be all that it needs, so yielding could starve it.
        and not (settings.min_run_ms and ranking.is_overdue(state, pending))
    )


def find_preemptor(
    state: State, pending: PendingRequest, candidates: SlotMask
) -> PendingRequest | None:
    """Return the bucket head that takes the turn of `pending`, if both could start now."""
    buckets = state.queue.buckets
    slots = state.queue.buckets.all_slots()
    if state.queue.settings.reclaim == NO_RECLAIM:
        slots = slots & buckets.above(pending.queued)
    if not (slots & candidates).any() or not _can_start(state, pending.queued):
        return None
    found = np.flatnonzero(slots)
    work.spend(len(found) // 10)
    # Truncate before filtering, because the candidates differ between replicas.
    keys = buckets.head[found], -buckets.subpriority[found], -buckets.priority[found]
    found = found[np.lexsort(keys)][:HEADS_MAX]
    chosen = pending
    for slot in work.counted(found[candidates[found]].tolist(), 20):
        head = state.queue.requests[buckets.at(slot).head]
        if could_evict(state, head.queued, chosen.queued) and _can_start(state, head.queued):
            chosen = head
    return None if chosen is pending else chosen


def _can_start(state: State, queued: Queued) -> bool:
    return not isinstance(try_start(state, queued, compile_pending(state, queued)), Blocked)
