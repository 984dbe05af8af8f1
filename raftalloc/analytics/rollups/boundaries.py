"""The times at which bills are cut: the start of a month in any time zone, and changes of price.

The rollups stay exact at these times after the finer tiers have expired, so a bill never changes with age.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftalloc.analytics.rollups.measures import DAY_MS, MINUTE_MS
from raftalloc.core.model.quotas.calendars import MONTHLY, next_period_start

ZONE_OFFSETS_MINUTES: Final = (
    *range(-12 * 60, 15 * 60, 60),
    *(-570, -210, -150, 210, 270, 330, 345, 390, 525, 570, 630, 765, 825),
)
"""The offsets from UTC that time zones use."""


class Boundaries:
    """Finds the boundaries, and remembers those whose chunks were kept.

    Attributes:
        kept: By tier and by the start of an expired hour or day, the times at which it can be cut.
    """

    def __init__(self) -> None:
        self.price_times: Sequence[int] = ()
        self.kept: dict[tuple[int, int], Sequence[int]] = {}

    def find(self, from_ms: int, until_ms: int, granule_ms: int) -> dict[int, list[int]]:
        """Return the boundaries that divide each hour or day of a period, in whole minutes."""
        times = {at_ms - at_ms % MINUTE_MS for at_ms in self.price_times}
        month_ms = from_ms - DAY_MS
        while (month_ms := next_period_start(MONTHLY, month_ms)) < until_ms + DAY_MS:
            times.update(month_ms - offset * MINUTE_MS for offset in ZONE_OFFSETS_MINUTES)
        found = defaultdict(list)
        for at_ms in sorted(times):
            if from_ms <= at_ms < until_ms and at_ms % granule_ms:
                found[at_ms - at_ms % granule_ms].append(at_ms)
        return found

    def forget(self, before_ms: int) -> None:
        self.kept = {key: times for key, times in self.kept.items() if key[1] >= before_ms}

    def save(self) -> dict[str, Any]:
        return {"price_times": self.price_times, "kept": list(self.kept.items())}

    def load(self, saved: Mapping[str, Any]) -> None:
        self.price_times, self.kept = saved.get("price_times", ()), dict(saved.get("kept", ()))
