"""Add details from the current state to a rejection before returning it to the caller.

The stored rejection is left unchanged, because replicas of every version must produce the same
bytes.
"""

from __future__ import annotations

from dataclasses import replace

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate, Asked
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.topology import unknown_attributes
from raftalloc.core.state.root import State


def as_told(state: State, asked: Asked, rejection: Rejection) -> Rejection:
    """Name the missing node attribute or the owning principal, if that is the cause."""
    command = asked.command
    if rejection.code == rejections.WRONG_OWNER:
        return _of_owner(state, asked.origin.principal, rejection)
    if (rejection.code, rejection.field) == (rejections.NO_CAPACITY, "resources"):
        unknown = unknown_attributes(state, command.terms) if isinstance(command, Allocate) else ()
        if unknown:
            return replace(rejection, field=rejections.TERMS, subject=unknown[0])
    return rejection


def _of_owner(state: State, caller: str, rejection: Rejection) -> Rejection:
    """Add the owner, parsing the stored subject as a type and an ID: `allocation 7`."""
    what, _, number = rejection.subject.partition(" ")
    owner = _owner(state, what, int(number))
    if owner in ("", caller):
        return rejection  # It has ended, or belongs to another agent of this principal.
    numbers = (("id", int(number)),)
    return replace(rejection, field=rejections.PRINCIPAL, subject=owner, numbers=numbers)


def _owner(state: State, what: str, number: int) -> str:
    """Return the owning principal, or an empty string if the object does not exist."""
    if what == "allocation":
        row = state.leases.row(number)
        return state.names.text(state.leases.get(row, "principal")) if row >= 0 else ""
    if what == "request":
        waiting = state.queue.requests.get(number)
        return waiting.queued.principal if waiting else ""
    if what == "reservation":
        window = state.reservations.by_id.get(number)
        return window.made.principal if window else ""
    delegation = state.delegations.by_id.get(number)
    return delegation.made.principal if delegation else ""
