"""The reasons for which a limiter does not admit a call, and their exceptions."""

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.client.model.rate_limits import DIMENSIONS
from raftalloc.client.throttle.cost import Cost, fits
from raftalloc.errors import RateLimited, Rejected

if TYPE_CHECKING:
    from raftalloc.api.v1 import throttle_pb2
    from raftalloc.client.throttle.waiters import Waiter

COST_EXCEEDS_BURST: Final = "COST_EXCEEDS_BURST"
MODEL_NOT_ALLOWED: Final = "MODEL_NOT_ALLOWED"
UNPRICED_MODEL: Final = "UNPRICED_MODEL"
BUDGET_REFUSALS: Final = ("BUDGET_EXCEEDED", UNPRICED_MODEL)
RECHECK_S: Final = 1.0
"""The longest time for which a refusal is trusted, since refunds and new limits can end it."""

_WORTH_WAITING_S: Final = 60
_FAIL_FAST: Final = {
    "BREAKER_OPEN": ("CIRCUIT_OPEN", "retry later, or use another provider"),
    "BILLING": (
        "PROVIDER_BLOCKED",
        "fix the account",
    ),
}


@dataclass(slots=True)
class TokenRefusal:
    """The cluster's reason for not granting `need`.

    Attributes:
        sleeper: The call for which the cluster will send a wake-up, if any.
        recheck_at: When to request tokens again without one.
    """

    throttled: throttle_pb2.Throttled
    need: Cost
    received_at: float
    sleeper: Waiter | None = None
    recheck_at: float = field(init=False)

    def __post_init__(self) -> None:
        self.recheck_at = min(self.retry_at, self.received_at + RECHECK_S)

    @property
    def fails_fast(self) -> bool:
        """Whether calls should fail instead of waiting."""
        return self.throttled.reason in _FAIL_FAST

    @property
    def halts(self) -> bool:
        """Whether the provider must not be called at all, even with tokens in stock."""
        return self.fails_fast or self.throttled.reason == "PAUSED"

    @property
    def retry_at(self) -> float:
        if self.throttled.reason == "BILLING":
            return math.inf
        return self.received_at + self.throttled.retry_after_ms / 1000

    def outlasts(self, waiter: Waiter) -> bool:
        """Check whether a call cannot be admitted before its deadline."""
        wait = self.throttled.earliest_ms / 1000
        return wait > 0 and self.received_at + wait > waiter.deadline and self.covers(waiter.cost)

    def covers(self, cost: Cost) -> bool:
        """Check whether a token request for `cost` would have been refused too."""
        return self.halts or (any(self.need) and fits(self.need, cost))

    def to_error(self, now: float) -> RateLimited:
        delay = 0.0 if self.retry_at == math.inf else max(self.retry_at - now, 0.0)
        message = self.throttled.message
        if self.fails_fast:
            code, remedy = _FAIL_FAST[self.throttled.reason]
            return RateLimited(code, _with_delay(message, delay), remedy=remedy, retry_after=delay)
        error = rate_limited(message, delay)
        error.field = self.throttled.dimension
        return error


def needs_list_price() -> Rejected:
    """Send a waiter back to its limiter, which prices the estimate and asks again."""
    return Rejected(UNPRICED_MODEL, "the call's estimate has no list price", remedy="try again")


def rate_limited(message: str, retry_after: float = 0.0) -> RateLimited:
    remedy = "retry later, or use a longer timeout"
    if retry_after > _WORTH_WAITING_S:
        remedy = "see the limits with `raftalloc limit list`"
    elif retry_after:
        remedy = "to wait instead, use a longer timeout"
    message = _with_delay(message, retry_after)
    return RateLimited("RATE_LIMITED", message, remedy=remedy, retry_after=retry_after)


def _with_delay(message: str, seconds: float) -> str:
    """Add a known delay. Gemini CLI ignores HTTP headers, and looks for exactly these words."""
    return f"{message}. Please retry in {math.ceil(seconds)}s" if seconds else message


def cost_exceeds_burst(name: str, max_cost: Cost, cost: Cost) -> Rejected:
    dimension, amount, burst = next(
        row for row in zip(DIMENSIONS, cost, max_cost, strict=True) if row[1] > row[2]
    )
    return Rejected(
        COST_EXCEEDS_BURST,
        f"a call of {amount} {dimension} can never pass rate limit {name}, whose burst is {burst}",
        field=dimension,
        remedy="lower the cost or raise the burst",
        numbers={"cost": amount, "burst": burst},
    )
