"""Add details from the current state to a rejection before returning it to the caller.

The stored rejection is left unchanged, because replicas of every version must produce the same
bytes.
"""

from __future__ import annotations

from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate, CommandEnvelope
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.topology import unknown_attributes
from raftalloc.core.state.root import State


def add_rejection_details(
    state: State, envelope: CommandEnvelope, rejection: Rejection
) -> Rejection:
    """Name the missing node attribute or the owning principal, if that is the cause."""
    work.spend()
    command = envelope.command
    if rejection.code == rejections.WRONG_OWNER and rejection.field != rejections.HOLDER:
        return _with_owner(state, envelope.origin.principal, rejection)
    if (rejection.code, rejection.field) == (rejections.NO_CAPACITY, "resources"):
        unknown = unknown_attributes(state, command.terms) if isinstance(command, Allocate) else ()
        if unknown:
            return replace(rejection, field=rejections.TERMS, subject=unknown[0])
    return rejection


def _with_owner(state: State, caller: str, rejection: Rejection) -> Rejection:
    """Add the owner, parsing the stored subject as a type and an ID: `allocation 7`."""
    object_type, _, object_id = rejection.subject.partition(" ")
    owner = _find_owner(state, object_type, int(object_id))
    if owner in ("", caller):
        return rejection  # It has ended, or belongs to another agent of this principal.
    numbers = (("id", int(object_id)),)
    return replace(rejection, field=rejections.PRINCIPAL, subject=owner, numbers=numbers)


def _find_owner(state: State, object_type: str, object_id: int) -> str:
    """Return the owning principal, or an empty string if the object does not exist."""
    if object_type == "allocation":
        row = state.allocations.row(object_id)
        return state.strings.text(state.allocations.get(row, "principal")) if row >= 0 else ""
    if object_type == "request":
        pending = state.queue.requests.get(object_id)
        return pending.queued.principal if pending else ""
    if object_type == "reservation":
        reservation = state.reservations.by_id.get(object_id)
        return reservation.event.principal if reservation else ""
    delegation = state.delegations.by_id.get(object_id)
    return delegation.event.principal if delegation else ""
