"""End tasks at their real run time, and measure waits per job."""

import heapq
from collections.abc import Sequence
from typing import Final

from raftalloc.core.model.commands import Release
from raftalloc.core.model.events import Ended, EventRecord, Granted, Queued

SLOWDOWN_RUN_MS_MIN: Final = 10_000
"""The usual bound, which keeps very short jobs from dominating the mean slowdown."""


class JobStatistics:
    """Waits and slowdowns of started jobs, in the trace's time."""

    def __init__(self) -> None:
        self._count = 0
        self._wait_ms = self._wait_ms_max = self._slowdown = 0.0

    def add(self, wait_ms: float, run_ms: float) -> None:
        """Count a job. A `run_ms` of 0 means that it never ends."""
        self._count += 1
        self._wait_ms += wait_ms
        self._wait_ms_max = max(self._wait_ms_max, wait_ms)
        response_ms = wait_ms + run_ms if run_ms else 0
        self._slowdown += max(1, response_ms / max(run_ms, SLOWDOWN_RUN_MS_MIN))

    def summary(self) -> dict[str, float]:
        count = max(self._count, 1)
        return {
            "started": self._count,
            "mean_wait_s": round(self._wait_ms / count / 1000, 3),
            "max_wait_s": round(self._wait_ms_max / 1000, 3),
            "bounded_slowdown": round(self._slowdown / count, 3),
        }


class JobTracker:
    """Follows grants. A job is a gang or one task of an array, and a restart counts as another.

    Attributes:
        run_ms: The real run time by request ID, where it differs from the requested duration.
    """

    def __init__(self) -> None:
        self.run_ms: dict[int, int] = {}
        self._running: dict[int, Granted] = {}
        self._releases: list[tuple[int, int]] = []
        self._statistics = JobStatistics()

    def add(self, at_ms: int, records: Sequence[EventRecord]) -> None:
        """Record an entry's events."""
        ended: dict[int, Granted] = {}
        for record in records:
            event = record.event
            if type(event) is Granted:
                self._start(at_ms, event)
            elif type(event) is Ended and event.allocation_id in self._running:
                ended[event.allocation_id] = self._running.pop(event.allocation_id)
            elif type(event) is Queued and event.again_of in ended:
                self.run_ms[event.request_id] = self.run_ms[ended[event.again_of].request_id]

    def next_release_ms(self) -> int:
        """Return when the next task ends by itself, or 0 if none does."""
        while self._releases and self._releases[0][1] not in self._running:
            heapq.heappop(self._releases)
        return self._releases[0][0] if self._releases else 0

    def take_releases(self, at_ms: int, limit: int) -> list[Release]:
        """Remove and return up to `limit` releases that are due."""
        releases: list[Release] = []
        while len(releases) < limit and 0 < self.next_release_ms() <= at_ms:
            grant = self._running[heapq.heappop(self._releases)[1]]
            releases.append(Release(grant.allocation_id, grant.token, grant.agent_id))
        return releases

    def summary(self) -> dict[str, float]:
        """Return the statistics of the jobs that have started."""
        return self._statistics.summary()

    def _start(self, at_ms: int, grant: Granted) -> None:
        if run_ms := self.run_ms.get(grant.request_id, 0):
            self._running[grant.allocation_id] = grant
            heapq.heappush(self._releases, (at_ms + run_ms, grant.allocation_id))
        elif grant.ends_ms:
            run_ms = grant.ends_ms - at_ms
        if grant.wish.gang_id in (0, grant.allocation_id):
            self._statistics.add(grant.waited_ms, run_ms)
