"""Makes the workload's calls, and records each outcome before the caller can act on it."""

import time
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from raftalloc.errors import (
    OutcomeUnknown,
    RaftallocError,
    Rejected,
    ReplicaFailed,
    Unavailable,
)
from raftalloc.runtime.system import SystemClock
from tools.chaos.effects import promised
from tools.chaos.report import Violation

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tools.chaos.history import History

CALL_SECONDS: Final = 30.0
"""Longer than the whole cluster takes to restart."""
STALL_SECONDS: Final = 0.25
"""A longer time without an acknowledged write is downtime. Five probes are sent in it."""
CLOCK_ERROR_MS: Final = 120_000
"""Far above the drift of a run, and far below the steps of the `clock` fault."""
EXPECTED: Final = (Rejected, Unavailable, OutcomeUnknown, ReplicaFailed)
"""The errors that a correct caller can get during a fault."""


class Calls:
    """The record of all clients.

    Attributes:
        floor: The highest log index that any client has seen.
        cluster_ms: The cluster time of the latest grant.
        outcomes: Calls that were answered (`ok`, also with a rejection), `failed` or have an `unknown` outcome.
        last_error: The error of the latest call that was not answered.
        slowest: Seconds of the longest write since the attribute was reset.
        violations: Those that are evident without the log.
    """

    def __init__(self, history: History) -> None:
        """Record into `history`."""
        self.history = history
        self.floor = 0
        self.cluster_ms = 0
        self.grants = 0
        self.outcomes: Counter[str] = Counter()
        self.last_error: RaftallocError | None = None
        self.slowest = 0.0
        self.violations: list[Violation] = []
        self._stalled = 0.0
        self._last_write = time.monotonic()

    async def make(self, method: Callable[..., Awaitable[Any]], request: Any) -> Any:
        """Call a client method with one request, or with a list if it takes many. Raises what it raises."""
        floor, began = self.floor, time.monotonic()
        try:
            response = await method(request, timeout=CALL_SECONDS)
        except EXPECTED as error:
            self._count(error)
            raise
        is_many = isinstance(request, list)
        for row in zip(request, response, strict=True) if is_many else [(request, response)]:
            self.record(*row, floor, began)
        return response

    async def attempt(self, method: Callable[..., Awaitable[Any]], request: Any) -> Any:
        """Like `make`, but return None for a rejection or an outage."""
        try:
            return await self.make(method, request)
        except EXPECTED:
            return None

    def record(self, request: Any, response: Any, floor: int, began: float) -> None:
        """Record the response to a call that began at the given floor and monotonic time."""
        self._count(response)
        if isinstance(response, RaftallocError):
            return
        for effect, index in promised(request, response):
            self.history.add("writes", *effect, floor, index)
            self.floor = max(self.floor, index)
            self.grants += effect.kind == "Granted"
            self.slowest = max(self.slowest, time.monotonic() - began)
            self._stalled, self._last_write = self.stalled(), time.monotonic()
        if type(request).__name__ == "AllocateRequest" and response.granted.allocations:
            self._check_time(response.granted.allocations[0].granted_ms, response.index)

    @property
    def errors(self) -> int:
        """The number of calls that failed or have an unknown outcome."""
        return self.outcomes["failed"] + self.outcomes["unknown"]

    def stalled(self) -> float:
        """Return the total downtime so far, in seconds."""
        silence = time.monotonic() - self._last_write
        return self._stalled + (silence if silence > STALL_SECONDS else 0.0)

    def _count(self, outcome: object) -> None:
        if isinstance(outcome, Unavailable):
            self.outcomes["failed"] += 1
            self.last_error = outcome
        elif isinstance(outcome, OutcomeUnknown | ReplicaFailed):
            self.outcomes["unknown"] += 1
            self.last_error = outcome
        elif isinstance(outcome, RaftallocError) and not isinstance(outcome, Rejected):
            raise outcome
        else:
            self.outcomes["ok"] += 1

    def _check_time(self, granted_ms: int, index: int) -> None:
        self.cluster_ms = max(self.cluster_ms, granted_ms)
        error_ms = granted_ms - SystemClock().wall_ms()
        if granted_ms and abs(error_ms) > CLOCK_ERROR_MS:
            message = f"cluster time is off by {error_ms / 1000:.0f} s"
            self.violations.append(Violation("time", "", index, message))
