"""Detect a connection that has died silently while long polls wait on it.

Any message counts as a sign of life, so a client that renews a lease often enough sends no pings.
"""

import asyncio
from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.local_health import LATE_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

IDLE_PING_AFTER_S: Final = 9.25
URGENT_PING_AFTER_S: Final = 1.0
TIMEOUT_S_MIN: Final = 0.7
"""With the above, a dead connection is noticed within 10 s or 2 s."""
TIMEOUT_S_MAX: Final = 5.0
_STEPS: Final = 7
"""The timeout runs in steps, and starts again if this process is late for one."""


class Pinger:
    """Pings a silent stream, and reports if it stays silent."""

    def __init__(self, ping: Callable[[], None], on_dead: Callable[[], None]) -> None:
        self._ping = ping
        self._on_dead = on_dead
        self._loop = asyncio.get_running_loop()
        self._intervals: Counter[float] = Counter()
        self._received_at = self._loop.time()
        self._asked_at: float | None = self._received_at
        self._round_trip_s = 0.0
        self._steps = 0
        self._due_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def watch(self, ping_after: float) -> Iterator[None]:
        """Allow at most `ping_after` seconds of silence without a ping during the block."""
        self._intervals[ping_after] += 1
        if not self._steps:
            self._check()
        try:
            yield
        finally:
            self._intervals[ping_after] -= 1
            if not self._intervals[ping_after]:
                del self._intervals[ping_after]
            if not self._intervals and self._timer is not None:
                self._timer.cancel()
                self._steps = 0

    def on_request(self) -> None:
        """Start timing a round trip. A slow link or replica gets longer to answer a ping."""
        if self._asked_at is None:
            self._asked_at = self._loop.time()

    def on_message(self) -> None:
        self._received_at = self._loop.time()
        self._steps = 0
        if self._asked_at is not None:
            # Reconnecting adds to an overload, so one quick reply does not end the allowance.
            self._round_trip_s = max(self._received_at - self._asked_at, self._round_trip_s / 2)
            self._asked_at = None

    def detach(self) -> None:
        """Forget a stream that has ended, or this cycle would keep its channel until a collection."""
        self._ping = self._on_dead = lambda: None

    def _check(self) -> None:
        if self._timer is not None:
            if self._loop.time() - self._due_at > LATE_S:
                self._steps = min(self._steps, 1)
            self._timer.cancel()
        delay = self._received_at + min(self._intervals) - self._loop.time()
        if self._steps == _STEPS:
            self._on_dead()
            return
        if delay <= 0:
            if not self._steps:
                self.on_request()
                self._ping()
            self._steps += 1
            delay = min(max(2 * self._round_trip_s, TIMEOUT_S_MIN), TIMEOUT_S_MAX) / _STEPS
        self._due_at = self._loop.time() + delay
        self._timer = self._loop.call_later(delay, self._check)
