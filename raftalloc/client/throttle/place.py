"""Keep a limiter's place in line when replies are slow.

A poller's earmark lapses if it is a second late, and the leader drops a sleeper that neither listens nor requests
tokens for two. With slower replies, faster limiters would take every turn. A limiter that has missed a turn therefore:

- times the next one itself, since the wake-up would be late too;
- sends a *reminder*, a brief `AwaitTurn`, for each second that it waits for a reply;
- doubles its need until the wait is long enough for sleeping, since a reminder cannot renew a poller's earmark.

Slow replies alone do not start this, since thousands of sleepers would then add to an overload.
"""

import math
from typing import TYPE_CHECKING, Final

from raftalloc.client.throttle import cost as costs

if TYPE_CHECKING:
    from raftalloc.api.v1.throttle_pb2 import DrawResponse

SHORT_WAIT_MS: Final = 250
"""The cluster tells a limiter to poll for waits up to this long."""
CALLS_MAX: Final = 1024


class PlaceKeeper:
    """Takes those steps from a missed turn until the next prompt reply."""

    def __init__(self) -> None:
        self._misses_turns = False
        self._has_just_missed = False
        self._has_turn = False
        self._is_reminder_due = False
        self._calls = 1

    def on_turn(self) -> None:
        self._has_turn = True

    def on_overdue(self) -> None:
        self._is_reminder_due = self._misses_turns

    def on_response(self, response: DrawResponse, *, is_late: bool) -> None:
        throttled = response.throttled
        is_short = (
            throttled.reason in ("RATE", "QUEUED") and throttled.retry_after_ms <= SHORT_WAIT_MS
        )
        must_poll = is_short and not response.asleep
        self._has_just_missed = self._has_turn and (must_poll or response.asleep)
        self._misses_turns = is_late and (self._misses_turns or self._has_just_missed)
        self._has_turn = must_poll
        self._calls = min(2 * self._calls, CALLS_MAX) if must_poll and self._misses_turns else 1

    def longest_sleep(self, retry_after: float) -> float:
        """Return the seconds from a token request to the next, if no wake-up comes first."""
        if not self._misses_turns:
            return math.inf
        # A dropped limiter loses ties until it is back in line, so that wait was overstated.
        return 0 if self._has_just_missed else retry_after

    def need(self, cost: costs.Cost, max_cost: costs.Cost) -> costs.Cost:
        """Return the tokens to wait for on behalf of a call."""
        if self._calls == 1:
            return cost
        several = tuple(self._calls * amount for amount in cost)
        return costs.maximum(cost, costs.minimum(several, max_cost))

    def take_reminder(self) -> bool:
        """Return True once for each reminder to send."""
        is_due = self._is_reminder_due
        self._is_reminder_due = False
        return is_due
