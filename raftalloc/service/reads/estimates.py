"""Forecasts of now, made for whoever asks and shared between them; and how wrong those turned out that were given.

A forecast is made in the process of a reader of past states (service/reads/past_states.py), off the serving path: the event loop
passes bytes on and waits, for a bounded time. One is made at a time. It is used again while the state is the same, and
for up to ten times as long as it took, so that who asks without pause costs a tenth of a core at most.

When a request starts of which this replica has given an estimate, the error goes to the metrics: of the first estimate
that it gave. Nothing of this is in the log: an estimate can be made again from it at any time.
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
"""How long who asks waits for a forecast; it is finished all the same, for who asks next."""
REUSED_SECONDS_MAX: Final = 5.0
GIVEN_MAX: Final = 100_000
"""Estimates that are remembered until their request starts or leaves."""

logger = get_logger(__name__)


class Estimating(Protocol):
    """Who can tell when waiting requests would start."""

    async def newest(self, request_ids: Sequence[int]) -> Forecast | None:
        """A forecast that knows these, which wait and are told of it; None: it takes too long."""


def estimate_of(found: Forecast | None, request_id: int) -> Estimate:
    """What a forecast says of a request that waits."""
    return found.of(request_id) if found is not None else Estimate(0, NOT_READY, 0, 0)


class StillEstimates:
    """Of a state that stands still, in the process that holds it. The last one is kept."""

    def __init__(self, state: Callable[[], State]) -> None:
        """`state`: where to find it."""
        self._state = state
        self._of: State | None = None
        self._last: Forecast | None = None

    async def newest(self, request_ids: Sequence[int]) -> Forecast | None:
        """See Estimating."""
        state, last = self._state(), self._last
        is_of_now = last is not None and state is self._of and last.index == state.index
        if last is None or not is_of_now or not last.knows(request_ids):
            self._of, self._last = state, forecast(state, request_ids)
        return self._last


class Estimates:
    """Of this replica. on_error: hears by how many ms a request started later than was said; below 0: earlier."""

    def __init__(
        self,
        *,
        engine: Engine,
        past: PastStates,
        clock: Clock,
        on_error: Callable[[int], None] = lambda _error_ms: None,
    ) -> None:
        """Nothing is done before somebody asks."""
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
        """See Estimating."""
        requests = self._engine.state.queue.requests
        index = max((requests[each].index for each in request_ids if each in requests), default=0)
        found = await self._newest(index, request_ids)
        if found is not None:
            self._remember(found, request_ids)
        return found

    async def _newest(self, index: int, request_ids: Sequence[int]) -> Forecast | None:
        """That knows these, which waited at `index`."""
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
        """Stop what is under way. May be called twice."""
        work, self._work = self._work, None
        if work is not None:
            work.cancel()
            await asyncio.wait([work])

    def _remember(self, found: Forecast, request_ids: Sequence[int]) -> None:
        """Those that still wait are held against what happens."""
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
        """Wait for it, for so long; answers whether it failed or is not done."""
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
            logger.info("no forecast", why=str(error))
            raise
        finally:
            self._work = None

    def _decided(self, decided: Decided) -> None:
        """Compare the estimates that were given with what has come."""
        if not self._given:
            return
        for event in only(decided.happened, Granted, "request_id", self._given):
            if event.request_id in self._given:  # its first member
                self._on_error(self._engine.state.now_ms - self._given.pop(event.request_id))
        for event in only(decided.happened, Withdrawn, "request_id", self._given):
            del self._given[event.request_id]
