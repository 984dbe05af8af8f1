"""Assign the (session, sequence) pairs that make writes idempotent.

The cluster keeps the outcomes of a session's last `WINDOW` sequence numbers. A session issues new
numbers only while its oldest in-flight call stays inside that window; otherwise another session is
opened. Idle sessions are dropped before the cluster can expire them.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

WINDOW: Final = 4096
IDLE_S_MAX: Final = 300.0
"""Half of the cluster's idle timeout, because log time may run ahead of the client's clock."""


@dataclass(slots=True)
class _Session:
    """An open session. `in_flight` holds each pending call's first sequence, ascending."""

    session: int
    next_sequence: int
    used_at: float
    under_way: dict[int, None] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Stamp:
    """The `count` consecutive sequence numbers, from `first`, assigned to one call."""

    session: int
    first: int
    count: int


class Sessions:
    """Opens sessions on demand and issues sequence numbers. Bound to one event loop."""

    def __init__(
        self, open_session: Callable[[], Awaitable[int]], now: Callable[[], float]
    ) -> None:
        """Take the OpenSession call and a monotonic clock in seconds."""
        self._open_session = open_session
        self._now = now
        self._sessions: dict[int, _Session] = {}
        self._opening = asyncio.Lock()

    async def take(self, count: int) -> Stamp:
        """Reserve 1 to `WINDOW` sequence numbers in one session. Pair with `release`."""
        stamp = self.take_now(count)
        while stamp is None:
            async with self._opening:  # Concurrent callers share the newly opened session.
                stamp = self.take_now(count)
                if stamp is None:
                    opened = await self._open_session()
                    self._sessions[opened] = _Session(opened, 1, self._now())
                    stamp = self.take_now(count)
        return stamp

    def take_now(self, count: int) -> Stamp | None:
        """Reserve sequence numbers, or return None if a new session is needed."""
        assert 1 <= count <= WINDOW
        session = self._with_room(count)
        if session is None:
            return None
        first = session.next_sequence
        session.next_sequence += count
        session.under_way[first] = None
        session.used_at = self._now()
        return Stamp(session.session, first, count)

    def done(self, stamp: Stamp) -> None:
        """Release the range of a completed or abandoned call."""
        session = self._sessions.get(stamp.session)
        if session is not None:
            session.under_way.pop(stamp.first, None)

    def forget(self, session: int) -> None:
        """Drop a session that the cluster has expired."""
        self._sessions.pop(session, None)

    def _with_room(self, count: int) -> _Session | None:
        """Find a session with space for `count` sequences, dropping idle sessions on the way."""
        now = self._now()
        for session in list(self._sessions.values()):
            if not session.under_way and now - session.used_at > IDLE_S_MAX:
                del self._sessions[session.session]
                continue
            oldest = next(iter(session.under_way), session.next_sequence)
            if session.next_sequence + count - oldest <= WINDOW:
                return session
        return None
