"""Measure the time in which a leader could not serve, without losing its term.

The leader marks each moment at which it could take a renewal into a log entry. A longer interval
between two marks than `LATENCY_SECONDS` is a stall, whatever its cause: a paused process, a lack of
CPU, a hung disk, a long step of the state machine, an unreachable quorum or a slow leadership transfer.
The time in which its API port was unreachable is added to the next mark.

Only the excess over `LATENCY_SECONDS` counts. Time therefore passes even for a leader that stalls
again and again, and abandoned leases still expire.
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import Clock

LATENCY_SECONDS: Final = 0.25
"""Ordinary latency, which a client allows for when it renews."""
MARK_INTERVAL_SECONDS: Final = 0.1
"""Interval between the marks of an idle leader."""
LONG_STALL_SECONDS: Final = 2.0
"""A stall of this length always extends leases. Shorter ones do so only if a lease would expire."""
RECOVERY_SECONDS: Final = 10.0
"""Holders have renewed this long after a short stall. It also bounds what short stalls add up to."""


class OutageMeter:
    """The stalls of this replica's current leadership."""

    def __init__(self, clock: Clock) -> None:
        self.on_stall: Callable[[float], None] = lambda _seconds: None
        self._clock = clock
        self._marked_at: float | None = None
        self._stalled_at = 0.0
        self._total_seconds = 0.0
        self._unreachable_seconds = 0.0
        self._long_seconds = 0.0
        self._short_seconds = 0.0

    @property
    def uncompensated_ms(self) -> int:
        """The stalled time by which leases have not been extended, including a stall in progress."""
        return int((self._long_seconds + self._short_seconds + self._current_stall()) * 1000)

    @property
    def has_long_stall(self) -> bool:
        """Whether the uncompensated time includes a long stall."""
        return self._long_seconds > 0 or self._current_stall() >= LONG_STALL_SECONDS

    @property
    def is_serving(self) -> bool:
        """Whether no stall is in progress, and no long one awaits its extension."""
        return not (self._long_seconds or self._current_stall())

    @property
    def may_need_extension(self) -> bool:
        """Whether a short stall ended so recently that an entry may be about to extend leases by it."""
        # Allow `LATENCY_SECONDS` each to propose and to commit it. A slower entry is a new stall.
        is_recent = self._clock.monotonic() - self._stalled_at <= 2 * LATENCY_SECONDS
        return self._short_seconds > 0 and is_recent

    def serving_time(self) -> float:
        """Return monotonic seconds on a clock that stops during stalls."""
        now = self._clock.monotonic()
        if self._marked_at is not None:
            now = min(now, self._marked_at + LATENCY_SECONDS)
        return now - self._total_seconds

    def start(self) -> None:
        """Begin a term. Its first entry compensates for all earlier time."""
        self._marked_at = self._clock.monotonic()
        self._unreachable_seconds = 0.0
        self.clear()

    def record_unreachable(self, seconds: float) -> None:
        """Count time in which the leader ran, but no renewal could reach it."""
        self._unreachable_seconds += seconds

    def mark(self) -> None:
        """Record that the leader can serve now, which ends any stall."""
        if self._marked_at is None:
            return
        now = self._clock.monotonic()
        stall = max(now - self._marked_at - LATENCY_SECONDS, self._unreachable_seconds)
        self._unreachable_seconds = 0.0
        self._marked_at = now
        if stall <= 0:
            if now - self._stalled_at > RECOVERY_SECONDS:
                self._short_seconds = 0.0
            return
        self._stalled_at = now
        self._total_seconds += stall
        self.on_stall(stall)
        if stall >= LONG_STALL_SECONDS:
            self._long_seconds += stall
        else:
            self._short_seconds = min(self._short_seconds + stall, RECOVERY_SECONDS)

    def clear(self) -> None:
        """Record that leases have been extended by every stall up to the last mark."""
        self._long_seconds = 0.0
        self._short_seconds = 0.0

    def _current_stall(self) -> float:
        if self._marked_at is None:
            return 0.0
        return max(0.0, self._clock.monotonic() - self._marked_at - LATENCY_SECONDS)
