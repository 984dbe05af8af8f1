"""Cache start time forecasts and ranges, and measure the forecasts' accuracy.

Forecasts run one at a time in a query worker (`past_states.py`), and callers wait for a bounded
time (`shared_query.py`). Ranges take longer, so they are computed after
the forecast, have a cooldown (`range_cooldown.py`), and may be older than it. Those that are
missing are extrapolated (`extrapolated_ranges.py`) or left out.

When a request starts, the error of this replica's first estimate for it is recorded as a metric.
Estimates are not logged because they can be recomputed from the log.
"""

from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import msgpack

from raftalloc.analytics.run_times import RUNS_MIN, RecentWork
from raftalloc.core.encoding.results import filter_by_field
from raftalloc.core.model.events import Granted, Withdrawn
from raftalloc.errors import Unavailable
from raftalloc.service.reads.extrapolated_ranges import complete_ranges
from raftalloc.service.reads.forecast import NO_HISTORY, NOT_READY, Estimate, Forecast, forecast
from raftalloc.service.reads.past_states import LogPosition
from raftalloc.service.reads.range_cooldown import RangeCooldown
from raftalloc.service.reads.shared_query import SharedQuery
from raftalloc.service.reads.start_ranges import StartRanges

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from raftalloc.analytics.start_intervals import RequestClass, StartIntervals
    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import Clock
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.reads.past_states import PastStates

WAIT_SECONDS_MAX: Final = 3.0
"""Maximum wait for a forecast, well below the client's timeout for one attempt. After a timeout the
forecast still completes, for later callers.
"""
TIMEOUT_SHARE: Final = 0.6
INTERVALS_SECONDS_MAX: Final = 300.0
TRACKED_MAX: Final = 100_000
"""Maximum number of estimates tracked until their requests start or are withdrawn."""


class Outlook(NamedTuple):
    """A forecast, or None on timeout, and the likely ranges, or None for a past state."""

    forecast: Forecast | None
    ranges: StartRanges | None = None


class Estimator(Protocol):
    """A source of start time forecasts for pending requests."""

    async def get_forecast(self, request_ids: Sequence[int]) -> Forecast | None:
        """Return a forecast to report for these pending requests, or None on timeout."""

    async def get_outlook(
        self, request_ids: Sequence[int], request: bytes = b"", timeout: float | None = None
    ) -> Outlook:
        """Return a forecast with ranges, for pending requests or an encoded hypothetical one.

        Whatever is not ready well before the caller's `timeout` is left out.
        """


def get_estimate(result: Forecast | None, request_id: int) -> Estimate:
    """Return a request's estimate, or `NOT_READY` if there is no forecast."""
    return result.estimate(request_id) if result is not None else Estimate(0, NOT_READY, 0, 0)


class ReadOnlyEstimator:
    """Forecasts a read-only state in the current process, caching the latest result."""

    def __init__(self, state: Callable[[], State]) -> None:
        self._state = state
        self._cached_state: State | None = None
        self._cached: Forecast | None = None

    async def get_forecast(self, request_ids: Sequence[int]) -> Forecast | None:
        """Return the cached forecast if it covers these requests, otherwise compute one."""
        state = self._state()
        cached = self._cached
        is_current = (
            cached is not None and state is self._cached_state and cached.index == state.index
        )
        if cached is None or not is_current or not cached.covers(request_ids):
            self._cached_state, self._cached = state, forecast(state, request_ids)
        return self._cached

    async def get_outlook(
        self, request_ids: Sequence[int], request: bytes = b"", timeout: float | None = None
    ) -> Outlook:
        del timeout  # The replica limits the whole query.
        if request:
            return Outlook(forecast(self._state(), request=request))
        return Outlook(await self.get_forecast(request_ids))


class LiveEstimator:
    """Forecasts the live state in a query worker.

    `recent_work` returns a packed `RecentWork`, and `now_ms` the cluster time. `on_error` receives
    the actual minus the estimated start time, in ms.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        past: PastStates,
        clock: Clock,
        recent_work: Callable[[], Awaitable[bytes]] | None = None,
        now_ms: Callable[[], int] = lambda: 0,
        on_error: Callable[[int], None] = lambda _error_ms: None,
    ) -> None:
        self._engine = engine
        self._past = past
        self._clock = clock
        self._recent_work = recent_work
        self._now_ms = now_ms
        self._on_error = on_error
        self._forecasts = SharedQuery(engine, clock, self._compute_forecast)
        self._cooldown = RangeCooldown(clock)
        self._ranges = SharedQuery(engine, clock, self._compute_ranges, self._cooldown.is_over)
        self._intervals: dict[RequestClass, StartIntervals] = {}
        self._intervals_until = 0.0
        self._estimated_starts: dict[int, int] = {}
        engine.observe("estimates", self._on_applied)
        engine.on_snapshot_install(self._estimated_starts.clear)

    async def get_forecast(self, request_ids: Sequence[int]) -> Forecast | None:
        """Return a forecast for these requests and track its accuracy; None if unavailable."""
        return await self._get_forecast(
            request_ids, b"", self._clock.monotonic() + WAIT_SECONDS_MAX
        )

    async def _get_forecast(
        self, request_ids: Sequence[int], request: bytes, deadline: float
    ) -> Forecast | None:
        result = await self._forecasts.get(request_ids, request, deadline)
        if result is not None:
            self._track(result, request_ids)
        return result

    async def get_outlook(
        self, request_ids: Sequence[int], request: bytes = b"", timeout: float | None = None
    ) -> Outlook:
        """Return a forecast, and the ranges if they are ready within the same time limit."""
        deadline = self._clock.monotonic() + min(WAIT_SECONDS_MAX, TIMEOUT_SHARE * (timeout or inf))
        result = await self._get_forecast(request_ids, request, deadline)
        state = self._engine.state
        index = state.index
        unknown = result.unknown if result else NOT_READY
        # On a busy queue, a slow forecast always lacks the newest requests. It still has the others.
        if result is None and not request and (partial := self._forecasts.get_partial()):
            result = replace(partial, unknown=NOT_READY)
            unknown = partial.unknown
        # Each grant takes one token. This check spares a new cluster the rollup worker.
        if self._recent_work is None or state.token - state.live_count() < RUNS_MIN:
            unknown = NO_HISTORY
        ranges = None if unknown else await self._ranges.get(request_ids, request, deadline)
        if unknown == NOT_READY:  # Slow ranges can outlive the forecast that preceded them.
            ranges = self._ranges.get_nowait(request_ids, request)
        awaits_ranges = ranges is None and self._ranges.is_running
        if request and result and not awaits_ranges:
            # Once answered in full, a repeat must queue behind whatever was submitted in between.
            self._forecasts.discard(request)
            self._ranges.discard(request)
        if ranges is None and unknown in ("", NOT_READY):
            saved = self._cooldown.saved_ranges(request_ids, request, self._now_ms())
            ranges = StartRanges(index, saved)
        ranges = ranges or StartRanges(index, unknown=unknown)
        intervals = self._intervals if self._clock.monotonic() <= self._intervals_until else {}
        arguments = self._engine.state, intervals, request_ids, request, self._now_ms()
        return Outlook(result, complete_ranges(ranges, *arguments))

    async def close(self) -> None:
        """Cancel any running forecast. Idempotent."""
        await self._forecasts.close()
        await self._ranges.close()

    def _track(self, result: Forecast, request_ids: Sequence[int]) -> None:
        """Save the first estimate of each pending request to compare with its actual start."""
        for request_id in request_ids:
            start_ms = result.starts.get(request_id, 0)
            is_pending = request_id in self._engine.state.queue.requests
            if start_ms and is_pending and len(self._estimated_starts) < TRACKED_MAX:
                self._estimated_starts.setdefault(request_id, start_ms)

    async def _compute_forecast(self, request_ids: list[int], request: bytes) -> Forecast:
        arguments = request_ids, request, self._now_ms()
        packed = await self._past.query(LogPosition(), "forecast", *arguments)
        return Forecast.unpack(msgpack.unpackb(packed))

    async def _compute_ranges(self, request_ids: list[int], request: bytes) -> StartRanges:
        assert self._recent_work is not None, "ranges need the recent work"
        recent = await self._recent_work()
        self._intervals = RecentWork.unpack_intervals(recent)
        self._intervals_until = self._clock.monotonic() + INTERVALS_SECONDS_MAX
        arguments = recent, request_ids, request, self._now_ms()
        started_at = self._clock.monotonic()
        try:
            packed = await self._past.query(LogPosition(), "ranges", *arguments)
        except Unavailable:  # A worker that was killed cannot report its CPU time.
            elapsed = self._clock.monotonic() - started_at
            self._cooldown.record(self._engine.state, request_ids, request, StartRanges(0), elapsed)
            raise
        values, cpu_seconds = msgpack.unpackb(packed)
        ranges = StartRanges.unpack(values)
        self._cooldown.record(self._engine.state, request_ids, request, ranges, cpu_seconds)
        return ranges

    def _on_applied(self, applied: AppliedEntry) -> None:
        """Report the estimation error of requests that started, and drop withdrawn ones."""
        if not self._estimated_starts:
            return
        for event in filter_by_field(applied.events, Granted, "request_id", self._estimated_starts):
            if event.request_id in self._estimated_starts:  # Count only the first member.
                self._on_error(
                    self._engine.state.now_ms - self._estimated_starts.pop(event.request_id)
                )
        for event in filter_by_field(
            applied.events, Withdrawn, "request_id", self._estimated_starts
        ):
            del self._estimated_starts[event.request_id]
