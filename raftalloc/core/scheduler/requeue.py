"""Requeue a preempted allocation as a new request. A gang that ends as a whole returns as one.

Two allocation columns hold the string IDs of records that were saved at the grant:

    again   a `RequeueSpec`: the request as submitted. It is 0 unless the request opted into requeueing.
    wish    a `SavedRequest`: the placement requirements of the granted option, and the gang.

The new request is built from `again`. `wish` serves here only to find the other members of a gang.

The new request has the original demand, full duration and wait timeout. Its age restarts; otherwise
it would return overdue and overtake every request made since. It never ranks ahead of its pending
preemptor, which `Queued.behind` names (see `order.victims`).

Only victims ended at their grace deadline are requeued. A victim that is released during the grace
period, or whose duration ends in it, has finished its work.

For example, a gang of 3 is preempted as a whole. Its first two members end without a new request, and
the third requeues all 3. If only one member is preempted, it returns alone.
"""

from dataclasses import replace

import numpy as np

from raftalloc.core.model.events import Queued
from raftalloc.core.model.events.preemption import FINAL_PREEMPTORS, FOR_CLOSED_WINDOW
from raftalloc.core.model.nested import decode_nested
from raftalloc.core.model.scheduling.saved_request import RequeueSpec, decode_saved_request
from raftalloc.core.scheduler.former_holders import with_ending_grants
from raftalloc.core.scheduler.gang_members import in_same_gangs
from raftalloc.core.state.queue import pending
from raftalloc.core.state.quotas.tenancy import allocation_tenant
from raftalloc.core.state.root import State


def build_requeue_spec(state: State, queued: Queued, waited_ms: int) -> RequeueSpec:
    """Capture the request fields needed to requeue an allocation."""
    return RequeueSpec(
        # The original timeout: the time left plus the time already waited.
        wait_ms=queued.deadline_ms - state.now_ms + waited_ms,
        demand=queued.demand,
        gpu_models=queued.gpu_models,
        constraints=queued.constraints,
        policy=queued.policy,
        duration_ms=queued.duration_ms,
        terms=replace(queued.terms, former_grants=()),
    )


def has_finished_in_time(state: State, row: int) -> bool:
    """Return whether a victim's own duration has ended, no later than its deadline."""
    get = state.allocations.get
    ends_ms = get(row, "ends_ms")
    has_ended = 0 < ends_ms <= min(get(row, "preempt_ms"), state.now_ms)
    if not (has_ended and state.rules.finished_victims):
        return False
    is_draw = get(row, "reservation_id") or get(row, "preemptor") == FOR_CLOSED_WINDOW
    if not (is_draw or get(row, "end_imposed")):
        return True
    # A reservation may have set this end, so compare it with the requested one.
    saved_id = get(row, "wish")
    return bool(saved_id) and decode_saved_request(state.strings.text(saved_id)).end_ms == ends_ms


def _members_to_requeue(state: State, row: int) -> int:
    """Return how many members to requeue when this allocation ends.

    That is 1, unless its whole gang is being preempted. The last member to end then requeues the
    gang, and the others return 0.
    """
    columns = state.allocations.table.columns
    saved_id = state.allocations.get(row, "wish")
    gang_size = decode_saved_request(state.strings.text(saved_id)).gang_size
    # `gang_size` is 0 unless the allocation belongs to a gang that returns as one.
    if not gang_size:
        return 1
    # The saved request (`wish`) names the gang, so its members share one string ID.
    members = np.flatnonzero(columns["wish"] == saved_id)
    if state.rules.lowest_priority_ends:  # A substitute's also has its own end.
        members = np.flatnonzero(in_same_gangs(state, [saved_id]))
    # `preempt_ms` is the deadline of a victim, and 0 for a member that keeps running.
    if not columns["preempt_ms"][members].all():
        return 1
    # Ended members have left the table, and finished ones will requeue nothing.
    is_last = all(member == row or has_finished_in_time(state, int(member)) for member in members)
    return gang_size if is_last else 0


def build_requeued_request(state: State, row: int) -> Queued | None:
    """Build the new request of the victim in `row`, which must still be in the table.

    Return None if it did not opt in, it has finished or was terminated, the queue is full, or its
    replacement or a later member of its gang stands in for it.
    """
    allocations = state.allocations
    strings = state.strings
    spec_id = allocations.get(row, "again")
    if not spec_id or state.pending_count() >= pending.PENDING_MAX:
        return None
    if has_finished_in_time(state, row) or allocations.get(row, "preemptor") in FINAL_PREEMPTORS:
        return None
    # A migrating allocation has a replacement on another node. That is uncharged while this one still
    # bears the quota charge for both.
    replacement = allocations.row(allocations.get(row, "replacement"))
    if replacement >= 0 and state.is_uncharged(replacement):
        return None  # The work lives on in the replacement, which is requeued if it ends too.
    spec: RequeueSpec = decode_nested(RequeueSpec, strings.text(spec_id))
    count = _members_to_requeue(state, row)
    if not count:
        return None
    queued = Queued(
        request_id=state.next_id,
        count=count,
        gang=count > 1,
        agent_id=strings.text(allocations.get(row, "agent")),
        agent_type=strings.text(allocations.get(row, "agent_type")),
        workflow_id=strings.text(allocations.get(row, "workflow")),
        principal=strings.text(allocations.get(row, "principal")),
        priority=allocations.get(row, "priority"),
        demand=spec.demand,
        gpu_models=spec.gpu_models,
        constraints=spec.constraints,
        duration_ms=spec.duration_ms,
        lease_ttl_ms=allocations.get(row, "lease_ttl_ms"),
        policy=spec.policy,
        # The original named no reservation either: the server rejects that together with requeueing.
        # The request may still draw from one that is shared with its quota.
        reservation_id=0,
        deadline_ms=state.now_ms + spec.wait_ms,
        protected=bool(allocations.get(row, "protected")),
        terms=spec.terms,
        requeue=True,
        again_of=allocations.get(row, "id"),  # The victim that this request continues.
        behind=max(0, allocations.get(row, "preemptor")),  # A negative preemptor is no request.
        tenant=allocation_tenant(state, row),
    )
    return with_ending_grants(state, queued, row) if spec.terms.same_process else queued
