"""Requeue a preempted allocation as a new single-member request.

An allocation saves its original request only if it opted into requeueing. The new request has the
original demand, full duration and wait timeout. Its age restarts; otherwise it would return overdue
and overtake every request made since. It never ranks ahead of its pending preemptor (see
`ordering`).

Only victims ended at their grace deadline are requeued. A release during the grace period means
that the work is finished.
"""

from __future__ import annotations

from raftalloc.core.model.events import Queued
from raftalloc.core.model.nested import nested_of_text
from raftalloc.core.model.saved_request import Again
from raftalloc.core.state import queue
from raftalloc.core.state.root import State


def again_of(state: State, queued: Queued, waited_ms: int) -> Again:
    """Capture the request fields needed to requeue an allocation."""
    return Again(
        wait_ms=queued.deadline_ms - state.now_ms + waited_ms,
        demand=queued.demand,
        gpu_models=queued.gpu_models,
        constraints=queued.constraints,
        policy=queued.policy,
        duration_ms=queued.duration_ms,
        terms=queued.terms,
    )


def asked_again(state: State, row: int) -> Queued | None:
    """Build a victim's new request, or return None if it opted out or the queue is full."""
    leases, names = state.leases, state.names
    kept = leases.get(row, "again")
    if not kept or state.waiting_count() >= queue.WAITING_MAX:
        return None
    again: Again = nested_of_text(Again, names.text(kept))
    return Queued(
        request_id=state.next_id,
        count=1,
        gang=False,
        agent_id=names.text(leases.get(row, "agent")),
        agent_type=names.text(leases.get(row, "agent_type")),
        workflow_id=names.text(leases.get(row, "workflow")),
        principal=names.text(leases.get(row, "principal")),
        priority=leases.get(row, "priority"),
        demand=again.demand,
        gpu_models=again.gpu_models,
        constraints=again.constraints,
        duration_ms=again.duration_ms,
        lease_ttl_ms=leases.get(row, "lease_ttl_ms"),
        policy=again.policy,
        reservation_id=0,
        deadline_ms=state.now_ms + again.wait_ms,
        protected=bool(leases.get(row, "protected")),
        terms=again.terms,
        requeue=True,
        again_of=leases.get(row, "id"),
        behind=max(0, leases.get(row, "preemptor")),  # Negative IDs denote quotas.
    )
