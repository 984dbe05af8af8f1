"""`RateLimiter` and `SyncRateLimiter`, which differ only in how they wait."""

import asyncio
import contextlib
import functools
import math
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Iterator
from typing import TYPE_CHECKING, Any, Final, Self

from raftalloc.api.v1.throttle_pb2 import CallPricing
from raftalloc.client.model.names import check_name
from raftalloc.client.rpc import wait_log
from raftalloc.client.throttle import long_waits
from raftalloc.client.throttle.bill import Bill, excess, of_cost
from raftalloc.client.throttle.cost import Cost, check_cost
from raftalloc.client.throttle.driver import Driver, clock
from raftalloc.client.throttle.other_model import OtherModel
from raftalloc.client.throttle.permit import Permit, bind_to_loop
from raftalloc.client.throttle.pricing.loader import loader
from raftalloc.client.throttle.refusals import UNPRICED_MODEL
from raftalloc.client.throttle.usage import TokenUsage, UsageRange
from raftalloc.client.throttle.waiters import Source, Waiter
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.errors import InvalidRequest, RateLimited, Rejected
from raftalloc.values.times import Duration, to_duration_ms

if TYPE_CHECKING:
    from raftalloc.client.throttle.known_lists import KnownLists
    from raftalloc.client.throttle.meter import Meter

_TIMEOUT_S_MAX: Final = DURATION_MS_MAX // 1000
_Bills = tuple[Bill, Bill, Bill, bool]
"""The `bill`, `least`, `slack` and `is_unpriced` of a `Waiter`."""


@functools.lru_cache(1_024)
def _check_model(model: str) -> str:
    return check_name(model, field="model")


class _Limiter:
    def __init__(
        self,
        driver: Driver | None,
        find_driver: Callable[[str], Driver] | None = None,
        name: str = "",
        *,
        keeps_driver: bool = False,
    ) -> None:
        """`find_driver` returns the driver for a model. `driver`, if known, is that for none.

        With `keeps_driver`, the first call without a model sets `driver`.
        """
        if driver is not None:
            name = name or driver.state.caller.name
            find_driver = find_driver or (lambda _: driver)
        assert find_driver is not None
        self._name = name
        self._find_driver = find_driver
        self._driver = driver
        self._keeps_driver = keeps_driver
        self._recipe: tuple[Callable[..., Any], tuple[Any, ...]] | None = None
        """The call that creates an equal limiter in another process."""

    def __reduce__(self) -> tuple[Any, ...]:
        if self._recipe is None:
            raise InvalidRequest(
                "limiter",
                "belongs to an allocation, which another process cannot share",
                "acquire in the worker, or pass a limiter from the manager's rate_limiter",
            )
        return self._recipe

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, _memo: object) -> Self:
        return self

    @property
    def name(self) -> str:
        """The name of the provider."""
        return self._name

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    def _driver_for(self, model: str) -> Driver:
        if model == "":
            if self._driver is None and self._keeps_driver:
                self._driver = self._find_driver("")
            return self._driver or self._find_driver("")
        is_text = type(model) is str
        return self._find_driver(
            _check_model(model) if is_text else check_name(model, field="model")
        )


class RateLimiter(_Limiter):
    """Admits calls to a provider within rate limits that all clients share.

    Get one from `ResourceManager.rate_limiter` or `Allocation.rate_limiter`. Any number of tasks
    may share it, and they are admitted in order of arrival. It is closed with its manager.

    Example:
        async with limiter.acquire(tokens=1200, timeout=30) as permit:
            reply = await call_model()
            permit.settle(tokens=reply.usage.total_tokens)
    """

    def acquire(
        self,
        *,
        requests: int = 1,
        tokens: int = 0,
        input_tokens: int = 0,
        output_tokens: int = 0,
        timeout: Duration | None = None,
        model: str = "",
        prepaid: bool = False,
        usage: TokenUsage | UsageRange | None = None,
    ) -> PendingPermit:
        """Wait until a call fits every applicable limit. Use with `async with` or `await`.

        The amounts are independent, and are taken together or not at all. An amount that no limit
        names is free.

        Args:
            requests: The number of requests, at least 1.
            tokens: An upper estimate of the total tokens.
            input_tokens: An upper estimate of the input tokens.
            output_tokens: An upper estimate of the output tokens.
            timeout: The longest duration to wait, or None for no limit. With 0, the call may ask
                the cluster but does not wait for capacity. It waits up to five seconds for the reply,
                or about one if the client already knows of an outage.
            model: The model that is called. Each model has its own circuit breaker.
            prepaid: Count as providers do: charge the estimate on admission, capped at the burst,
                so that the limit refills while the call runs. Refunds then add to the bound.
            usage: The estimated bill, which budgets hold. Defaults to the amounts above.

        Returns:
            The permit, to be settled when the call ends.

        Raises:
            RateLimited: The timeout passed or cannot be met, the circuit breaker is open, or a
                billing error blocks the provider.
            Rejected: The limit does not exist, the cost exceeds its burst, the allocation ended,
                a budget cannot pay for the call, a cost budget cannot price it, or a quota does not
                allow its model.
            Unavailable: No fallback rate applies, and the cluster was unreachable until the
                timeout, or has been for the manager's timeout.
            InvalidRequest: An argument is invalid, or the manager is closed.
        """
        cost = check_cost(requests, tokens, input_tokens, output_tokens)
        seconds = None if timeout is None else _seconds(timeout)
        return PendingPermit(self._acquire(cost, seconds, model, prepaid, usage))

    async def try_acquire(
        self,
        *,
        requests: int = 1,
        tokens: int = 0,
        input_tokens: int = 0,
        output_tokens: int = 0,
        model: str = "",
        usage: TokenUsage | None = None,
    ) -> Permit | None:
        """Call `acquire` with a timeout of 0, and return None instead of raising `RateLimited`.

        It can wait up to five seconds for a slow cluster's reply.
        """
        cost = check_cost(requests, tokens, input_tokens, output_tokens)
        try:
            return await self._acquire(cost, 0, model, False, usage)
        except RateLimited:
            return None

    async def pricing(
        self, model: str, *, timeout: Duration | None = 0
    ) -> Callable[[], CallPricing | None]:
        """Return a function for the cluster's latest word on how it prices a model's calls.

        That is None if the cluster has not been reached. An outage is
        waited out for up to `timeout`, as in `acquire`.
        """
        driver = self._driver_for(model)
        if not driver.state.meter.knows_pricing:
            for delay in driver.await_pricing(None if timeout is None else _seconds(timeout)):
                await asyncio.sleep(delay)
        if driver.state.meter.takes_cost:
            await loader.wait()
        return driver.pricing

    async def _acquire(
        self,
        cost: Cost,
        timeout: float | None,
        model: str,
        prepaid: bool,
        usage: TokenUsage | UsageRange | None,
    ) -> Permit:
        driver = self._driver_for(model)
        if takes_cost := driver.state.meter.takes_cost:
            await loader.wait()
        if usage is None and not takes_cost:
            bill = least = of_cost(cost)
            slack = 0
        else:
            bill, least, slack = _to_bills(driver.state.meter, cost, usage)
        with driver.lock:
            source = driver.state.admit(cost, now := clock(), prepaid, bill)
            if slack and source is not None:
                driver.state.meter.slack += slack
        if source is not None:
            return Permit(driver, source, cost, now, bill, slack)
        is_unpriced = bool(model) and not takes_cost
        try:
            return await self._wait(
                driver, cost, timeout, prepaid, (bill, least, slack, is_unpriced)
            )
        except Rejected as error:
            if not (is_unpriced and error.code == UNPRICED_MODEL):
                raise
            await self.pricing(model)
            if not driver.state.meter.takes_cost:
                raise
        return await self._acquire(cost, _time_left(timeout, now), model, prepaid, usage)

    async def _wait(
        self, driver: Driver, cost: Cost, timeout: float | None, prepaid: bool, bills: _Bills
    ) -> Permit:
        loop = asyncio.get_running_loop()
        resolved = asyncio.Event()

        def notify() -> None:
            with contextlib.suppress(RuntimeError):  # The caller's loop may have been closed.
                loop.call_soon_threadsafe(resolved.set)

        waiter = Waiter(cost, clock(), timeout, notify, None, prepaid, *bills)
        report = loop.call_later(wait_log.REPORT_DELAY_S, long_waits.report, driver, waiter)
        driver.async_waiters[waiter] = loop
        try:
            # This yields even after an immediate refusal, so a polling caller cannot starve the driver.
            with _queued(driver, waiter), contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout or None):
                    await resolved.wait()
        finally:
            report.cancel()
            del driver.async_waiters[waiter]
        return _unwrap(driver, waiter)


class SyncRateLimiter(_Limiter):
    """A blocking `RateLimiter`. Any number of threads may share it."""

    def __init__(self, limiter: RateLimiter) -> None:
        super().__init__(
            limiter._driver, limiter._find_driver, limiter._name, keeps_driver=limiter._keeps_driver
        )
        self._recipe = SyncRateLimiter, (limiter,)

    def acquire(
        self,
        *,
        requests: int = 1,
        tokens: int = 0,
        input_tokens: int = 0,
        output_tokens: int = 0,
        timeout: Duration | None = None,
        model: str = "",
        prepaid: bool = False,
        usage: TokenUsage | UsageRange | None = None,
    ) -> Permit:
        """Block until a call fits every applicable limit. See `RateLimiter.acquire`."""
        cost = check_cost(requests, tokens, input_tokens, output_tokens)
        return self._acquire(
            cost, None if timeout is None else _seconds(timeout), model, prepaid, usage
        )

    def try_acquire(
        self,
        *,
        requests: int = 1,
        tokens: int = 0,
        input_tokens: int = 0,
        output_tokens: int = 0,
        model: str = "",
        usage: TokenUsage | None = None,
    ) -> Permit | None:
        """Call `acquire` with a timeout of 0, and return None instead of raising `RateLimited`.

        It can wait up to five seconds for a slow cluster's reply.
        """
        cost = check_cost(requests, tokens, input_tokens, output_tokens)
        try:
            return self._acquire(cost, 0, model, False, usage)
        except RateLimited:
            return None

    def pricing(
        self, model: str, *, timeout: Duration | None = 0
    ) -> Callable[[], CallPricing | None]:
        """See `RateLimiter.pricing`."""
        driver = self._driver_for(model)
        if not driver.state.meter.knows_pricing and _running_loop() is not driver.loop:
            for delay in driver.await_pricing(None if timeout is None else _seconds(timeout)):
                time.sleep(delay)
        if driver.state.meter.takes_cost:
            loader.block()
        return driver.pricing

    def _acquire(
        self,
        cost: Cost,
        timeout: float | None,
        model: str,
        prepaid: bool,
        usage: TokenUsage | UsageRange | None,
    ) -> Permit:
        driver = self._driver_for(model)
        if takes_cost := driver.state.meter.takes_cost:
            loader.block()
        if usage is None and not takes_cost:
            bill = least = of_cost(cost)
            slack = 0
        else:
            bill, least, slack = _to_bills(driver.state.meter, cost, usage)
        with driver.lock:
            source = driver.state.admit(cost, now := clock(), prepaid, bill)
            if slack and source is not None:
                driver.state.meter.slack += slack
        if source is not None:
            return Permit(driver, source, cost, now, bill, slack)
        is_unpriced = bool(model) and not takes_cost
        try:
            return self._wait(driver, cost, timeout, prepaid, (bill, least, slack, is_unpriced))
        except Rejected as error:
            if not (is_unpriced and error.code == UNPRICED_MODEL):
                raise
            self.pricing(model)
            if not driver.state.meter.takes_cost:
                raise
        return self._acquire(cost, _time_left(timeout, now), model, prepaid, usage)

    def _wait(
        self, driver: Driver, cost: Cost, timeout: float | None, prepaid: bool, bills: _Bills
    ) -> Permit:
        if _running_loop() is driver.loop:
            raise RuntimeError(
                "cannot block on the manager's own loop; use manager.asynchronous.rate_limiter"
            )
        resolved = threading.Event()
        waiter = Waiter(cost, clock(), timeout, resolved.set, None, prepaid, *bills)
        with _queued(driver, waiter), wait_log.waiting_thread():
            _block(driver, waiter, resolved)
        return _unwrap(driver, waiter)


class PendingPermit(Coroutine[Any, Any, Permit]):
    """A coroutine that returns a permit, and can also be used directly in `async with`."""

    __slots__ = ("_coroutine", "_permit")

    def __init__(self, coroutine: Coroutine[Any, Any, Permit]) -> None:
        self._coroutine = coroutine

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, Permit]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> Permit:
        self._permit = await self._coroutine
        bind_to_loop(self._permit)
        return self._permit

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._permit.__exit__(kind, error, traceback)


def principal_key(limiter: RateLimiter | SyncRateLimiter, model: str) -> str:
    """Return a key that stands for a limiter's principal, whose name only the cluster knows."""
    return str(limiter._driver_for(model).credentials_id)


def caller_key(limiter: RateLimiter | SyncRateLimiter, model: str) -> tuple[object, ...]:
    """Return a key that is equal for limiters whose calls count against the same limits and budgets."""
    driver = limiter._driver_for(model)
    caller = driver.state.caller
    payer = caller.agent_id, caller.agent_type, caller.workflow_id, caller.allocation_id
    return limiter.name, driver.credentials_id, *payer


def quota_key(limiter: RateLimiter | SyncRateLimiter, model: str) -> str:
    """Return the quota that pays. Until the cluster has named it, return the caller's own description."""
    driver = limiter._driver_for(model)
    if (pricing := driver.pricing()) and pricing.quota:
        return pricing.quota
    caller = driver.state.caller
    return caller.agent_type or caller.agent_id or str(caller.allocation_id)


def describe_caller(limiter: RateLimiter | SyncRateLimiter, model: str) -> tuple[str, str, str]:
    """Return a limiter's quota, agent and workflow. One that only the cluster knows is empty."""
    driver = limiter._driver_for(model)
    caller, pricing = driver.state.caller, driver.pricing()
    return pricing.quota if pricing else caller.agent_type, caller.agent_id, caller.workflow_id


def known_lists(limiter: RateLimiter | SyncRateLimiter, model: str) -> KnownLists:
    """Return the lists of allowed models, which every token request brings up to date."""
    return limiter._driver_for(model).known_lists


def await_reply(limiter: RateLimiter | SyncRateLimiter, model: str) -> Iterator[float]:
    """Yield the seconds to sleep until the cluster has answered a token request, or proves unreachable."""
    driver = limiter._driver_for(model)
    if isinstance(limiter, RateLimiter) or _running_loop() is not driver.loop:
        yield from driver.await_pricing(0)


def may_record_refusal(limiter: RateLimiter | SyncRateLimiter, model: str) -> bool:
    """Return whether to send a token request for a refused model. Each is paced, and writes to the log."""
    return limiter._driver_for(model).may_record_refusal()


def other_model(limiter: RateLimiter | SyncRateLimiter, model: str) -> OtherModel:
    """Prepare to bill one call to a model for which it has no permit."""
    return OtherModel(limiter._driver_for(model))


def _to_bills(
    meter: Meter, cost: Cost, usage: TokenUsage | UsageRange | None
) -> tuple[Bill, Bill, Bill]:
    requests = cost[0]
    if usage is None:
        bill, _ = meter.add_cost(of_cost(cost), is_estimated=True)
        return bill, bill, 0
    if not isinstance(usage, UsageRange):
        bill, _ = meter.bill_usage(requests, usage)
        return bill, bill, 0
    least, _ = meter.bill_usage(requests, usage.least)
    if meter.pricing is None:  # This cluster would refuse and charge a cautious estimate in full.
        return least, least, 0
    bill = least
    if usage.held is not usage.least:
        bill, _ = meter.bill_usage(requests, usage.held)
    slack = excess(bill, meter.bill_usage(requests, usage.start)[0])
    meter.start = bill - slack
    return bill, least, slack


def _time_left(timeout: float | None, since: float) -> float | None:
    return None if timeout is None else max(0, timeout - (clock() - since))


def _seconds(timeout: Duration) -> float:
    if (type(timeout) is int or type(timeout) is float) and 0 <= timeout <= _TIMEOUT_S_MAX:
        return timeout
    return to_duration_ms(timeout, field="timeout") / 1000


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


@contextlib.contextmanager
def _queued(driver: Driver, waiter: Waiter) -> Iterator[None]:
    """Keep a call in the queue while the block waits. Afterwards, the waiter has a result."""
    try:
        with driver.update() as state:
            state.enqueue(waiter, clock())
        yield
    except GeneratorExit:  # The garbage collector must not take the lock.
        raise
    except BaseException:
        with driver.update() as state:
            state.cancel(waiter, clock())
        raise
    if waiter.result is None:
        with driver.update() as state:
            state.time_out(waiter, clock())


def _block(driver: Driver, waiter: Waiter, resolved: threading.Event) -> None:
    """Block until a call has a result or its timeout has passed, and explain a long wait."""
    deadline = waiter.deadline if waiter.timeout else math.inf

    def is_over_within(seconds: float) -> bool:
        return resolved.wait(min(seconds, deadline - clock())) or clock() >= deadline

    if is_over_within(wait_log.REPORT_DELAY_S):
        return
    blocked = _running_loop()
    long_waits.report(driver, waiter, blocks_loop=blocked is not None)
    while True:
        if blocked is not None:  # The loop's own waiters may take further slots at any time.
            long_waits.fail_if_deadlocked(driver, waiter, blocked)
        if is_over_within(wait_log.REPORT_DELAY_S):
            return


def _unwrap(driver: Driver, waiter: Waiter) -> Permit:
    assert waiter.result is not None
    if isinstance(waiter.result, Source):
        return Permit(driver, waiter.result, waiter.cost, clock(), waiter.bill, waiter.slack)
    # Waiters can share an exception, whose traceback would otherwise grow with each of them.
    raise waiter.result.with_traceback(None)
