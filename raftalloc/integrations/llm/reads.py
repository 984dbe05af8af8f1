"""Admit the SDK wrapper's reads, which here are all requests other than POST.

A permit needs a budget and a concurrency slot as well as the request rate. A read that costs nothing
is sent without a permit if it lacks only those, since it may fetch work that is already paid for.
"""

import asyncio
import math
import time
from typing import TYPE_CHECKING, Final

from raftalloc.client.throttle.refusals import BUDGET_REFUSALS
from raftalloc.errors import RaftallocError, RateLimited, Rejected, Unavailable
from raftalloc.integrations.llm.admission import Admission
from raftalloc.integrations.llm.endpoints import manages_llm_data

if TYPE_CHECKING:
    from raftalloc import Permit, RateLimiter, SyncRateLimiter
    from raftalloc.api.v1.throttle_pb2 import CallPricing

_MARGIN_SECONDS: Final = 0.5
_REQUEST_BUDGETS: Final = ("asked_time.api_quota", "asked_time.query_capacity")


class _Read:
    """Waits in growing steps, because only a refusal tells what a read is waiting for."""

    def __init__(self, limit: str, path: str, timeout: float | None) -> None:
        self._admission = Admission(limit, timeout)
        self._is_llm_data = manages_llm_data(path)
        self._step = 0.0

    def next_timeout(self) -> float | None:
        wait = min(self._step, self._time_left())
        return None if wait == math.inf else wait

    def on_refused(self, error: RaftallocError, pricing: CallPricing | None) -> float | None:
        """Return the pause before the next attempt, or None to go without a permit, or raise."""
        is_free = self._is_llm_data or not _is_billed(error, pricing)
        if isinstance(error, RateLimited) and error.code == "RATE_LIMITED":
            if is_free and error.field not in ("", "requests"):
                return None
            step = max(2 * self._step, error.retry_after + _MARGIN_SECONDS)
            return self._extend(step if is_free else math.inf, error)
        if self._is_llm_data:
            return None
        if isinstance(error, Unavailable):
            return self._extend(math.inf, error)
        if isinstance(error, Rejected):
            if is_free and error.code in BUDGET_REFUSALS:
                return None
            if delay := self._admission.probe_delay(error):
                return delay
        raise error

    def _extend(self, step: float, error: RaftallocError) -> float:
        if self._step >= self._time_left():
            raise error
        self._step = step
        return 0

    def _time_left(self) -> float:
        left = self._admission.time_left()
        return math.inf if left is None else left


def _is_billed(error: RaftallocError, pricing: CallPricing | None) -> bool:
    """Check for a request price or a budget of requests, which may be newer than `pricing`."""
    numbers = error.numbers if isinstance(error, Rejected) else {}
    if any(name.startswith(_REQUEST_BUDGETS) for name in numbers):
        return True
    if pricing is None:
        return False
    return pricing.requests_priced or any(each.weights.requests for each in pricing.balances)


async def admit_read(limiter: RateLimiter, path: str, timeout: float | None) -> Permit | None:
    """Wait for a read's permit, or return None if it may go without. Raises `RaftallocError`."""
    read = _Read(limiter.name, path, timeout)
    while True:
        try:
            return await limiter.acquire(timeout=read.next_timeout())
        except RaftallocError as error:
            pricing = await limiter.pricing("")
            pause = read.on_refused(error, pricing())
        if pause is None:
            return None
        await asyncio.sleep(pause)


def admit_read_blocking(
    limiter: SyncRateLimiter, path: str, timeout: float | None
) -> Permit | None:
    """See `admit_read`."""
    read = _Read(limiter.name, path, timeout)
    while True:
        try:
            return limiter.acquire(timeout=read.next_timeout())
        except RaftallocError as error:
            pricing = limiter.pricing("")
            pause = read.on_refused(error, pricing())
        if pause is None:
            return None
        time.sleep(pause)
