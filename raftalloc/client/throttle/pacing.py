"""Limit how often a limiter draws, since every draw is a replicated command."""

from __future__ import annotations

import math
from typing import Final

# Together these allow at most ten draws in any second.
SPACING_S: Final = 0.125
BACK_TO_BACK: Final = 3

SPACING_S_MIN: Final = 0.01
DRAWS_PER_BURST: Final = 4


class Pacer:
    """Spaces draws, more closely if the limit's burst is too small for the usual spacing.

    A bucket refills only after its tokens are reported as used, so each burst takes two draws.
    Allowing more than two lets the pace rise until the rate is what limits it.
    """

    def __init__(self) -> None:
        self.ready_at = -math.inf
        self._bursts_per_s = 0.0  # A moving average with a time constant of one second.
        self._drawn_at = -math.inf

    def record_grant(self, fraction_of_burst: float) -> None:
        self._bursts_per_s += fraction_of_burst

    def record_draw(self, now: float) -> None:
        self._bursts_per_s *= math.exp(self._drawn_at - now)
        self._drawn_at = now
        spacing = max(1 / max(DRAWS_PER_BURST * self._bursts_per_s, 1 / SPACING_S), SPACING_S_MIN)
        self.ready_at = spacing + max(self.ready_at, now - (BACK_TO_BACK - 1) * spacing)
