"""Give a pending request's turn to a later one that would otherwise preempt it after its start.

The queue order and the preemption rules can disagree. An aged request of low priority ranks first,
but a newer one of high priority may still preempt it. Starting the first would waste its work.

This needs the rule `preemptors_first`. Only the head of each queue bucket can take a turn.
`candidates` selects the buckets that the admission pass has yet to try.

The later request may be blocked by nothing but the planned start of the first. With the rule
`yielding_plans`, the first then gives up that plan, and gets a new one when it is next overtaken.

The later request may instead need victims. If it has just become a head, its victim search is due but
has yet to run. With the rule `searches_first`, admission pauses until that search has run.
"""

from collections.abc import Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.commands import NO_RECLAIM
from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.backfill.precedence import could_evict
from raftalloc.core.scheduler.backfill.protected_starts import ProtectedStarts
from raftalloc.core.scheduler.feasibility import Blocked, compile_pending, try_start
from raftalloc.core.scheduler.order.classes import is_overdue
from raftalloc.core.scheduler.size_options import as_placed
from raftalloc.core.scheduler.turn import Turn
from raftalloc.core.state.queue.buckets import SlotMask
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.queue.plans import PlannedStart
from raftalloc.core.state.root import State

HEADS_MAX = 64
"""Maximum bucket heads considered for one turn, by descending priority and then by age."""


def is_at_risk(state: State, pending: PendingRequest) -> bool:
    """Return whether a request must let its preemptors go first."""
    settings = state.queue.settings
    queued = pending.queued
    if not state.rules.preemptors_first:
        return False
    if not state.queue.allows_victims():
        return False
    # The grace period is no protection, since an agent may stop as soon as it is notified.
    protected_ms = settings.min_run_ms + (
        0 if state.rules.short_victims_yield else settings.grace_ms
    )
    if 0 < queued.duration_ms <= protected_ms:
        return False  # It ends before it could be preempted.
    if queued.request_id in state.planned_starts.claims:
        return False  # It is a preemptor itself, and keeps what its victims free.
    # An overdue request may need no more than its minimum run time, so yielding could starve it.
    return not (settings.min_run_ms and is_overdue(state, pending))


def find_preemptor(
    state: State, pending: PendingRequest, candidates: SlotMask
) -> PendingRequest | None:
    """Return the bucket head that takes the turn of `pending`, if both could start now."""
    slots = _rival_slots(state, pending.queued)
    if not (slots & candidates).any() or not _can_start(state, pending.queued):
        return None
    # Truncate before filtering. `candidates` comes from cached blockers, which differ between replicas,
    # and all replicas must consider the same heads.
    rivals = _strongest(state, slots)
    # Follow the chain: a preemptor in turn yields to one that could preempt it.
    chosen = pending
    victim = _as_granted(state, pending.queued)
    for head in _heads(state, rivals[candidates[rivals]]):
        rival = _as_granted(state, head.queued)
        if could_evict(state, rival, victim) and _can_start(state, head.queued):
            chosen = head
            victim = rival
    return None if chosen is pending else chosen


def is_plan_futile(state: State, pending: PendingRequest, turn: Turn) -> bool:
    """Return whether a request could start now, and its plan alone blocks a possible preemptor."""
    owner = pending.queued
    plan = state.planned_starts.by_id.get(owner.request_id)
    if plan is None or not state.rules.yielding_plans or not is_at_risk(state, pending):
        return False
    if isinstance(turn.try_start(owner), Blocked):
        return False
    # These are not limited to the candidates, since screening rules out those that the plan blocks.
    heads = _heads(state, _strongest(state, _rival_slots(state, owner)))
    return any(
        could_evict(state, head.queued, owner) and _is_blocked_only_by(state, head.queued, plan)
        for head in heads
    )


def awaits_search(state: State, pending: PendingRequest, turn: Turn) -> bool:
    """Return whether a request could start now, but a possible preemptor has a victim search due."""
    if not state.rules.searches_first or not is_at_risk(state, pending):
        return False
    queued = pending.queued
    if state.deadlines.due(state.now_ms) is None or isinstance(turn.try_start(queued), Blocked):
        return False
    return any(
        0 < state.queue.search_due_ms(head) <= state.now_ms
        and could_evict(state, head.queued, queued)
        and not _can_start(state, head.queued)
        for head in _heads(state, _strongest(state, _rival_slots(state, queued)))
    )


def _as_granted(state: State, queued: Queued) -> Queued:
    """Return the option that a request would get now, since its amounts decide who may reclaim."""
    has_options = queued.terms.has_open_share or queued.terms.alternatives
    reclaims = state.queue.settings.reclaim != NO_RECLAIM
    if not (has_options and reclaims and state.rules.rivals_as_granted):
        return queued
    result = try_start(state, queued, compile_pending(state, queued))
    return queued if isinstance(result, Blocked) else as_placed(queued, result[0])


def _is_blocked_only_by(state: State, queued: Queued, plan: PlannedStart) -> bool:
    return (
        ProtectedStarts(state, queued).includes(plan)
        and _can_start(state, queued, ignored_id=plan.event.request_id)
        and not _can_start(state, queued)
    )


def _rival_slots(state: State, queued: Queued) -> SlotMask:
    """Select the buckets whose requests might preempt this one."""
    buckets = state.queue.buckets
    # Without reclaim, only a higher priority or subpriority can preempt.
    if state.queue.settings.reclaim == NO_RECLAIM:
        return buckets.all_slots() & buckets.above(queued)
    return buckets.all_slots()


def _strongest(state: State, slots: SlotMask) -> Column:
    """Return up to `HEADS_MAX` of the slots, by descending priority and then by age."""
    buckets = state.queue.buckets
    rivals = np.flatnonzero(slots)
    work.spend(len(rivals) // 10)
    order = np.lexsort(
        (buckets.head[rivals], -buckets.subpriority[rivals], -buckets.priority[rivals])
    )
    return rivals[order][:HEADS_MAX]


def _heads(state: State, slots: Column) -> Iterator[PendingRequest]:
    for slot in work.counted(slots.tolist(), 20):
        yield state.queue.requests[state.queue.buckets.at(slot).head]


def _can_start(state: State, queued: Queued, ignored_id: int = 0) -> bool:
    result = try_start(state, queued, compile_pending(state, queued), ignored_id=ignored_id)
    return not isinstance(result, Blocked)
