"""Handle the commands of idempotency sessions."""

from __future__ import annotations

from raftalloc.core import work
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    Origin,
)
from raftalloc.core.model.events import (
    SessionOpened,
)
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.root import State
from raftalloc.core.state.sessions import SESSIONS_MAX


def open_session(state: State, origin: Origin) -> Decision:
    """Open an idempotency session."""
    if len(state.sessions.sessions) >= SESSIONS_MAX:
        limit = (("limit", SESSIONS_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "session", "sessions", limit)
    if own_limit := state.access.principal_limits(origin.principal).sessions:
        sessions = work.counted(state.sessions.sessions.values(), 1)
        if sum(each.principal == origin.principal for each in sessions) >= own_limit:
            limit = (("limit", own_limit),)
            return Rejection(rejections.PRINCIPAL_LIMIT, "session", "sessions", limit)
    session = state.next_id
    yield SessionOpened(session, origin.principal)
    return Outcome(DONE, session)
