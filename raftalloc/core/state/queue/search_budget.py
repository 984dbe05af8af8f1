"""Limit the start searches per second of cluster time, as Slurm's `bf_interval` and `bf_max_job_test` do.

Under fair sharing, every grant can bring other requests to the front of the queue. A busy cluster would
otherwise plan for them all, although most start within a second anyway. A quiet one never reaches the limit.

A search counts against its request's priority and all lower ones, so lower priorities never use up the
budget of a higher one. Only searches that emit an event count, because a restored replica repeats others.
"""

from dataclasses import dataclass, field
from typing import Final

from raftalloc.core.model.commands import CRITICAL, LOW

SEARCHES_PER_SECOND: Final = 8


@dataclass(slots=True)
class SearchBudget:
    """The searches of the latest second that had any.

    Attributes:
        second: That second of cluster time.
        counts: The searches by priority.
    """

    second: int = 0
    counts: dict[int, int] = field(default_factory=dict)

    def record(self, now_ms: int, priority: int) -> None:
        """Count one search."""
        if now_ms // 1_000 != self.second:
            self.second = now_ms // 1_000
            self.counts = {}
        self.counts[priority] = self.counts.get(priority, 0) + 1

    def lowest_priority(self, now_ms: int) -> int:
        """Return the lowest priority that has searches left. It exceeds `CRITICAL` if none has."""
        if now_ms // 1_000 == self.second:
            searches = 0
            for priority in range(CRITICAL, LOW - 1, -1):
                searches += self.counts.get(priority, 0)
                if searches >= SEARCHES_PER_SECOND:
                    return priority + 1
        return LOW
