"""Refusals as their caller is told them: what the log keeps of one, with what the state can add to it.

What the log keeps is decided alike by replicas of all versions, and so stays as it is.
"""

from __future__ import annotations

from dataclasses import replace

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate, Asked
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.topology import unknown_attributes
from raftalloc.core.state.root import State


def as_told(state: State, asked: Asked, rejection: Rejection) -> Rejection:
    """With the attribute that no node has, or the principal to whom it belongs, where that is what is in the way."""
    command = asked.command
    if rejection.code == rejections.WRONG_OWNER:
        return _of_owner(state, asked.origin.principal, rejection)
    if (rejection.code, rejection.field) == (rejections.NO_CAPACITY, "resources"):
        unknown = unknown_attributes(state, command.terms) if isinstance(command, Allocate) else ()
        if unknown:
            return replace(rejection, field=rejections.TERMS, subject=unknown[0])
    return rejection


def _of_owner(state: State, caller: str, rejection: Rejection) -> Rejection:
    """The subject is what it is, and its id: `allocation 7`."""
    what, _, number = rejection.subject.partition(" ")
    owner = _owner(state, what, int(number))
    if owner in ("", caller):
        return rejection  # it is another agent's, or has ended since
    numbers = (("id", int(number)),)
    return replace(rejection, field=rejections.PRINCIPAL, subject=owner, numbers=numbers)


def _owner(state: State, what: str, number: int) -> str:
    """The principal; empty where nothing of that id is there."""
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
