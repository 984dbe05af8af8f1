"""Collect the outcomes of calls for the shared circuit breaker and adaptive rate."""

import math
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from raftalloc.api.v1 import throttle_pb2

PAUSE_S: Final = 1.0
PAUSE_S_MAX: Final = 3600.0
REASON_BYTES_MAX: Final = 256


class CallOutcome(Enum):
    """The result of a call to a provider.

    Attributes:
        SUCCESS: The provider served the call.
        RATE_LIMITED: A temporary 429. Pauses all clients and lowers the shared rate.
        BILLING_ERROR: Credit has run out. Blocks all clients until a probe succeeds.
        FAILURE: A server error or a timeout. Counts towards opening the circuit breaker.
        UNKNOWN: Says nothing about the provider, as with a cancelled or malformed call.
    """

    SUCCESS = "success"
    RATE_LIMITED = "rate_limited"
    BILLING_ERROR = "billing_error"
    FAILURE = "failure"
    UNKNOWN = "unknown"


class ErrorScope(Enum):
    """The calls that a 429, a Retry-After or a billing error stops.

    Attributes:
        LIMIT: All calls under the caller's widest limit. A 429 also lowers the shared rate.
        QUOTA: Calls under the caller's quota, as for a project's spending cap.
        MODEL: Calls to the same model, or the caller's own if it named none. A 429 also lowers the model's rate.
        CALLER: Calls of the calling agent.
    """

    LIMIT = throttle_pb2.Feedback.SCOPE_UNSPECIFIED
    QUOTA = throttle_pb2.Feedback.SCOPE_QUOTA
    MODEL = throttle_pb2.Feedback.SCOPE_MODEL
    CALLER = throttle_pb2.Feedback.SCOPE_CALLER


# Looking up an enum member is slow.
SUCCESS: Final = CallOutcome.SUCCESS
LIMIT: Final = ErrorScope.LIMIT


@dataclass(slots=True)
class Feedback:
    """The outcomes to report in one token request. `scope` is that of the error that stops calls longest."""

    successes: int = 0
    failures: int = 0
    rate_limited: int = 0
    paused_until: float = -math.inf
    billing_error: str = ""
    scope: ErrorScope = LIMIT
    remaining: dict[str, int] = field(default_factory=dict)
    remaining_at: float = -math.inf

    def record(
        self, outcome: CallOutcome, retry_after: float, reason: str, scope: ErrorScope, now: float
    ) -> None:
        halted_until = self.halts_until
        if outcome is SUCCESS:
            self.successes += 1
        elif outcome is CallOutcome.FAILURE:
            self.failures += 1
        elif outcome is CallOutcome.RATE_LIMITED:
            self.rate_limited += 1
            retry_after = retry_after or PAUSE_S
        elif outcome is CallOutcome.BILLING_ERROR:
            self.billing_error = _sanitize(reason) or "billing error"
        if retry_after:
            self.paused_until = max(self.paused_until, now + retry_after)
        if self.halts_until > halted_until:
            self.scope = scope

    @property
    def halts_until(self) -> float:
        """The time until which the provider should not be called."""
        return math.inf if self.billing_error else self.paused_until

    def restore(self, lost: Feedback, now: float) -> None:
        """Take back the parts of an unconfirmed report that are safe to apply twice."""
        if lost.halts_until > self.halts_until:
            self.scope = lost.scope
        self.billing_error = self.billing_error or lost.billing_error
        if lost.paused_until > now:
            self.rate_limited += lost.rate_limited
            self.paused_until = max(self.paused_until, lost.paused_until)

    def to_proto(self, now: float) -> throttle_pb2.Feedback:
        # After a 429, the cluster would replace a delay of 0 with its default.
        retry_after_ms = max((self.paused_until - now) * 1000, 1 if self.rate_limited else 0)
        age = min(now - self.remaining_at, PAUSE_S_MAX) if self.remaining else 0
        return throttle_pb2.Feedback(
            successes=self.successes,
            failures=self.failures,
            rate_limited=self.rate_limited,
            retry_after_ms=math.ceil(retry_after_ms),
            billing_error=self.billing_error,
            scope=self.scope.value,
            remaining=self.remaining,
            remaining_age_ms=math.ceil(age * 1000),
        )


def _sanitize(text: str) -> str:
    """Make a provider's text valid, because the cluster would reject the whole token request."""
    printable = "".join(filter(str.isprintable, text[:REASON_BYTES_MAX]))
    return printable.encode()[:REASON_BYTES_MAX].decode(errors="ignore")
