"""Cache start time forecasts and measure their accuracy.

Forecasts run one at a time in a query worker (`past_states.py`), and callers wait for a bounded
time. A result is reused while the state is unchanged, or for up to ten times its computation time,
so continuous polling costs about a tenth of a core.

When a request starts, the error of this replica's first estimate for it is recorded as a metric.
Estimates are not logged because they can be recomputed from the log.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, Protocol

import msgpack

from raftalloc.core.encoding.results import only
from raftalloc.core.model.events import Granted, Withdrawn
from raftalloc.errors import RaftallocError
from raftalloc.service.reads.forecast import NOT_READY, Estimate, Forecast, forecast
from raftalloc.service.reads.past_states import At, ReaderError
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.core.state.root import State
    from raftalloc.ports import Clock
    from raftalloc.service.fsm.engine import Decided, Engine
    from raftalloc.service.reads.past_states import PastStates

SECONDS_MAX: Final = 5.0
"""Maximum wait for a forecast. After a timeout it still completes, for later callers."""
REUSED_SECONDS_MAX: Final = 5.0
GIVEN_MAX: Final = 100_000
"""Maximum number of estimates tracked until their requests start or are withdrawn."""

logger = get_logger(__name__)


class Estimating(Protocol):
    """A source of start time forecasts for pending requests."""

    async def newest(self, request_ids: Sequence[int]) -> Forecast | None:
        """Return a forecast to report for these pending requests, or None on timeout."""


def estimate_of(found: Forecast | None, request_id: int) -> Estimate:
    """Return a request's estimate, or `NOT_READY` if there is no forecast."""
    return found.of(request_id) if found is not None else Estimate(0, NOT_READY, 0, 0)


class StillEstimates:
    """Forecasts a read-only state in the current process, caching the latest result."""

    def __init__(self, state: Callable[[], State]) -> None:
        self._state = state
        self._of: State | None = None
        self._last: Forecast | None = None

    async def newest(self, request_ids: Sequence[int]) -> Forecast | None:
        """Return the cached forecast if it covers these requests, otherwise compute one."""
        state, last = self._state(), self._last
        is_of_now = last is not None and state is self._of and last.index == state.index
        if last is None or not is_of_now or not last.knows(request_ids):
            self._of, self._last = state, forecast(state, request_ids)
        return self._last


class Estimates:
    """Forecasts the live state in a query worker.

    `on_error` receives the actual minus the estimated start time, in ms.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        past: PastStates,
        clock: Clock,
        on_error: Callable[[int], None] = lambda _error_ms: None,
    ) -> None:
        self._engine = engine
        self._past = past
        self._clock = clock
        self._on_error = on_error
        self._last: Forecast | None = None
        self._reused_until = 0.0
        self._work: asyncio.Task[None] | None = None
        self._given: dict[int, int] = {}
        engine.observe("estimates", self._decided)
        engine.on_jump(self._given.clear)

    async def newest(self, request_ids: Sequence[int]) -> Forecast | None:
        """Return a forecast for these requests and track its accuracy; None if unavailable."""
        requests = self._engine.state.queue.requests
        index = max((requests[each].index for each in request_ids if each in requests), default=0)
        found = await self._newest(index, request_ids)
        if found is not None:
            self._remember(found, request_ids)
        return found

    async def _newest(self, index: int, request_ids: Sequence[int]) -> Forecast | None:
        """Wait for a forecast at or after `index` that covers these requests."""
        until = self._clock.monotonic() + SECONDS_MAX
        while not self._serves(index, request_ids):
            if self._clock.monotonic() >= until:
                return None
            if self._work is None:
                self._work = asyncio.create_task(self._make(list(request_ids)), name="forecast")
            failed = await self._within(self._work, until)
            if failed:
                return None
        return self._last

    async def close(self) -> None:
        """Cancel any running forecast. Idempotent."""
        work, self._work = self._work, None
        if work is not None:
            work.cancel()
            await asyncio.wait([work])

    def _remember(self, found: Forecast, request_ids: Sequence[int]) -> None:
        """Save the first estimate of each pending request to compare with its actual start."""
        for ident in request_ids:
            start_ms = found.starts.get(ident, 0)
            waits = ident in self._engine.state.queue.requests
            if start_ms and waits and len(self._given) < GIVEN_MAX:
                self._given.setdefault(ident, start_ms)

    def _serves(self, index: int, request_ids: Sequence[int]) -> bool:
        last, requests = self._last, self._engine.state.queue.requests
        if last is None or last.index < index:
            return False
        if not last.knows([each for each in request_ids if each in requests]):
            return False
        return last.index == self._engine.index or self._clock.monotonic() < self._reused_until

    async def _within(self, work: asyncio.Task[None], until: float) -> bool:
        """Wait for `work` until the deadline. Return True if it failed or timed out."""
        timer = asyncio.create_task(self._clock.sleep(max(0.0, until - self._clock.monotonic())))
        try:
            await asyncio.wait([work, timer], return_when=asyncio.FIRST_COMPLETED)
        finally:
            timer.cancel()
        return not work.done() or work.cancelled() or work.exception() is not None

    async def _make(self, request_ids: list[int]) -> None:
        began = self._clock.monotonic()
        try:
            packed = await self._past.ask(At(), "forecast", request_ids)
            self._last = Forecast.unpacked(msgpack.unpackb(packed))
            took = self._clock.monotonic() - began
            self._reused_until = began + took + min(10 * took, REUSED_SECONDS_MAX)
        except (RaftallocError, ReaderError) as error:
            logger.info("forecast failed", why=str(error))
            raise
        finally:
            self._work = None

    def _decided(self, decided: Decided) -> None:
        """Report the estimation error of requests that started, and drop withdrawn ones."""
        if not self._given:
            return
        for event in only(decided.happened, Granted, "request_id", self._given):
            if event.request_id in self._given:  # Count only the first member.
                self._on_error(self._engine.state.now_ms - self._given.pop(event.request_id))
        for event in only(decided.happened, Withdrawn, "request_id", self._given):
            del self._given[event.request_id]
