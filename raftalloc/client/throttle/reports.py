"""Decide which responses wait until the cluster has their bill, which would die with the process.

A call is *cheap* if it costs less than `CHEAP_PICOS`, and takes less than one part in `CHEAP_PER_BALANCE`
of each budget's balance. Its *size* is the largest of those ratios. Cheap calls share a later report,
until the unreported sizes of the whole process sum to `SHARED_SIZE_MAX`.
"""

import asyncio
import concurrent.futures
import os
from collections.abc import Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.client.throttle import bill as bills

if TYPE_CHECKING:
    from raftalloc.api.v1.throttle_pb2 import CallPricing
    from raftalloc.client.throttle.bill import Bill

REPORT_WAIT_S: Final = 1.0
CHEAP_PICOS: Final = 10**10
"""0.01 of the currency."""
CHEAP_PER_BALANCE: Final = 1_000
SHARED_SIZE_MAX: Final = 10
_UNPRICED_TOKEN_PICOS: Final = 10**6
"""A price that is set later can still bill the token."""

_shared_sizes: Final[dict[int, float]] = {}
"""By the `id` of each `Reports` that has any. A finalizer changes it, so it has no lock."""
os.register_at_fork(after_in_child=_shared_sizes.clear)


class Report(NamedTuple):
    """A token request that a response waits for, and the event loop that sends it."""

    ended: Future[None]
    loop: asyncio.AbstractEventLoop


class Reports:
    """One limiter's unreported calls, by the number of the token request that takes them. Hold the driver's lock."""

    def __init__(self) -> None:
        self._sizes: dict[int, float] = {}
        self._awaited: dict[int, Future[None]] = {}

    def __del__(self) -> None:
        if self._sizes:
            _shared_sizes.pop(id(self), None)

    def share(self, sequence: int, size: float) -> bool:
        """Let a cheap call go unreported, or return False if the process already has too many."""
        # Adding before checking keeps the bound when several threads do this at once.
        own = sum(self._sizes.values())
        _shared_sizes[id(self)] = own + size
        is_shared = sum(_shared_sizes.copy().values()) <= SHARED_SIZE_MAX
        if is_shared:
            self._sizes[sequence] = self._sizes.get(sequence, 0) + size
        self._publish()
        return is_shared

    def expect(self, sequence: int) -> Future[None]:
        """Return a future that is done when the token request with this number has ended."""
        if sequence not in self._awaited:
            self._awaited[sequence] = future = Future[None]()
            future.set_running_or_notify_cancel()  # One cancelled caller must not cancel the others.
        return self._awaited[sequence]

    def confirm(self, sequence: float) -> None:
        """Record that the cluster has answered the token requests up to this number."""
        if self._sizes:
            self._sizes = {each: size for each, size in self._sizes.items() if each > sequence}
            self._publish()
        for each in [each for each in self._awaited if each <= sequence]:
            self._awaited.pop(each).set_result(None)

    def give_up(self) -> None:
        """Release every response, because the cluster is unreachable."""
        while self._awaited:
            self._awaited.popitem()[1].set_result(None)

    def _publish(self) -> None:
        if self._sizes:
            _shared_sizes[id(self)] = sum(self._sizes.values())
        else:
            _shared_sizes.pop(id(self), None)


def size_of(bill: Bill, estimate: Bill, pricing: CallPricing) -> float:
    """Return a call's size. `estimate` is what the cluster would bill instead, which must be cheap too."""
    if _cost(estimate, pricing) >= CHEAP_PICOS:
        return 1
    size = _cost(bill, pricing) / CHEAP_PICOS
    for each in pricing.balances:
        size = max(size, CHEAP_PER_BALANCE * bills.weigh(bill, each.weights) / max(1, each.left))
    return size


def _cost(bill: Bill, pricing: CallPricing) -> int:
    if pricing.prices.ByteSize():
        return bills.weigh(bill, pricing.prices)
    return bills.count_margin(bill) * _UNPRICED_TOKEN_PICOS


async def await_reports(reports: Sequence[Report]) -> None:
    """Wait until the cluster has the bills, for at most `REPORT_WAIT_S`."""
    if pending := [asyncio.wrap_future(each.ended) for each in reports if not each.ended.done()]:
        await asyncio.wait(pending, timeout=REPORT_WAIT_S)


def block_for_reports(reports: Sequence[Report]) -> None:
    """See `await_reports`. This skips a report that the blocked thread itself would have to send."""
    if reports:
        blocked = asyncio._get_running_loop()
        pending = [each.ended for each in reports if each.loop is not blocked]
        concurrent.futures.wait(pending, REPORT_WAIT_S)
