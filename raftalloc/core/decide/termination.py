"""End allocations without their owners: at an operator's request, for idle GPUs, or on a lost node."""

from collections.abc import Iterator

from raftalloc.core.decide import forced_ends
from raftalloc.core.decide.allocations import (
    Decision,
    build_ended_event,
    cancel,
    not_live_rejection,
)
from raftalloc.core.decide.migration.moves import undo_migration
from raftalloc.core.decide.reservations.lifecycle import cancel_reservation
from raftalloc.core.model.commands import Cancel, CancelReservation, Origin, Terminate
from raftalloc.core.model.events import (
    NODE_LOST,
    TERMINATED,
    Event,
    Preempting,
    Terminated,
)
from raftalloc.core.model.events.preemption import FOR_IDLENESS, FOR_OPERATOR
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.preemption.idleness import may_end_for_idleness
from raftalloc.core.preemption.notices import build_preempting_event
from raftalloc.core.state.root import State


def terminate(state: State, command: Terminate, origin: Origin) -> Decision:
    """End an allocation, and its replacement if it is migrating. The server checks the role.

    The ID of a pending request or a reservation cancels it as its owner could. A request whose members
    have partly started can share its ID with an allocation. `pending_only` then selects the members that
    still wait.
    """
    allocations = state.allocations
    row = allocations.row(command.allocation_id)
    if command.is_idle and not (row >= 0 and may_end_for_idleness(state, row)):
        return Outcome(DONE, command.allocation_id)  # It has changed since the leader looked.
    if command.pending_only and command.allocation_id not in state.queue.requests:
        # `cancel` builds the rejection for an ID that is not pending.
        return (yield from cancel(state, Cancel(command.allocation_id, ""), origin))
    if row < 0 or command.pending_only:
        return (yield from _cancel_for_owner(state, command, origin))
    replacement = allocations.row(allocations.get(row, "replacement"))
    if replacement >= 0:
        yield from undo_migration(state, command.allocation_id, replacement)
    # `Terminated` only records who asked and why. The event that follows it ends the allocation.
    ended = build_ended_event(state, row, TERMINATED)
    notice = _build_notice(state, row, command)
    yield Terminated(
        ended.allocation_id,
        "" if command.is_idle else origin.principal,
        command.reason,
        ended.agent_id,
        ended.workflow_id,
        ended.node_id,
        notice.deadline_ms if notice else 0,
    )
    yield notice or ended
    return Outcome(DONE, command.allocation_id, count=1)


def _build_notice(state: State, row: int, command: Terminate) -> Preempting | None:
    """Return the notice of a gentle end. It never postpones the deadline of an earlier notice."""
    if command.is_idle:
        return build_preempting_event(state, row, FOR_IDLENESS, state.grace_end_ms)
    if not command.grace_ms:
        return None
    deadlines = state.now_ms + command.grace_ms, state.allocations.get(row, "preempt_ms")
    return build_preempting_event(state, row, FOR_OPERATOR, min(filter(None, deadlines)))


def _cancel_for_owner(state: State, command: Terminate, origin: Origin) -> Decision:
    """Cancel a pending request or a reservation in its owner's name."""
    subject_id = command.allocation_id
    pending = state.queue.requests.get(subject_id)
    # Either is the event that created the subject, which names its owner.
    event = pending.queued if pending else state.find_reservation(subject_id)
    if event is None:
        return not_live_rejection(state, subject_id)
    yield Terminated(
        subject_id, origin.principal, command.reason, event.agent_id, event.workflow_id, node_id=""
    )
    owner = Origin(event.principal)
    if pending:
        return (yield from cancel(state, Cancel(subject_id, event.agent_id), owner))
    return (
        yield from cancel_reservation(state, CancelReservation(subject_id), owner, origin.principal)
    )


def end_lost_allocations(state: State, node_id: str) -> Iterator[Event]:
    """End the allocations on a node or provider whose lost-node timeout has passed, or that a pool retires."""
    ids = state.allocations.ids_on_supplier(state.fleet.row(node_id))
    yield from forced_ends.end_all(state, ids, NODE_LOST, completes_moves=True)
