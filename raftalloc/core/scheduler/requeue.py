"""A victim's request, made again: it goes back to the queue as a new request of one member, behind its preemptor.

What a grant does not show of its request (device models, constraints, terms ...) is kept with the allocation only where
the request said that it is to be made again. The new request asks for what was asked first, for the whole duration, may
wait as long as the first could, and begins to age anew: with an age kept, a victim would come back overdue, and before
all who came after its first try. It never stands before its preemptor (`ordering`): that has waited longer and has the
higher class; where shares decide among equals, it stands by the preemptor's share for as long as that waits.

Only who is ended when its grace is over comes back: who gives back within the grace says that it is done.
"""

from __future__ import annotations

from raftalloc.core.model.events import Queued
from raftalloc.core.model.nested import nested_of_text
from raftalloc.core.model.saved_request import Again
from raftalloc.core.state import queue
from raftalloc.core.state.root import State


def again_of(state: State, queued: Queued, waited_ms: int) -> Again:
    """What is kept of a request with its allocation."""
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
    """The request that a victim makes as it ends; None: it makes none, or too many wait."""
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
        behind=max(0, leases.get(row, "preemptor")),  # below 0: a quota, which is nobody's turn
    )
