"""Meter the part of the fleet that requests got by being overdue.

Each resource kind has a leaky bucket. It fills with the share of the fleet that these allocations
hold, and drains at `SHARE_MAX`. Shares are in millionths, and the content, the *excess*, in millionths
times milliseconds. For example, holding 40% of the GPUs for an hour leaves an excess that takes three
more hours to drain.

The excess does not depend on how the time is divided into entries, so folding the events reproduces it.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

WHOLE: Final = 1_000_000
SHARE_MAX: Final = WHOLE // 10
"""The long-run share of each kind that overdue requests may take."""
METERED_INTERVALS: Final = 48
"""Ageing intervals for which an allocation counts. A service must not use up the share forever."""


@dataclass(slots=True)
class OverdueRun:
    """An allocation or gang that started while overdue, and its share of each kind."""

    until_ms: int
    shares: Counter[str] = field(default_factory=Counter)


@dataclass(slots=True)
class OverdueUse:
    """The metered runs by their first allocation ID, and the excess of each kind that has one."""

    runs: dict[int, OverdueRun] = field(default_factory=dict)
    excess: dict[str, int] = field(default_factory=dict)

    def advance(self, from_ms: int, to_ms: int, is_live: Callable[[int], bool]) -> None:
        """Account for a period in which no allocation started or ended."""
        excess = Counter(self.excess)
        for allocation_id, run in list(self.runs.items()):
            if not is_live(allocation_id):
                del self.runs[allocation_id]
                continue
            for kind, share in run.shares.items():
                excess[kind] += share * (min(to_ms, run.until_ms) - from_ms)
            if run.until_ms <= to_ms:
                del self.runs[allocation_id]
        drained = SHARE_MAX * (to_ms - from_ms)
        self.excess = {kind: total - drained for kind, total in excess.items() if total > drained}
