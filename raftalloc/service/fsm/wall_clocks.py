"""The wall clocks of the voters, and the range of times on which a majority agrees.

A delayed report makes a clock look slow, never fast, so delays cannot step cluster time forward.
"""

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftalloc.runtime.ports import Clock

REPORT_SECONDS_MAX: Final = 5.0
"""Age after which a report no longer counts. Peers send one every second."""


class Agreement(NamedTuple):
    """A majority of the clocks has reached `earliest_ms`, and a majority has not passed `latest_ms`.

    With reports from all of three or five voters, both are the median.
    """

    earliest_ms: int
    latest_ms: int


class WallClocks:
    """This replica's wall clock, and the last one that each peer reported."""

    def __init__(self, clock: Clock, replica_id: str) -> None:
        self._clock = clock
        self._replica_id = replica_id
        self._reports: dict[str, tuple[int, float]] = {}
        self.voters: Callable[[], Collection[str]] = lambda: (replica_id,)

    def local_ms(self) -> int:
        return self._clock.wall_ms()

    def record(self, replica_id: str, wall_ms: int) -> None:
        self._reports[replica_id] = wall_ms, self._clock.monotonic()

    def agreement(self) -> Agreement | None:
        """Return the majority's time, or None if too few clocks are known."""
        voters = self.voters()
        now = self._clock.monotonic()
        times = [
            wall_ms + int((now - received) * 1000)
            for replica_id, (wall_ms, received) in self._reports.items()
            if replica_id in voters and now - received <= REPORT_SECONDS_MAX
        ]
        if self._replica_id in voters:
            times.append(self.local_ms())
        times.sort()
        quorum = len(voters) // 2 + 1
        return Agreement(times[-quorum], times[quorum - 1]) if len(times) >= quorum else None
