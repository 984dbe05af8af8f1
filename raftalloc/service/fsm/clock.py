"""This replica's estimate of cluster time, used to timestamp log entries.

A leader stamps entries with `T_last + (monotonic now - monotonic at receipt of T_last)`, where
`T_last` is the time in the latest leader heartbeat. No single wall clock affects it.

The leader corrects it towards the wall clocks of a majority. If it is behind, it steps forward in a
log entry that extends the leases. It never goes backward: if it is ahead, it runs slower (slews).

A new leader extends leases and sessions by the time spent without a leader. A cold start adds
`GRACE_MS`, because neither the exact start of the outage nor the wall clock error is known.

The leader shares its clock only after its `TakeLead` commits, and not while it stalls, so that a
successor would still see the whole gap. After a full restart, the first leader waits for a majority's
wall clocks.
"""

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.service.fsm.outage_meter import OutageMeter
from raftalloc.service.fsm.wall_clocks import WallClocks

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.runtime.ports import Clock

TOLERANCE_MS: Final = 2_000
"""A smaller offset starts no correction."""
SLEW_RATE: Final = 0.1
"""The fraction by which a slewing clock runs slower. Leases and rate limits slow down with it."""
GRACE_MS: Final = 5_000
RECHECK_MS: Final = 100
"""A clock that needs no correction is not compared again for this long, by the local wall clock."""


class ClusterClock:
    """Cluster time in milliseconds. Use only from the event loop."""

    def __init__(self, clock: Clock, replica_id: str = "") -> None:
        self.wall_clocks = WallClocks(clock, replica_id)
        self.outages = OutageMeter(clock)
        self._clock = clock
        self._base_ms = self._slew_ms = 0.0
        self._step_ms = 0
        self._base_monotonic: float | None = None
        self._last_heartbeat_ms = self._grace_ms = 0
        self._floor_ms = 0
        self._confirmed_term = 0
        self._correct_at_ms: int | None = None
        """The local wall time at which cluster time last needed no correction."""

    @property
    def is_cold(self) -> bool:
        """Whether cluster time is unknown because this process has neither seen nor been a leader."""
        return self._base_monotonic is None

    @property
    def can_lead(self) -> bool:
        """Whether the time is known. A cold start waits for the wall clocks of a majority."""
        return not self.is_cold or self.wall_clocks.agreement() is not None

    def synchronize(self, at_ms: int) -> None:
        """Synchronize with the time in a leader heartbeat."""
        self._last_heartbeat_ms = at_ms
        # Timestamps this replica issued as leader are either in the log or were discarded.
        self._floor_ms = self._grace_ms = self._step_ms = 0
        self._set_base(at_ms)

    def begin_leadership(self, applied_ms: int) -> int:
        """Start the leader's clock and return the time spent without a leader, in ms.

        `applied_ms` is the time of the applied state. A retry after an unknown outcome returns the
        full outage again.
        """
        last_ms = max(applied_ms, self._last_heartbeat_ms)
        now_ms = self._estimate_ms()
        if self.is_cold:
            # A report may have expired since `can_lead`. The leader then corrects the time later.
            agreed = self.wall_clocks.agreement()
            now_ms = agreed.earliest_ms if agreed else last_ms
            self._grace_ms = GRACE_MS
        now_ms = max(now_ms, last_ms)
        self._set_base(now_ms)
        # A state at time 0 is new: it has no leases and has had no outage.
        return now_ms - last_ms + self._grace_ms if last_ms else 0

    def confirm_leadership(self, term: int) -> None:
        """Record that this term's `TakeLead`, which compensates for the outage, has committed."""
        self._confirmed_term = term
        self._grace_ms = 0

    def stamp(self, applied_ms: int) -> int:
        """Return the next entry's timestamp, never below `applied_ms` or an earlier timestamp."""
        self._floor_ms = max(self._estimate_ms(), applied_ms, self._floor_ms)
        if self._step_ms:
            return max(self._floor_ms, self._estimate_ms() + self._step_ms)
        return self._floor_ms

    def offset_ms(self) -> int | None:
        """Return how far cluster time is ahead of the majority's wall clocks, or None if unknown."""
        before_ms = self.now_ms()
        agreed = None if self.is_cold else self.wall_clocks.agreement()
        if agreed is None:
            return None
        # With a reading on each side, a pause of this process cannot look like an offset.
        return max(0, before_ms - agreed.latest_ms) + min(0, self.now_ms() - agreed.earliest_ms)

    def local_offset_ms(self) -> int | None:
        """Return how far this replica's wall clock is ahead of cluster time, or None if unknown."""
        return None if self.is_cold else self.wall_clocks.local_ms() - self.now_ms()

    def correct(self) -> int:
        """Adjust the leader's slew, and return the forward step that is due, or 0."""
        # The wall clock also shows a jump or a suspended machine, so the next entry notices those.
        wall_ms = self._clock.wall_ms()
        if self._correct_at_ms is not None and abs(wall_ms - self._correct_at_ms) < RECHECK_MS:
            return 0
        offset_ms = self.offset_ms()
        if offset_ms is None:
            offset_ms = 0
        elif abs(offset_ms) <= TOLERANCE_MS:
            self._correct_at_ms = wall_ms
        if self._slew_ms or offset_ms > TOLERANCE_MS:
            now = self._clock.monotonic()
            self._base_ms = self._time_at(now)
            self._base_monotonic = now
            self._slew_ms = max(0, offset_ms)
        return -offset_ms if offset_ms < -TOLERANCE_MS else 0

    @contextmanager
    def stepping(self, step_ms: int) -> Iterator[None]:
        """Stamp the entries in the block `step_ms` later, and keep the step unless it raises.

        Heartbeats keep the old time until then, for the reason given in `published_ms`.
        """
        self._set_base(self.now_ms())
        self._step_ms = step_ms
        try:
            yield
            self._base_ms += self._step_ms
        finally:
            self._step_ms = 0

    def expiry_ms(self) -> int:
        """Return the time for checking credentials, which includes a step that is still due."""
        agreed = self.wall_clocks.agreement()
        if agreed is None:
            return self.now_ms() or self.wall_clocks.local_ms()
        return max(self.now_ms(), agreed.earliest_ms - TOLERANCE_MS)

    def now_ms(self) -> int:
        """Return the current cluster time for reads, or 0 if unknown."""
        return max(self._estimate_ms(), self._floor_ms)

    def published_ms(self, term: int) -> int:
        """Return the time to publish in leader heartbeats, or 0 while an outage is uncompensated.

        If the leader published its clock and then failed before `TakeLead` committed, its successor
        would not see the outage. Leases and idempotency records would expire early.
        """
        is_compensated = self.outages.is_serving and not self.outages.may_need_extension
        return self.now_ms() if term == self._confirmed_term and is_compensated else 0

    def _set_base(self, at_ms: int) -> None:
        self._base_ms, self._base_monotonic, self._slew_ms = at_ms, self._clock.monotonic(), 0
        self._correct_at_ms = None

    def _estimate_ms(self) -> int:
        return int(self._time_at(self._clock.monotonic()))

    def _time_at(self, monotonic: float) -> float:
        if self._base_monotonic is None:
            return 0
        elapsed_ms = (monotonic - self._base_monotonic) * 1000
        slewed_ms = min(self._slew_ms, elapsed_ms * SLEW_RATE) if self._slew_ms else 0
        return self._base_ms + elapsed_ms - slewed_ms
