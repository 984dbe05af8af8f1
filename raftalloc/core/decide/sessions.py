"""Open and close idempotency sessions.

A session stores the outcomes of a client's calls, so that a retried call is not applied twice.

Clients that crash or predate `CloseSession` leave their sessions behind until they expire. So that
these cannot lock anyone out, opening a session in a full table evicts another (with the rule
`session_eviction`; without it, the new one is rejected). That is safe: calls on an evicted session
are rejected and never applied, and its client opens a new one.
"""

from itertools import islice

from raftalloc.core import work
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import CloseSession, Origin
from raftalloc.core.model.events import SessionClosed, SessionOpened
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.root import State
from raftalloc.core.state.sessions import SESSIONS_MAX, Session, Sessions

EVICTION_CANDIDATES = 64
"""How many of a principal's least recently used sessions are searched for one without outcomes."""


def open_session(state: State, origin: Origin) -> Decision:
    """Open a session for the caller. The outcome carries its ID."""
    sessions = state.sessions
    is_full = len(sessions.sessions) >= SESSIONS_MAX
    if is_full and not state.rules.session_eviction:
        numbers = (("limit", SESSIONS_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "session", "sessions", numbers)
    own_limit = state.access.principal_limits(origin.principal).sessions
    # A limit of 0 means none. A principal at its own limit is rejected before anything is evicted.
    if 0 < own_limit <= sessions.session_counts[origin.principal]:
        numbers = (("limit", own_limit),)
        return Rejection(rejections.PRINCIPAL_LIMIT, "session", "sessions", numbers)
    if is_full:
        victim = _choose_victim(sessions)
        yield SessionClosed(victim.session, victim.principal, evicted=True)
    session_id = state.next_id
    yield SessionOpened(session_id, origin.principal)
    return Outcome(DONE, session_id)


def _choose_victim(sessions: Sessions) -> Session:
    """Choose a long-unused session of the principal that has the most, so that a flood evicts itself."""
    counts = sessions.session_counts
    # Break ties by name, because the order of a derived index can differ between replicas.
    principal = max(work.counted(counts, 1), key=lambda name: (counts[name], name))
    least_recent_first = work.counted(sessions.sessions.values(), 1)
    owned = (session for session in least_recent_first if session.principal == principal)
    candidates = list(islice(owned, EVICTION_CANDIDATES))
    # Prefer a session whose eviction loses no outcome that a retry might ask for.
    without_outcomes = [session for session in candidates if not session.outcomes]
    return (without_outcomes or candidates)[0]


def close_session(state: State, command: CloseSession, origin: Origin) -> Decision:
    """Close one of the caller's sessions. The outcome's count is 0 if it has no such session."""
    session = state.sessions.sessions.get(command.session)
    if session is None or session.principal != origin.principal:
        return Outcome(DONE, count=0)
    yield SessionClosed(session.session, session.principal)
    return Outcome(DONE, count=1)
