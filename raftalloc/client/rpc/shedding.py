"""Retry the calls that an overloaded leader sheds.

A retry waits for the leader's retry delay. A call fails at once unless it has time for that and for the
next attempt's response, because an attempt that times out leaves the outcome unknown.
"""

import asyncio
import math
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.jitter import jitter
from raftalloc.client.rpc.timers import loop_time

if TYPE_CHECKING:
    from raftalloc.client.rpc.call_state import CallState
    from raftalloc.errors import Overloaded

OVERLOAD_BACKOFF_S_MAX: Final = 2.0
SHED_TIME_FACTOR: Final = 1.25
"""Under overload, an attempt needs this multiple of the time after which the last one was shed."""
SHED_ATTEMPT_S_MIN: Final = 1.0
"""It needs this long even after a prompt refusal. It never needs over a quarter of the call's timeout."""


class Shed(Exception):
    """Every attempt of a write was shed, so it can be retried with new sequence numbers."""

    def __init__(self, retry_after: float, retry_by: float) -> None:
        self.retry_after = retry_after
        self.retry_by = retry_by


class Shedding:
    """A client's estimate of overload, from the attempts that were shed."""

    def __init__(self, attempt_timeout: float) -> None:
        self._attempt_timeout = attempt_timeout
        self.shed_at = -math.inf
        """The event-loop time at which an attempt was last shed."""
        self._shed_after_s = 0.0
        """How long that attempt had taken."""

    def attempt_s(self, timeout: float) -> float:
        """Return the time that an attempt needs to get a response under overload, in a call with `timeout`."""
        needed_s = max(SHED_TIME_FACTOR * self._shed_after_s, SHED_ATTEMPT_S_MIN)
        # The leader sheds a shorter attempt sooner, so a slow refusal must not rule out all retries.
        return min(needed_s, self._attempt_timeout, timeout / 4)

    def plan_retry(self, state: CallState, error: Overloaded) -> float | None:
        """Record a shed attempt. Return the latest time to send the next, or None if the call must fail."""
        self._shed_after_s = loop_time() - state.sent_at
        retry_by = state.deadline - self.attempt_s(state.timeout)
        is_retried = state.retries_shed or state.maybe_applied
        if not is_retried or loop_time() + error.retry_after >= retry_by:
            return None
        state.sheds += bool(error.retry_after)
        return retry_by


async def wait_for_retry_delay(retry_after: float, count: int, deadline: float) -> None:
    """Sleep for the leader's retry delay, with jitter.

    The delay doubles with `count`, because each refusal costs the overloaded leader CPU time.
    """
    delay_s = min(retry_after * (1 << min(count, 10)), OVERLOAD_BACKOFF_S_MAX)
    delay_s = max(delay_s, retry_after) * (1 + jitter())
    # Leave the retry at least half of the time that the required delay leaves.
    remaining_s = deadline - loop_time()
    await asyncio.sleep(min(delay_s, (retry_after + remaining_s) / 2, remaining_s))
