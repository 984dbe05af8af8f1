"""Give a pending request's turn to a later one that would otherwise preempt it after its start.

The queue order and the preemption rules can disagree. An aged request of low priority ranks first,
but a newer one of high priority may still preempt it. Starting the first would waste its work.

This needs the rule `preemptors_first`. Only the *head*, or first request, of each queue bucket can
take a turn. `candidates` selects the buckets that the admission pass has yet to try.
"""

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
    if not state.rules.preemptors_first:
        return False
    if settings.preemption == NO_PREEMPTION and settings.reclaim == NO_RECLAIM:
        return False
    if 0 < queued.duration_ms <= settings.min_run_ms + settings.grace_ms:
        return False  # It ends before a preemption could end it.
    if queued.request_id in state.planned_starts.claims:
        return False  # It is a preemptor itself, and keeps what its victims free.
    # An overdue request may need no more than its minimum run time, so yielding could starve it.
    return not (settings.min_run_ms and ranking.is_overdue(state, pending))


def find_preemptor(
    state: State, pending: PendingRequest, candidates: SlotMask
) -> PendingRequest | None:
    """Return the bucket head that takes the turn of `pending`, if both could start now."""
    buckets = state.queue.buckets
    slots = state.queue.buckets.all_slots()
    # Without reclaim, only a higher priority or subpriority can preempt.
    if state.queue.settings.reclaim == NO_RECLAIM:
        slots = slots & buckets.above(pending.queued)
    if not (slots & candidates).any() or not _can_start(state, pending.queued):
        return None
    rivals = np.flatnonzero(slots)
    work.spend(len(rivals) // 10)
    # Truncate before filtering. `candidates` comes from cached blockers, which differ between replicas,
    # and all replicas must consider the same heads.
    order = np.lexsort(
        (buckets.head[rivals], -buckets.subpriority[rivals], -buckets.priority[rivals])
    )
    rivals = rivals[order][:HEADS_MAX]
    # Follow the chain: a preemptor in turn yields to one that could preempt it.
    chosen = pending
    for slot in work.counted(rivals[candidates[rivals]].tolist(), 20):
        head = state.queue.requests[buckets.at(slot).head]
        if could_evict(state, head.queued, chosen.queued) and _can_start(state, head.queued):
            chosen = head
    return None if chosen is pending else chosen


def _can_start(state: State, queued: Queued) -> bool:
    return not isinstance(try_start(state, queued, compile_pending(state, queued)), Blocked)
