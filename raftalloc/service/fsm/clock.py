"""This replica's estimate of cluster time, used to timestamp log entries.

A leader stamps entries with `T_last + (monotonic now - monotonic at receipt of T_last)`, where
`T_last` is the time in the latest leader heartbeat. The result is accurate to tens of milliseconds
and unaffected by wall clock jumps.

The wall clock is read only on a cold start, when this process has seen no leader. It never moves
cluster time backward, or forward by more than `OUTAGE_MS_MAX`.

A new leader extends leases and sessions by the time spent without a leader. A cold start adds
`GRACE_MS`, because neither the exact start of the outage nor the wall clock error is known.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.ports import Clock

OUTAGE_MS_MAX: Final = 30 * 86_400_000
"""Longest plausible outage. A longer one is attributed to an incorrect wall clock."""
GRACE_MS: Final = 5_000


class ClusterClock:
    """Cluster time in milliseconds. Use only from the event loop."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._base_ms = 0
        self._base_monotonic: float | None = None
        self._last_heartbeat_ms = self._grace_ms = 0
        self._floor_ms = 0
        self._confirmed_term = 0

    @property
    def is_cold(self) -> bool:
        """Whether cluster time is unknown because this process has neither seen nor been a leader."""
        return self._base_monotonic is None

    def synchronize(self, at_ms: int) -> None:
        """Synchronize with the time in a leader heartbeat."""
        self._last_heartbeat_ms = at_ms
        # Timestamps this replica issued as leader are either in the log or were discarded.
        self._floor_ms = self._grace_ms = 0
        self._set_base(at_ms)

    def begin_leadership(self, applied_ms: int) -> int:
        """Start the leader's clock and return the time spent without a leader, in ms.

        `applied_ms` is the time of the applied state. A retry after an unknown outcome returns the
        full outage again.
        """
        last_ms = max(applied_ms, self._last_heartbeat_ms)
        now_ms = self._estimate_ms()
        if self.is_cold:
            now_ms, self._grace_ms = self._clock.wall_ms(), GRACE_MS
            if last_ms:
                now_ms = min(now_ms, last_ms + OUTAGE_MS_MAX)
        now_ms = max(now_ms, last_ms)
        self._set_base(now_ms)
        # A state at time 0 is new: it has no leases and has had no outage.
        return now_ms - last_ms + self._grace_ms if last_ms else 0

    def confirm_leadership(self, term: int) -> None:
        """Record that this term's `TakeLead`, which compensates for the outage, has committed."""
        self._confirmed_term, self._grace_ms = term, 0

    def stamp(self, applied_ms: int) -> int:
        """Return the next entry's timestamp, never below `applied_ms` or an earlier timestamp."""
        self._floor_ms = max(self._estimate_ms(), applied_ms, self._floor_ms)
        return self._floor_ms

    def now_ms(self) -> int:
        """Return the current cluster time for reads, or 0 if unknown."""
        return max(self._estimate_ms(), self._floor_ms)

    def published_ms(self, term: int) -> int:
        """Return the time to publish in leader heartbeats, or 0 before `confirm_leadership`.

        If the leader published its clock and then failed before `TakeLead` committed, its successor
        would not see the outage. Leases and idempotency records would expire early.
        """
        return self.now_ms() if term == self._confirmed_term else 0

    def _set_base(self, at_ms: int) -> None:
        self._base_ms, self._base_monotonic = at_ms, self._clock.monotonic()

    def _estimate_ms(self) -> int:
        if self._base_monotonic is None:
            return 0
        return self._base_ms + int((self._clock.monotonic() - self._base_monotonic) * 1000)
