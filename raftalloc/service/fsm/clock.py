"""The group's clock, as this replica knows it (docs/architecture.md, "Time is data").

A leader stamps `T_last + (monotonic now - monotonic at receipt of T_last)`, where T_last is the latest time heard from
a living leader: from its heartbeats, so within tens of milliseconds. A jump of one machine's wall clock therefore
changes nothing. Wall time is read only where nobody has been heard of since this process started - the whole group
starts cold - and neither takes the group's clock back nor forward by more than OUTAGE_MS_MAX. The gap that a new leader
finds is given back to leases and sessions; after a cold start GRACE_MS beside, since nobody knows how much earlier the
group went down than its last entry says, and how far the wall clock is off.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.ports import Clock

OUTAGE_MS_MAX: Final = 30 * 86_400_000
"""A cold start later than this after the last entry is taken for a wall clock that is wrong."""
GRACE_MS: Final = 5_000


class ClusterClock:
    """Milliseconds of the group's clock; see the module. All methods are called on the event loop."""

    def __init__(self, clock: Clock) -> None:
        """Nothing is heard yet."""
        self._clock = clock
        self._since_ms = 0
        self._since: float | None = None
        self._heard_ms = self._grace_ms = 0
        self._floor_ms = 0
        self._led_term = 0

    @property
    def is_cold(self) -> bool:
        """Whether it is not known what time it is: no leader was heard since this process started, nor has it led."""
        return self._since is None

    def hear(self, at_ms: int) -> None:
        """A living leader says that it is `at_ms` now."""
        self._heard_ms = at_ms
        # What this replica had stamped as a leader before is in the log, or never was.
        self._floor_ms = self._grace_ms = 0
        self._run_from(at_ms)

    def take_lead(self, applied_ms: int) -> int:
        """Begin to stamp, behind a state whose time is `applied_ms`. Answers the gap without a leader, in ms.

        Called again where nobody knows what became of the first time, it answers the whole gap again.
        """
        last_ms = max(applied_ms, self._heard_ms)
        now_ms = self._estimate_ms()
        if self.is_cold:
            now_ms, self._grace_ms = self._clock.wall_ms(), GRACE_MS
            if last_ms:
                now_ms = min(now_ms, last_ms + OUTAGE_MS_MAX)
        now_ms = max(now_ms, last_ms)
        self._run_from(now_ms)
        # A state at time 0 has no leases, and all of history is no gap.
        return now_ms - last_ms + self._grace_ms if last_ms else 0

    def took_lead(self, term: int) -> None:
        """The gap stands in the log of the group now, given back by whoever leads in this term."""
        self._led_term, self._grace_ms = term, 0

    def stamp(self, applied_ms: int) -> int:
        """The time of the entry that is about to be proposed: never below `applied_ms`, nor an earlier stamp."""
        self._floor_ms = max(self._estimate_ms(), applied_ms, self._floor_ms)
        return self._floor_ms

    def now_ms(self) -> int:
        """What time it is in the group, for reading. 0: not known yet."""
        return max(self._estimate_ms(), self._floor_ms)

    def told_ms(self, term: int) -> int:
        """What the heartbeats of a leader say in its term; 0: nothing yet.

        Not before it `took_lead`: else whoever leads next would take the time without a leader for one with, and not
        give it back. Leases would end by it, and attempts be forgotten.
        """
        return self.now_ms() if term == self._led_term else 0

    def _run_from(self, at_ms: int) -> None:
        self._since_ms, self._since = at_ms, self._clock.monotonic()

    def _estimate_ms(self) -> int:
        if self._since is None:
            return 0
        return self._since_ms + int((self._clock.monotonic() - self._since) * 1000)
