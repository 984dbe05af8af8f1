"""Share slow forecasts among callers that wait for a bounded time and then ask again.

A result is reused for up to ten times its computation time, so continuous polling costs about a tenth of a core.
A result that outlasts its callers is kept until one returns for it, whatever others ask meanwhile. Otherwise each
retry on a busy machine would start afresh and time out too.
"""

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.errors import RaftallocError
from raftalloc.service.reads.forecast import Forecast
from raftalloc.service.reads.past_states import ReaderError
from raftalloc.service.reads.start_ranges import StartRanges
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from raftalloc.runtime.ports import Clock
    from raftalloc.service.fsm.engine import Engine

REUSE_FACTOR: Final = 10
REUSE_SECONDS_MAX: Final = 5.0
SLOW_SECONDS: Final = 3.0
SLOW_REUSE_SECONDS: Final = 20.0
UNREAD_SECONDS: Final = 60.0
"""How long a result waits for its first reader."""
RESULTS_MAX: Final = 8

logger = get_logger(__name__)


@dataclass(slots=True, eq=False)
class _Saved[Result: (Forecast, StartRanges)]:
    result: Result
    request_ids: list[int]
    request: bytes
    finished_at: float
    reuse_seconds: float
    was_read: bool = False
    awaited_ids: set[int] = field(default_factory=set)
    """The requests of the unread results that it replaced, whose callers have yet to return."""


class SharedQuery[Result: (Forecast, StartRanges)]:
    """Runs one computation at a time. `request` is an encoded hypothetical request, or empty."""

    def __init__(
        self,
        engine: Engine,
        clock: Clock,
        compute: Callable[[list[int], bytes], Awaitable[Result]],
        may_start: Callable[[Sequence[int]], bool] = lambda _request_ids: True,
    ) -> None:
        self._may_start = may_start
        self._engine = engine
        self._clock = clock
        self._compute: Callable[[list[int], bytes], Awaitable[Result]] = compute
        self._saved: list[_Saved[Result]] = []  # Newest first.
        self._work: asyncio.Task[bool] | None = None

    @property
    def is_running(self) -> bool:
        return self._work is not None

    async def get(
        self, request_ids: Sequence[int], request: bytes, deadline: float
    ) -> Result | None:
        """Wait for a result that covers these requests. Return None if none is ready in time."""
        while (result := self.get_nowait(request_ids, request)) is None:
            if not self._may_start(request_ids):
                return None
            if self._work is None:
                self._work = self._engine.gate.spawn(
                    self._refresh, list(request_ids), request, name="forecast"
                )
            is_late = self._clock.monotonic() >= deadline  # The work then serves the next call.
            if is_late or await self._fails_or_times_out(self._work, deadline):
                return None
        return result

    def get_nowait(self, request_ids: Sequence[int], request: bytes) -> Result | None:
        """Return the newest unexpired result that covers these requests."""
        requests = self._engine.state.queue.requests
        pending = self._pending(request_ids)
        queued_index = max((requests[each].index for each in pending), default=0)
        covering = [
            saved
            for saved in self._unexpired(request)
            if saved.result.index >= queued_index and saved.result.covers(pending)
        ]
        for saved in covering:
            saved.was_read = True
            saved.awaited_ids.difference_update(pending)
        return covering[0].result if covering else None

    def get_partial(self) -> Result | None:
        """Return the newest unexpired result for pending requests, whichever of them it covers."""
        return next((saved.result for saved in self._unexpired(b"")), None)

    def discard(self, request: bytes) -> None:
        self._saved = [saved for saved in self._saved if saved.request != request]

    async def close(self) -> None:
        work = self._work
        self._work = None
        if work is not None:
            work.cancel()
            await asyncio.wait([work])

    def _pending(self, request_ids: Iterable[int]) -> list[int]:
        requests = self._engine.state.queue.requests
        return [each for each in request_ids if each in requests]

    def _unexpired(self, request: bytes) -> list[_Saved[Result]]:
        self._saved = [saved for saved in self._saved if not self._has_expired(saved)]
        return [saved for saved in self._saved if saved.request == request]

    def _has_expired(self, saved: _Saved[Result]) -> bool:
        # Ranges and hypothetical starts move with time, even if the state does not change.
        is_timeless = isinstance(saved.result, Forecast) and not saved.request
        if is_timeless and saved.result.index == self._engine.index:
            return False
        is_awaited = not saved.was_read or self._pending(saved.awaited_ids)
        lifetime = UNREAD_SECONDS if is_awaited else saved.reuse_seconds
        return self._clock.monotonic() > saved.finished_at + lifetime

    async def _fails_or_times_out(self, work: asyncio.Task[bool], deadline: float) -> bool:
        """Wait for `work` until the deadline. Return True if it failed or timed out."""
        timer = asyncio.create_task(self._clock.sleep(max(0.0, deadline - self._clock.monotonic())))
        try:
            await asyncio.wait([work, timer], return_when=asyncio.FIRST_COMPLETED)
        finally:
            timer.cancel()
        return (
            not work.done() or work.cancelled() or work.exception() is not None or not work.result()
        )

    async def _refresh(self, request_ids: list[int], request: bytes) -> bool:
        """Return whether it succeeded. An exception would go unhandled once the callers have left."""
        started_at = self._clock.monotonic()
        try:
            result = await self._compute(request_ids, request)
        except (RaftallocError, ReaderError) as error:
            logger.info("forecast failed", why=str(error))
            return False
        finally:
            self._work = None
        now = self._clock.monotonic()
        self._save(_Saved(result, request_ids, request, now, _reuse_seconds(now - started_at)))
        return True

    def _save(self, new: _Saved[Result]) -> None:
        """Replace the results that `new` covers, which could otherwise outlive it."""
        old: _Saved[Result]
        for old in self._unexpired(new.request):
            if new.result.covers(self._pending([*old.request_ids, *old.awaited_ids])):
                self._saved.remove(old)
                if not old.was_read:
                    new.awaited_ids.update(old.request_ids)
        self._saved.insert(0, new)
        del self._saved[RESULTS_MAX:]


def _reuse_seconds(elapsed: float) -> float:
    if elapsed > SLOW_SECONDS:
        return SLOW_REUSE_SECONDS
    return min(REUSE_FACTOR * elapsed, REUSE_SECONDS_MAX)
