"""Log why a call still has no permit, and fail one whose wait cannot end."""

import asyncio
from collections import Counter
from concurrent.futures import CancelledError
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from raftalloc.api.v1 import throttle_pb2
from raftalloc.client.rpc.wait_log import (
    BLOCKED_LOOP,
    ReportLimit,
    describe_full_pool,
    log_wait,
)
from raftalloc.client.throttle.driver import Driver, clock
from raftalloc.errors import RaftallocError, RateLimited

if TYPE_CHECKING:
    from raftalloc.client.throttle.waiters import Waiter

_EXPLAIN_TIMEOUT_S: Final = 2.0
_AWAIT_REMEDY: Final = (
    "in async code, await the call with an async client or limiter, as with `ainvoke` for `invoke`"
)
_PAUSE_NOTE: Final = (
    "to fail over to another model instead, shorten the wait: with rate_limited(), it is the pool "
    "timeout, as in timeout=httpx.Timeout(120, pool=1), and in the proxy it is --wait"
)
_limits: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, ReportLimit]] = WeakKeyDictionary()
"""By the manager's loop, since a fan-out may have a limiter for each call."""


def report(driver: Driver, waiter: Waiter, *, blocks_loop: bool = False) -> None:
    """Have the cause of a wait logged. Any thread may call this."""
    with suppress(RuntimeError):  # The manager's loop has been closed.
        driver.loop.call_soon_threadsafe(_report, driver, waiter, blocks_loop)


def _report(driver: Driver, waiter: Waiter, blocks_loop: bool) -> None:
    if waiter.result is not None:
        return
    note = describe_full_pool(has_local_holder=bool(driver.bound_permits))
    if blocks_loop:
        note = f"{BLOCKED_LOOP}: {_AWAIT_REMEDY}"
    if not _limits.setdefault(driver.loop, ReportLimit()).admit(may_hang=bool(note)):
        return
    with driver.lock:
        cause = driver.state.wait_cause()
    caller = driver.state.caller
    subject = caller.name or f"the provider of allocation {caller.allocation_id}"
    advice = _PAUSE_NOTE if cause.reason == "PAUSED" else ""
    log_wait(f"a call to {subject} is waiting for a permit", (cause.message, advice, note))


def fail_if_deadlocked(driver: Driver, waiter: Waiter, blocked: asyncio.AbstractEventLoop) -> None:
    """Fail a call that needs a concurrency slot which only the event loop that it blocks can free.

    This blocks while it asks the cluster. Without an answer in time, the call goes on waiting.
    """
    if driver.loop.is_closed():
        return
    check = asyncio.run_coroutine_threadsafe(_is_deadlocked(driver, waiter, blocked), driver.loop)
    with suppress(RaftallocError, TimeoutError, CancelledError):
        if check.result(min(_EXPLAIN_TIMEOUT_S, waiter.deadline - clock())):
            message = "deadlock: this call blocks the event loop whose calls hold the slots of its rate limit"
            # The same error as at the timeout, which a program may catch to fall back.
            error = RateLimited("RATE_LIMITED", message, _AWAIT_REMEDY)
            error.field = "concurrency"
            with driver.update() as state:
                state.fail(waiter, error)


async def _is_deadlocked(
    driver: Driver, waiter: Waiter, blocked: asyncio.AbstractEventLoop
) -> bool:
    holders = {
        each: count for each in driver.siblings() if (count := each.requests_bound_to(blocked))
    }
    if not holders or not (limits := await _concurrency_limits(driver)):
        return False
    taken: Counter[tuple[str, ...]] = Counter()
    for count, shared in zip(
        holders.values(), await asyncio.gather(*map(_concurrency_limits, holders)), strict=True
    ):
        taken.update(dict.fromkeys(shared, count))
    return any(taken[key] + waiter.cost[0] > slots for key, slots in limits.items())


async def _concurrency_limits(driver: Driver) -> dict[tuple[str, ...], int]:
    """Return the slots of each limit on a driver's calls. Callers with an equal key share the slots."""
    caller = driver.state.caller
    question = throttle_pb2.ExplainThrottleRequest(caller=caller)
    answer = await driver.service.explain_throttle(question, timeout=_EXPLAIN_TIMEOUT_S)
    agent = caller.agent_type, caller.agent_id, str(caller.allocation_id)
    return {
        (
            limit.name,
            limit.quota,
            limit.agent_id,
            *(agent if limit.each_agent else ()),
        ): limit.concurrency
        for status in answer.limits
        if (limit := status.limit).concurrency
    }
