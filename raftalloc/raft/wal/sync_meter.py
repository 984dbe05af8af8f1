"""Time the log's writes, to tell a healthy disk from a slow one and a slow one from a hung one."""

from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

SLOW_SECONDS: Final = 0.1
"""A disk is slow if most of its recent writes took this long."""
RECENT_WRITES: Final = 5
IDLE_SECONDS: Final = 30.0
"""After this long without a write, the earlier ones say nothing about the disk."""
SYNCS_PER_RECORD: Final = 2
"""A record waits for the write in progress, and then for its own."""
SYNCS_PER_WRITE_MAX: Final = 5
"""A write that starts a new segment, or deletes an old one, syncs several times."""
SYNC_SECONDS_MAX: Final = 5.0
"""Timeouts grow with the disk's latency up to this. A longer write was a hang, not its speed."""


class SyncMeter:
    """The durations of the recent writes. Only one write is in progress at a time."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._durations = deque([0.0] * RECENT_WRITES, RECENT_WRITES)
        self._median = 0.0
        self._started_at: float | None = None
        self._finished_at = 0.0

    def timed(self, write: Callable[[], None]) -> Callable[[], None]:
        """Start timing a write. It ends in the disk's thread, so a busy event loop does not count."""
        started_at = self._started_at = self._now()

        def run() -> None:
            write()
            self._finished_at = self._now()
            self._durations.append(self._finished_at - started_at)
            self._median = sorted(self._durations)[RECENT_WRITES // 2]
            self._started_at = None

        return run

    @property
    def writing_seconds(self) -> float:
        """The age of the write in progress, or 0."""
        started_at = self._started_at
        return 0.0 if started_at is None else self._now() - started_at

    @property
    def last_seconds(self) -> float:
        """The duration of the last write."""
        return 0.0 if self._is_idle else min(self._durations[-1], SYNC_SECONDS_MAX)

    @property
    def typical_seconds(self) -> float:
        """The median duration of the recent writes."""
        return 0.0 if self._is_idle else self._median

    @property
    def is_slow(self) -> bool:
        return self._median >= SLOW_SECONDS and not self._is_idle

    @property
    def allowance_seconds(self) -> float:
        """The time to add to a timeout that covers a write, judging by the last one."""
        return SYNCS_PER_WRITE_MAX * self.last_seconds

    def is_hung(self, timeout_seconds: float) -> bool:
        """Return whether the write in progress has exceeded a timeout and the allowance."""
        return self.writing_seconds > timeout_seconds + self.allowance_seconds

    @property
    def _is_idle(self) -> bool:
        return self._now() - self._finished_at > IDLE_SECONDS
