"""Run a `LimiterState` on an event loop, for callers on any thread."""

import asyncio
import contextlib
import logging
import math
import os
import threading
import time
import weakref
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.fork import forked_error
from raftalloc.client.rpc.loop_thread import closed_error
from raftalloc.client.throttle.bill import LANE, Bill
from raftalloc.client.throttle.feedback import CallOutcome
from raftalloc.client.throttle.known_lists import KnownLists
from raftalloc.client.throttle.pricing.loader import loader
from raftalloc.client.throttle.refusals import RECHECK_S
from raftalloc.client.throttle.reports import REPORT_WAIT_S, Report, Reports, size_of
from raftalloc.client.throttle.state import (
    TOKEN_REQUEST_DEADLINE_S,
    TOKEN_REQUEST_TIMEOUT_S,
    LimiterState,
)
from raftalloc.client.throttle.waiters import Source
from raftalloc.errors import RaftallocError, Unavailable
from raftalloc.tracing.switch import leave_trace

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.api.v1 import throttle_pb2
    from raftalloc.client.stubs.throttle import ThrottleService
    from raftalloc.client.throttle.cost import Cost
    from raftalloc.client.throttle.waiters import Waiter

# Tokens must expire while the machine is suspended. On Linux, CLOCK_MONOTONIC stops then.
clock: Final = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
BACKGROUND_DELAY_S: Final = 0.1
"""How long a token request that no one is waiting for may wait to share a log entry."""
PRICING_POLL_S_MIN: Final = 0.001
PRICING_POLL_S_MAX: Final = 0.25

_log = logging.getLogger(__name__)
_drivers: Final[weakref.WeakValueDictionary[int, Driver]] = weakref.WeakValueDictionary()


class Driver:
    """Sends one limiter's token requests. While idle it has no task or timer, and can be collected.

    Attributes:
        state: The state machine. Use it through `update`, or while holding `lock`.
        abandoned: Unsettled permits that were garbage collected. A finalizer can interrupt the
            thread that holds the lock, so it cannot settle them itself.
        bound_permits: By `id`, the open permits that an event loop must settle, with their requests.
        async_waiters: The event loop of each call that is awaiting a permit.
        known_lists: The lists of allowed models.
    """

    def __init__(
        self,
        state: LimiterState,
        service: ThrottleService,
        loop: asyncio.AbstractEventLoop,
        known_lists: KnownLists | None = None,
    ) -> None:
        self.state = state
        self.known_lists = known_lists or KnownLists()
        self.lock = threading.Lock()
        self.loop = loop
        self.abandoned: deque[tuple[Source, Cost, Bill, Bill]] = deque()
        self.bound_permits: dict[int, tuple[asyncio.AbstractEventLoop, int]] = {}
        self.async_waiters: dict[Waiter, asyncio.AbstractEventLoop] = {}
        self.service = service
        self._reports = Reports()
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._sleep: asyncio.Task[None] | None = None
        self._reminder: asyncio.Task[None] | None = None
        self._is_woken = False
        self._is_closed = False
        self._refusal_recorded_at = -math.inf
        _drivers[id(self)] = self

    @property
    def credentials_id(self) -> int:
        return self.service.credentials_id

    def siblings(self) -> list[Driver]:
        """Return the drivers of the same manager, including this one."""
        drivers = (reference() for reference in _drivers.valuerefs())
        return [each for each in drivers if each and each.service is self.service]

    def requests_bound_to(self, loop: asyncio.AbstractEventLoop) -> int:
        """Count the admitted requests that cannot end unless `loop` runs."""
        running = sum(count for owner, count in self.bound_permits.copy().values() if owner is loop)
        waiters = (waiter for waiter, owner in self.async_waiters.copy().items() if owner is loop)
        return running + sum(each.cost[0] for each in waiters if isinstance(each.result, Source))

    @contextlib.contextmanager
    def update(self) -> Iterator[LimiterState]:
        """Lock the state for a change, and poll it afterwards."""
        with self.lock:
            yield self.state
        self.wake()

    def wake(self) -> None:
        """Schedule a poll, from any thread."""
        if self._is_woken or self._is_closed:
            return
        self._is_woken = True
        try:
            self.loop.call_soon_threadsafe(self._poll)
        except RuntimeError:  # The loop was closed without closing the manager.
            with self.lock:
                self.state.stop(closed_error())

    async def flush(self) -> None:
        """Try once to report the bill now. Any loop may await this."""
        with self.lock:
            target = self.state.flush(clock())
        deadline = clock() + 3 * TOKEN_REQUEST_TIMEOUT_S
        while (
            self.state.token_requests_ended < target and not self._is_closed and clock() < deadline
        ):
            self.wake()
            await asyncio.sleep(0.005)

    def report(self, bill: Bill, estimate: Bill) -> Report | None:
        """Request the report that a call's response should wait for, if any. For the bills, see `size_of`.

        Call this while still holding the lock of the settlement, and `wake` afterwards.
        """
        state = self.state
        pricing = state.meter.pricing
        if pricing is None or self._is_closed or self.loop.is_closed():
            return None
        size = size_of(bill, estimate, pricing)
        state.meter.reports_first = True
        if size < 1 and self._reports.share(state.next_sequence, size):
            return None
        if state.is_in_outage or self.service.is_outage(REPORT_WAIT_S):
            return None
        state.report_now()
        return Report(self._reports.expect(state.next_sequence), self.loop)

    def pricing(self) -> throttle_pb2.CallPricing | None:
        return self.state.meter.pricing

    def await_pricing(self, timeout: float | None) -> Iterator[float]:
        """Yield the seconds to sleep until the cluster has answered a token request.

        An outage ends the wait when it would end a call's wait for a permit.
        """
        started_at = clock()
        deadline = math.inf if timeout is None else started_at + timeout
        answers = self.state.answers
        while True:
            with self.update() as state:
                now = clock()
                if state.answers > answers or state.is_cut_off(started_at, deadline, now):
                    return
                state.ask_pricing(now)
            yield min(max((now - started_at) / 4, PRICING_POLL_S_MIN), PRICING_POLL_S_MAX)

    def may_record_refusal(self) -> bool:
        """Return True at most once per `RECHECK_S`, and never during an outage."""
        with self.lock:
            now = clock()
            if self.state.is_in_outage or now - self._refusal_recorded_at < RECHECK_S:
                return False
            self._refusal_recorded_at = now
            return True

    async def close(self) -> None:
        """Fail the waiters, and try once to report use and release the hold."""
        if self._is_closed:
            return
        self._is_closed = True
        with self.lock:
            request = self.state.close(closed_error(), clock())
        if self._timer is not None:
            self._timer.cancel()
        started = (self._task, self._sleep, self._reminder)
        if tasks := [task for task in started if task and task.cancel()]:
            await asyncio.wait(tasks)
        if request is not None:
            with contextlib.suppress(RaftallocError):  # The hold then expires.
                await self._send_last(request)
        with self.lock:
            self._reports.confirm(math.inf)

    async def _send_last(self, request: throttle_pb2.DrawRequest) -> None:
        """Send the final report, and confirm its reply if the cluster asks for that."""
        response = await self._send(request)
        if not response.billing.wants_confirmation:
            return
        with self.lock:
            self.state.on_response(response, clock())
            confirmation = self.state.close(closed_error(), clock())
        if confirmation is not None:
            await self._send(confirmation)

    def disown(self) -> None:
        """Drop the hold in a forked child, since the parent goes on spending it."""
        self._is_closed = True
        self.bound_permits.clear()
        self.lock = threading.Lock()
        self.state = LimiterState(self.state.caller, "", outage_timeout=0)
        self.state.stop(forked_error())

    def _poll(self) -> None:
        self._is_woken = False
        if self._is_closed:
            return
        with self.lock:
            now = clock()
            while self.abandoned:
                source, estimate, bill, slack = self.abandoned.popleft()
                self.state.meter.slack -= slack
                self.state.settle(
                    source,
                    estimate,
                    estimate,
                    now,
                    CallOutcome.UNKNOWN,
                    billed=(bill, bill - slack, bill > LANE),
                )
            request = self.state.poll(now, self.service.is_outage)
            if self.state.is_in_outage:
                self._reports.give_up()
            else:
                self._reports.confirm(self.state.token_requests_ended)
            delay = self.state.next_poll(now) - now
            is_asleep = self.state.is_asleep
            must_remind = self.state.place.take_reminder()
        if must_remind:
            if self._reminder is not None:
                self._reminder.cancel()
            self._reminder = self.loop.create_task(self._remind())
        if is_asleep and self._sleep is None:
            self._sleep = self.loop.create_task(self._await_turn())
            self._sleep.add_done_callback(self._on_sleep_done)
        elif self._sleep is not None and not is_asleep:
            self._sleep.cancel()
            self._sleep = None
        if request is not None:
            self._task = self.loop.create_task(self._request_tokens(request))
            self._task.add_done_callback(self._on_request_done)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.loop.call_later(delay, self._poll) if delay < math.inf else None

    async def _request_tokens(self, request: throttle_pb2.DrawRequest) -> None:
        leave_trace()
        asked_at = clock()
        try:
            response = await self._send(request)
        except RaftallocError as error:
            _log.debug("token request on rate limit %s failed: %s", request.caller.name, error)
            with self.update() as state:
                state.on_error(error, clock())
        except Exception as error:  # noqa: BLE001 - a token request without a result would hang waiters
            _log.exception("token request on rate limit %s failed", request.caller.name)
            with self.update() as state:
                state.on_error(Unavailable(repr(error)), clock())
        else:
            self.known_lists.update(response.billing.pricing, asked_at)
            with self.update() as state:
                state.on_response(response, clock())
            if state.meter.takes_cost and not loader.is_done:  # Running calls need the prices too.
                loader.start()

    async def _send(self, request: throttle_pb2.DrawRequest) -> throttle_pb2.DrawResponse:
        timeout = TOKEN_REQUEST_TIMEOUT_S if self._is_closed else TOKEN_REQUEST_DEADLINE_S
        delay = BACKGROUND_DELAY_S if self.state.is_background and not self._is_closed else 0
        return await self.service.draw(request, timeout=timeout, delay=delay)

    async def _await_turn(self) -> None:
        leave_trace()
        request = self.state.turn_request()
        while not (await self.service.await_turn(request, timeout=TOKEN_REQUEST_TIMEOUT_S)).ready:
            pass

    async def _remind(self) -> None:
        leave_trace()
        request = self.state.turn_request(wait_ms=1)
        with contextlib.suppress(RaftallocError):  # The token request reports an outage.
            await self.service.await_turn(request, timeout=TOKEN_REQUEST_DEADLINE_S)

    def _on_sleep_done(self, task: asyncio.Task[None]) -> None:
        failure = task.cancelled() or task.exception()
        if task is self._sleep:
            self._sleep = None
            with self.update() as state:
                state.on_wake(clock(), is_turn=not failure)

    def _on_request_done(self, task: asyncio.Task[None]) -> None:
        # `_request_tokens` cannot handle this: a task that is cancelled before it starts runs no code.
        if task.cancelled() and not self._is_closed:
            with self.update() as state:
                state.on_error(Unavailable("the token request was cancelled"), clock())


def _disown_all() -> None:
    for driver in _drivers.values():
        driver.disown()


os.register_at_fork(after_in_child=_disown_all)
