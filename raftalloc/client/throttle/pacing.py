"""Limit how often a limiter draws, since every draw is a replicated command."""

from __future__ import annotations

import math
from typing import Final

# Together these allow at most ten draws in any second.
SPACING_S: Final = 0.125
BACK_TO_BACK: Final = 3

SPACING_S_MIN: Final = 0.01
DRAWS_PER_REFILL: Final = 8


class Pacer:
    """Spaces draws, more closely if a burst is less than a second's refill.

    Spent tokens take up room in a bucket until they are reported. Refill is therefore lost unless
    every limiter reports well within the time that the bucket takes to fill.

    Attributes:
        ready_at: The earliest time for the next draw.
        report_interval: The longest time for which use goes unreported.
    """

    def __init__(self) -> None:
        self.ready_at = -math.inf
        self.set_refill_time(math.inf)

    @property
    def horizon(self) -> float:
        """The time to draw ahead for."""
        return 2 * self.report_interval

    def set_refill_time(self, seconds: float) -> None:
        self._spacing = min(max(seconds / DRAWS_PER_REFILL, SPACING_S_MIN), SPACING_S)
        self.report_interval = 2 * self._spacing

    def record_draw(self, now: float) -> None:
        self.ready_at = self._spacing + max(self.ready_at, now - (BACK_TO_BACK - 1) * self._spacing)
