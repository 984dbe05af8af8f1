"""Slow down the calls to a model whose 429s give no delay.

The cluster pauses such a model for a second. It cannot lower the rate of one model, so all waiting
calls would then go at once, and most would be refused again. A longer pause would not prevent that.

The 429s of concurrent calls form one *episode*. From the second episode on, calls are paced at the
rate that the provider accepted between the last two, and that rate grows until the next. If it
accepted none, the pause doubles. Only this process waits, so one unlucky caller cannot stop the rest.
"""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING, Final

from raftalloc.client.throttle.feedback import PAUSE_S
from raftalloc.client.throttle.refusals import rate_limited
from raftalloc.integrations.llm.recent import Recent

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

PAUSE_S_MAX: Final = 16.0
PACED_S: Final = 30.0
"""Pacing ends this long after the last pause. With `PAUSE_S_MAX`, it is a delay that SDKs retry."""
RATE_MIN: Final = 1.0
"""In calls per second."""
GROWTH: Final = math.log(2) / 10
"""The rate doubles every ten seconds."""
RECHECK_S: Final = 1.0


class _Throttled:
    """One model's latest episode, and its queue. Calls take rising tickets, which time releases."""

    def __init__(self, now: float) -> None:
        self.started_at = now
        self.sent = 0
        self.last_ticket = -1.0
        self._pause = PAUSE_S
        self._first_ticket = 0.0
        # The calls that were not refused between the last two episodes, and the time between those.
        self.accepted = 0
        self._span = 0.0

    @property
    def is_paced(self) -> bool:
        return self._span > 0

    @property
    def ends_at(self) -> float:
        return self._resumes_at + PACED_S

    @property
    def _resumes_at(self) -> float:
        return self.started_at + self._pause

    @property
    def _rate(self) -> float:
        return max(self.accepted / self._span, RATE_MIN)

    def next_ticket(self, now: float) -> float:
        return max(self.last_ticket + 1, self._released(now))

    def release_time(self, ticket: float) -> float:
        ahead = max(ticket - self._first_ticket, 0)
        return min(
            self._resumes_at + math.log1p(GROWTH * ahead / self._rate) / GROWTH, self.ends_at
        )

    def start_episode(self, now: float) -> None:
        if self.is_paced:
            self._first_ticket = min(self._released(now), self.last_ticket) + 1
        self.accepted = self.sent - 1
        self._pause = PAUSE_S if self.accepted > 0 else min(2 * self._pause, PAUSE_S_MAX)
        self._span = max(now - self.started_at, PAUSE_S)
        self.started_at = now
        self.sent = 0

    def _released(self, now: float) -> float:
        elapsed = max(now - self._resumes_at, 0)
        return self._first_ticket + self._rate * math.expm1(GROWTH * elapsed) / GROWTH


class Backoff:
    """Paces calls by a key, which names their model. Threads can share it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # Reentrant, because the garbage collector can close a response at any point.
        self._lock = threading.RLock()
        self._throttled: Recent[_Throttled] = Recent()

    def delays(self, key: str, timeout: float | None) -> Iterator[float]:
        """Yield the times to sleep before a call. Raises `RateLimited` if it would time out."""
        throttled = self._throttled.get(key)
        if throttled is None:
            return
        with self._lock:
            now = self._clock()
            if not throttled.is_paced or now >= throttled.ends_at:
                return
            deadline = math.inf if timeout is None else now + timeout
            ticket = throttled.next_ticket(now)
            delay = _check_delay(throttled.release_time(ticket), now, deadline)
            throttled.last_ticket = ticket
        while delay:
            yield min(delay, RECHECK_S)  # Another episode may change the time.
            with self._lock:
                delay = _check_delay(throttled.release_time(ticket), self._clock(), deadline)

    def on_sent(self, key: str) -> float:
        """Count a call, and return the time to pass to `on_refused`."""
        if throttled := self._throttled.get(key):
            with self._lock:
                throttled.sent += 1
        return self._clock()

    def on_refused(self, key: str, sent_at: float) -> None:
        with self._lock:
            now = self._clock()
            throttled = self._throttled.get(key)
            if throttled is None or now >= throttled.ends_at:
                throttled = _Throttled(now)
            elif sent_at > throttled.started_at:
                throttled.start_episode(now)
            else:
                throttled.accepted -= 1
            self._throttled.put(key, throttled)


def _check_delay(release_time: float, now: float, deadline: float) -> float:
    delay = round(max(release_time - now, 0), 3)
    if delay and release_time > deadline:
        raise rate_limited("calls to this model are slowed down after repeated 429s", delay)
    return delay
