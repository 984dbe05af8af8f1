"""Repeat the calls of a waiting request through outages and overload, until its `wait` ends.

Each round is an ordinary call, so it occupies a batch for no longer than any other. The first always has
the client's whole timeout: a short `wait` must not fail where a request without one would succeed.
"""

import asyncio
import math
from typing import TYPE_CHECKING, Final, Self

from raftalloc.api.v1.types_pb2 import PRIORITY_CRITICAL
from raftalloc.client.rpc.jitter import jitter
from raftalloc.client.rpc.loop_thread import closed_error
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import OutcomeUnknown, Overloaded, RaftallocError, Unavailable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.api.v1.allocator_pb2 import AllocateRequest
    from raftalloc.client.client import Client


PAUSE_S_MAX: Final = 1.0
CONGESTED_PAUSE_S_MAX: Final = 30.0
"""After timeouts, the pause grows with each round, until few enough clients are trying at once."""
SURGE_SHARE: Final = 0.5
"""The part of its wait for which a new client may give way to others that are connecting."""
ROUND_S_MIN: Final = 0.1
"""A shorter round would probably time out, and leave the outcome of a write unknown."""


class WaitDeadline:
    """The end of a wait that starts now. Use it on the client's loop."""

    def __init__(self, client: Client, wait_ms: int, now: Callable[[], float] = loop_time) -> None:
        """On another loop, pass the clock of the client's as `now`."""
        self._now = now
        self._caller = client._caller
        self._ends_at = self._now() + wait_ms / 1000
        self._timeout_s = min(wait_ms / 1000, self._caller.timeout)
        self._first_contact = client._first_contact

    @classmethod
    def of(
        cls, client: Client, *requests: AllocateRequest, now: Callable[[], float] = loop_time
    ) -> Self:
        """Return the earliest deadline of the requests. A CRITICAL one never pauses for a surge."""
        deadline = cls(client, min(each.wait_ms for each in requests), now)
        if any(each.priority == PRIORITY_CRITICAL for each in requests):
            deadline._first_contact = None
        return deadline

    @property
    def remaining_s(self) -> float:
        return max(self._ends_at - self._now(), 0.0)

    async def read[T](self, call: Callable[[], Awaitable[T]], pause_s_max: float = math.inf) -> T:
        """Repeat a call that is safe to repeat and to cancel."""

        async def attempt(seconds: float | None) -> T:
            try:
                # The call may consist of several RPCs, which each have their own timeout.
                async with asyncio.timeout(seconds and self.remaining_s):
                    return await call()
            except TimeoutError:
                message = "the cluster did not serve the request before its wait ended"
                raise Unavailable(self._caller.outages.with_remedy(message)) from None

        return await self.retry(attempt, pause_s_max)

    async def retry[T](
        self, attempt: Callable[[float | None], Awaitable[T]], pause_s_max: float = math.inf
    ) -> T:
        """Repeat `attempt`, which takes its timeout: None in the first round, for the client's own."""
        outages = self._caller.outages
        if self._first_contact is not None and not outages.has_response:
            await self._first_contact.wait_for_turn(
                SURGE_SHARE * self.remaining_s, self._caller.timeout
            )
            if outages.is_client_closed:
                raise closed_error()
        seconds = None
        is_unknown = False
        rounds = 0
        while True:
            rounds += 1
            try:
                return await attempt(seconds)
            except (Unavailable, OutcomeUnknown) as error:
                pause_s = self._choose_pause(error, rounds)
                if pause_s is None and is_unknown and isinstance(error, Unavailable):
                    message = f"an earlier attempt may have been applied; {error}"
                    raise OutcomeUnknown(message) from error
                if pause_s is None:
                    raise
                is_unknown |= isinstance(error, OutcomeUnknown)
                outages.warn("still waiting for the cluster", error)
            await asyncio.sleep(min(pause_s, pause_s_max))
            if outages.is_client_closed:
                raise closed_error()
            seconds = min(max(self.remaining_s, ROUND_S_MIN), self._caller.timeout)

    def _choose_pause(self, error: RaftallocError, rounds: int) -> float | None:
        """Return the seconds until the next round, or None to give up."""
        required_s = error.retry_after if isinstance(error, Overloaded) else 0.0
        round_s = self._caller.shedding.attempt_s(self._timeout_s) if required_s else 0.0
        spare_s = self.remaining_s - required_s - max(round_s, ROUND_S_MIN)
        if spare_s <= 0 or not self._caller.outages.expects_recovery():
            return None
        longest_s = CONGESTED_PAUSE_S_MAX if self._caller.outages.is_congested else PAUSE_S_MAX
        spread_s = max(required_s, min(longest_s, rounds * self._caller.timeout))
        return required_s + jitter() * min(spread_s, spare_s / 2)
