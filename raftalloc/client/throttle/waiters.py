"""The calls that are waiting in one limiter."""

import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.client.throttle.bill import Bill, of_cost
from raftalloc.client.throttle.cost import ZERO, Cost, add, cap_tokens, fits, maximum, subtract

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftalloc.errors import RaftallocError


@dataclass(frozen=True, slots=True)
class Source:
    """The origin of an admitted call's tokens: the hold in one epoch, or the fallback rate."""

    epoch: int = 0
    probe_number: int = 0  # 0 for an ordinary call.
    is_fallback: bool = False
    is_prepaid: bool = False


@dataclass(eq=False, slots=True)
class Waiter:
    """A call that could not be admitted at once.

    Attributes:
        cost: The cost to admit, which for a prepaid call is capped at the burst.
        since: The arrival time.
        timeout: Seconds to wait for capacity, or None for no limit. The caller enforces a positive
            timeout with `LimiterState.time_out`.
        notify: Called once `result` is set. Must not call back into the limiter.
        result: The source of the tokens, or the error to raise.
        is_prepaid: Whether the call is charged on admission.
        bill: The estimate that budgets hold. Defaults to the cost before any cap.
        least: The part of `bill` that the budgets must be able to pay. Defaults to all.
        slack: The part of `bill` that is not charged if the limiter is lost.
        is_unpriced: Whether `bill` was made without list prices, which the cluster may yet ask for.
    """

    cost: Cost
    since: float
    timeout: float | None
    notify: Callable[[], object]
    result: Source | RaftallocError | None = None
    is_prepaid: bool = False
    bill: Bill = 0
    least: Bill = 0
    slack: Bill = 0
    is_unpriced: bool = False

    def __post_init__(self) -> None:
        self.bill = self.bill or of_cost(self.cost)
        self.least = self.least or self.bill

    @property
    def deadline(self) -> float:
        return math.inf if self.timeout is None else self.since + self.timeout


class WaitQueue:
    """A FIFO queue, with running summaries so that a token request does not have to scan it.

    Attributes:
        head: The oldest waiter.
        total: The sum of the costs.
        bill: The sum of the bills.
        slack: The sum of their slack.
        largest: An upper bound on each cost.
        non_waiting: The calls with a timeout of 0, which only wait for the cluster's answer.
    """

    def __init__(self) -> None:
        self.head: Waiter | None = None
        self.total = ZERO
        self.bill = 0
        self.slack = 0
        self.largest = ZERO
        self.non_waiting: dict[Waiter, None] = {}
        self._waiters: OrderedDict[Waiter, None] = OrderedDict()

    def __iter__(self) -> Iterator[Waiter]:
        return iter(list(self._waiters))

    def append(self, waiter: Waiter) -> None:
        self._waiters[waiter] = None
        if waiter.timeout == 0:
            self.non_waiting[waiter] = None
        self.head = self.head or waiter
        self.total = add(self.total, waiter.cost)
        self.bill += waiter.bill
        self.slack += waiter.slack
        self.largest = maximum(self.largest, waiter.cost)

    def discard(self, waiter: Waiter) -> None:
        if waiter in self._waiters:
            del self._waiters[waiter]
            self.non_waiting.pop(waiter, None)
            self.head = next(iter(self._waiters), None)
            self.total = subtract(self.total, waiter.cost)
            self.bill -= waiter.bill
            self.slack -= waiter.slack

    def resolve(self, waiter: Waiter, result: Source | RaftallocError) -> None:
        self.discard(waiter)
        waiter.result = result
        waiter.notify()

    def fail_all(self, error: RaftallocError) -> None:
        for waiter in self:
            self.resolve(waiter, error)

    def fail_above(self, bound: Cost, build_error: Callable[[Cost], RaftallocError]) -> None:
        """Fail the waiters whose cost exceeds `bound`, after capping the prepaid ones."""
        if fits(self.largest, bound):
            return
        self.largest = ZERO
        for waiter in self:
            if waiter.is_prepaid:
                capped = cap_tokens(waiter.cost, bound)
                self.total = subtract(self.total, subtract(waiter.cost, capped))
                waiter.cost = capped
            if fits(waiter.cost, bound):
                self.largest = maximum(self.largest, waiter.cost)
            else:
                self.resolve(waiter, build_error(waiter.cost))
