"""Admit calls during an outage, against the balances that the cluster last reported.

The limiters of a process share one balance for each budget, so together they stay within it. Their
bills are cumulative, so the first token request after the outage charges each call once.
"""

import math
import operator
import weakref
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.client.throttle import bill as bills

if TYPE_CHECKING:
    from raftalloc.api.v1.throttle_pb2 import CallPricing
    from raftalloc.client.throttle.bill import Bill


@dataclass(slots=True, weakref_slot=True)
class _Balance:
    left: int = 0


class OutagePolicy:
    """The longest outage to ride out, and the shared balances. Use it on one thread."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.balances: weakref.WeakValueDictionary[str, _Balance] = weakref.WeakValueDictionary()


class Credit:
    """One limiter's share of the shared balances."""

    def __init__(self, policy: OutagePolicy) -> None:
        self._policy = policy
        self._budgets: list[tuple[_Balance, list[int]]] | None = None
        self._ends_at = math.inf

    def renew(self, pricing: CallPricing | None) -> None:
        """Take the balances from a reply. Without pricing, they are unknown and nothing is admitted."""
        self._ends_at = math.inf
        if pricing is None:
            self._budgets = None
            return
        budgets = []
        for each in pricing.balances:
            balance = self._policy.balances.setdefault(each.budget, _Balance())
            balance.left = each.left
            budgets.append((balance, bills.unpack(bills.from_proto(each.weights))))
        self._budgets = budgets

    def on_unreachable(self, since: float) -> None:
        self._ends_at = min(self._ends_at, since + self._policy.seconds)

    def covers(self, least: Bill, now: float) -> bool:
        if self._budgets is None or now >= self._ends_at:
            return False
        counts = bills.unpack(least)
        return all(max(1, _weigh(weights, counts)) <= each.left for each, weights in self._budgets)

    def charge(self, bill: Bill, refund: Bill = 0) -> None:
        counts = list(map(operator.sub, bills.unpack(bill), bills.unpack(refund)))
        for balance, weights in self._budgets or ():
            balance.left -= _weigh(weights, counts)


def _weigh(weights: list[int], counts: list[int]) -> int:
    return sum(map(operator.mul, weights, counts))
