"""Collect the outcomes of calls for the shared circuit breaker and adaptive rate."""

from __future__ import annotations

import math
from dataclasses import dataclass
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
        BILLING_ERROR: Credit has run out. Blocks all clients until `resume_provider`.
        FAILURE: A server error or a timeout. Counts towards opening the circuit breaker.
        UNKNOWN: Says nothing about the provider, as with a cancelled or malformed call.
    """

    SUCCESS = "success"
    RATE_LIMITED = "rate_limited"
    BILLING_ERROR = "billing_error"
    FAILURE = "failure"
    UNKNOWN = "unknown"


SUCCESS: Final = CallOutcome.SUCCESS  # Looking up an enum member is slow.


@dataclass(slots=True)
class Feedback:
    """The outcomes to report in one draw."""

    successes: int = 0
    failures: int = 0
    rate_limited: int = 0
    paused_until: float = -math.inf
    billing_error: str = ""

    def record(self, outcome: CallOutcome, retry_after: float, reason: str, now: float) -> None:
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

    @property
    def halts_until(self) -> float:
        """The time until which the provider should not be called."""
        return math.inf if self.billing_error else self.paused_until

    def restore(self, lost: Feedback, now: float) -> None:
        """Take back the parts of an unconfirmed report that are safe to apply twice."""
        self.billing_error = self.billing_error or lost.billing_error
        if lost.paused_until > now:
            self.rate_limited += lost.rate_limited
            self.paused_until = max(self.paused_until, lost.paused_until)

    def to_proto(self, now: float) -> throttle_pb2.Feedback:
        # After a 429, the cluster would replace a delay of 0 with its default.
        retry_after_ms = max((self.paused_until - now) * 1000, 1 if self.rate_limited else 0)
        return throttle_pb2.Feedback(
            successes=self.successes,
            failures=self.failures,
            rate_limited=self.rate_limited,
            retry_after_ms=math.ceil(retry_after_ms),
            billing_error=self.billing_error,
        )


def _sanitize(text: str) -> str:
    """Make a provider's text valid, because the cluster would reject the whole draw."""
    printable = "".join(filter(str.isprintable, text[:REASON_BYTES_MAX]))
    return printable.encode()[:REASON_BYTES_MAX].decode(errors="ignore")
