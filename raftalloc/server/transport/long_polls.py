"""Limit the long polls on a replica, and end them when their silence would mislead the callers."""

import asyncio
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.errors import NoLeader, Overloaded, Unavailable
from raftalloc.server.transport.turnstile import PER_ITERATION
from raftalloc.service.watch.streams import LEADER_CHECK_SECONDS, LEADERLESS_SECONDS_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from raftalloc.runtime.ports import Clock, Consensus, Timer

    End = Callable[[Unavailable], None]

RETRY_AFTER_SECONDS: Final = 1.0


class LongPolls:
    """The open long polls, whether served here or forwarded. Each belongs to one leader's term."""

    def __init__(
        self,
        *,
        consensus: Consensus,
        clock: Clock,
        limit: int,
        closed_reason: Callable[[], str] = str,
    ) -> None:
        self._consensus = consensus
        self._clock = clock
        self._limit = limit
        self._closed_reason = closed_reason
        self._open: dict[End, None] = {}
        self._held_replies: set[End] = set()
        """These are also in `_open`, but have a count of their own, so that they displace no long poll."""
        self._ending: dict[End, None] = {}
        self._leadership: tuple[int, bool] | None = None
        self._timer: Timer | None = None
        self._is_closed = False

    @property
    def count(self) -> int:
        return len(self._open) - len(self._held_replies)

    @contextmanager
    def track(self, end: End, *, is_held_reply: bool = False) -> Iterator[None]:
        """Count the block as a long poll or a held reply. Raises Overloaded or Unavailable.

        If the caller must repeat the poll, `end` gets the error with which to interrupt the block.
        """
        self._check_leadership()
        if self._leadership is None:
            raise self._build_error()
        if (len(self._held_replies) if is_held_reply else self.count) >= self._limit:
            raise Overloaded(
                f"this replica is at its limit of {self._limit} long polls; raise limits.watchers",
                retry_after=RETRY_AFTER_SECONDS,
            )
        if self._timer is None:
            self._timer = self._clock.call_later(LEADER_CHECK_SECONDS, self._on_timer)
        self._open[end] = None
        if is_held_reply:
            self._held_replies.add(end)
        try:
            yield
        finally:
            self._open.pop(end, None)
            self._held_replies.discard(end)
            self._ending.pop(end, None)

    async def forward[Result](self, start: Callable[[], Awaitable[Result]]) -> Result:
        """Await a long poll that the leader serves. Raises Overloaded or Unavailable."""
        scope = asyncio.timeout(None)
        try:
            async with scope:
                with self.track(lambda _: scope.reschedule(0)):
                    return await start()
        except TimeoutError:
            if scope.expired():
                raise self._build_error() from None
            raise

    def close(self) -> None:
        """End the open calls and refuse new ones."""
        self._is_closed = True
        self._check_leadership()
        if self._timer is not None:
            self._timer.cancel()

    def _on_timer(self) -> None:
        self._check_leadership()
        self._timer = None
        if self._open:
            self._timer = self._clock.call_later(LEADER_CHECK_SECONDS, self._on_timer)

    def _check_leadership(self) -> None:
        consensus = self._consensus
        previous = self._leadership
        is_cut_off = consensus.leaderless_seconds > LEADERLESS_SECONDS_MAX
        can_serve = not (is_cut_off or self._is_closed or self._closed_reason())
        self._leadership = (consensus.term, consensus.is_leader) if can_serve else None
        if self._leadership != previous:
            self._ending.update(self._open)
            self._open.clear()
            self._held_replies.clear()
            self._end_some()

    def _end_some(self) -> None:
        """End a few calls per iteration, because an election may be under way."""
        for _ in range(min(PER_ITERATION, len(self._ending))):
            end, _ = self._ending.popitem()
            end(self._build_error())
        if self._ending:
            asyncio.get_running_loop().call_soon(self._end_some)

    def _build_error(self) -> Unavailable:
        if self._is_closed or self._closed_reason():
            reason = self._closed_reason() or "this replica is shutting down"
            return Unavailable(f"{reason}; try another replica")
        return NoLeader(
            "this replica's leader has changed or is unreachable; try again",
            leaderless_for=self._consensus.leaderless_seconds,
        )
