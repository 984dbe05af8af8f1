"""Assign the (session, sequence) pairs that make writes idempotent.

A call keeps its sequence numbers across retries, and releases them when it will not retry again.
Invariant: the cluster can still return the outcome of every call that has not been released.

- The cluster keeps the outcomes of a session's last `WINDOW` sequence numbers. A session issues new
  numbers only while its oldest call in flight stays inside that window; otherwise another is opened.
- A call acknowledges only the numbers below the oldest call in flight, and the cluster then drops
  their outcomes. With calls 8 and 10 in flight, call 11 acknowledges 7.
- A pinned number counts as in flight, until a rollback has learned its outcome.
- Idle sessions are dropped before the cluster can expire them, and only idle ones are closed.
"""

import asyncio
import os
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
    in_flight: dict[int, None] = field(default_factory=dict)
    pinned: set[int] = field(default_factory=set)

    def oldest_unanswered(self) -> int:
        return min((next(iter(self.in_flight), self.next_sequence), *self.pinned))


@dataclass(frozen=True, slots=True)
class SequenceRange:
    """The `count` consecutive sequence numbers, from `first`, assigned to one call.

    The call acknowledges the numbers up to `acknowledged`.
    """

    session: int
    first: int
    count: int
    acknowledged: int = 0


class SessionPool:
    """Opens sessions on demand and issues sequence numbers. Bound to one event loop."""

    def __init__(
        self, open_session: Callable[[], Awaitable[int]], now: Callable[[], float]
    ) -> None:
        """Take the OpenSession call and a monotonic clock in seconds."""
        self._open_session = open_session
        self._now = now
        self._sessions: dict[int, _Session] = {}
        self._open_lock = asyncio.Lock()
        self._pid = os.getpid()

    @property
    def ids(self) -> list[int]:
        """The open sessions, in order of preference."""
        return list(self._sessions)

    async def acquire(self, count: int) -> SequenceRange:
        """Reserve 1 to `WINDOW` sequence numbers in one session. Pair with `release`."""
        sequence_range = self.try_acquire(count)
        while sequence_range is None:
            async with self._open_lock:  # Concurrent callers share the newly opened session.
                sequence_range = self.try_acquire(count)
                if sequence_range is None:
                    opened = await self._open_session()
                    self._sessions[opened] = _Session(opened, 1, self._now())
                    sequence_range = self.try_acquire(count)
        return sequence_range

    async def acquire_ranges(self, count: int) -> list[SequenceRange]:
        """Reserve any number of sequence numbers, or none if this raises."""
        sequence_ranges: list[SequenceRange] = []
        try:
            for start in range(0, count, WINDOW):
                sequence_range = await self.acquire(min(WINDOW, count - start))
                sequence_ranges.append(sequence_range)
        except BaseException:
            self.release(*sequence_ranges)
            raise
        return sequence_ranges

    def try_acquire(self, count: int) -> SequenceRange | None:
        """Reserve sequence numbers, or return None if a new session is needed."""
        assert 1 <= count <= WINDOW
        session = self._find_available(count)
        if session is None:
            return None
        first = session.next_sequence
        acknowledged = session.oldest_unanswered() - 1
        session.next_sequence += count
        session.in_flight[first] = None
        session.used_at = self._now()
        return SequenceRange(session.session, first, count, acknowledged)

    def release(self, *sequence_ranges: SequenceRange) -> None:
        """Release the ranges of a completed or abandoned call, which must not be sent again."""
        for sequence_range in sequence_ranges:
            session = self._sessions.get(sequence_range.session)
            if session is not None:
                session.in_flight.pop(sequence_range.first, None)

    def pin(self, session_id: int, sequence: int) -> Callable[[], None] | None:
        """Keep a number unacknowledged. Return a function that ends this, from any thread."""
        if (session := self._sessions.get(session_id)) is None:
            return None
        session.pinned.add(sequence)
        return lambda: session.pinned.discard(sequence)

    def forget(self, session: int) -> None:
        """Drop a session that the cluster has expired or evicted."""
        self._sessions.pop(session, None)

    def take_closable(self) -> list[int]:
        """Drop and return the sessions that the caller should close. Safe from any thread.

        A session with a call in flight is left to expire, because a retry may need its outcome.
        """
        if os.getpid() != self._pid:  # After a fork, the parent still uses these sessions.
            return []
        idle = [
            session.session
            for session in list(self._sessions.values())
            if not (session.in_flight or session.pinned)
        ]
        for session_id in idle:
            self.forget(session_id)
        return idle

    def _find_available(self, count: int) -> _Session | None:
        """Find a session with space for `count` sequences, dropping idle sessions on the way."""
        now = self._now()
        for session in list(self._sessions.values()):
            if not session.in_flight and now - session.used_at > IDLE_S_MAX:
                self.forget(session.session)
            elif session.next_sequence + count - session.oldest_unanswered() <= WINDOW:
                return session
        return None
