"""Order the calls that wait for other calls' budget holds, under the rule `budget_queue`.

A call waits in the queue of the narrowest budget that has no room for it, so it delays no one outside
that budget. It passes no waiter of a higher rank, and it leaves room for earlier waiters of its own.
A limiter goes to the back of its rank after each grant, so equal limiters take turns.
A waiter holds no rate tokens. If the rate is short when its turn comes, it moves to the fair queue.
"""

from dataclasses import replace
from typing import Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.budget_queues import BudgetPlace, budget_place
from raftalloc.core.throttle.callers import Route
from raftalloc.core.throttle.fair_queue import GRACE_MS, ROUND_MS

AHEAD_MAX: Final = 256
"""The most waiters that a call can pass, since its token request visits each."""


class BudgetWait(NamedTuple):
    """The wait of a blocked call: the `awaited_budget`, `awaited_bill` and `budget_claim` of its record."""

    budget: str
    bill: Vector
    claim: int


class BudgetQueue:
    """One holder's view of the queues for its budgets."""

    def __init__(self, state: State, route: Route, holder: str, now_ms: int) -> None:
        previous = route.provider.holders.get(holder)
        self._waiters = state.throttle.budget_queues.waiters
        self._previous = previous
        self._rank = route.rank
        self._now_ms = now_ms
        since_ms = previous.budget_since_ms if previous else 0
        self._since_ms = since_ms or now_ms
        # A newcomer is also behind those that arrived in the same millisecond.
        self._place: BudgetPlace = (
            -route.rank,
            since_ms or now_ms + 1,
            holder,
            route.provider.name,
        )

    def room(self, budget: str, unheld: int) -> int:
        """Return what the waiters ahead leave of a budget's unheld balance."""
        for position, waiter in enumerate(self._waiters.get(budget, ())):
            work.spend(1)
            if unheld <= 0 or budget_place(waiter) >= self._place:
                break
            if position == AHEAD_MAX:
                return 0
            if waiter.claim_until_ms > self._now_ms and waiter is not self._previous:
                unheld = 0 if waiter.rank > self._rank else unheld - waiter.budget_claim
        return unheld

    def join(self, record: RateDrawn, wait: BudgetWait) -> RateDrawn:
        """Give a blocked holder a place, which lasts until its wake-up or its next poll."""
        lasts_ms = throttle.SLEEP_MS if record.sleeps_for else record.retry_after_ms + GRACE_MS
        return replace(
            record,
            awaited_budget=wait.budget,
            awaited_bill=wait.bill,
            budget_claim=wait.claim,
            budget_since_ms=self._since_ms,
            claim_until_ms=self._now_ms + lasts_ms,
        )

    def stay(self, record: RateDrawn) -> RateDrawn:
        """Keep a waiter that got only some of its calls ahead of lower ranks, until it asks for the next."""
        if not (self._previous and self._previous.awaited_budget):
            return record
        return replace(
            record,
            awaited_budget=self._previous.awaited_budget,
            budget_since_ms=self._now_ms,
            claim_until_ms=self._now_ms + ROUND_MS,
        )
