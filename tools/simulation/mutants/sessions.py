"""Faulty lookups of stored outcomes, each of which lets one kind of late duplicate through."""

from typing import TYPE_CHECKING

from raftalloc.core.decide.idempotency import _lookup_by_sequence

if TYPE_CHECKING:
    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.core.state.root import State


def lookup_without_floor(state: State, envelope: CommandEnvelope) -> object:
    session = state.sessions.sessions.get(envelope.origin.session)
    if session is None:
        return _lookup_by_sequence(state, envelope)
    return session.outcomes.get(envelope.origin.sequence)


def lookup_without_session_check(state: State, envelope: CommandEnvelope) -> object:
    if envelope.origin.session not in state.sessions.sessions:
        return None
    return _lookup_by_sequence(state, envelope)
