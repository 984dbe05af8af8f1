"""The intervals at which similar requests leave the queue, modelled as a renewal process."""

from math import sqrt
from statistics import NormalDist
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.model.quantities import Vector

INTERVALS_MIN: Final = 5
INTERVALS_MAX: Final = 50
STALL_FACTOR: Final = 2
_Z_SCORES: Final = tuple(map(NormalDist().inv_cdf, (0.1, 0.5, 0.9)))

RequestClass = tuple[str, Vector]
"""An agent type and the demand of one member."""


class StartIntervals(NamedTuple):
    """Statistics of the latest intervals between the starts of one class, while it had a backlog.

    `dispersion` is their squared coefficient of variation.
    """

    samples: int
    mean_ms: float
    dispersion: float
    longest_ms: int
    longest_wait_ms: int
    span_ms: int
    since_last_ms: int

    @classmethod
    def fit(
        cls, queued_ms: NDArray[np.int64], granted_ms: NDArray[np.int64], now_ms: int
    ) -> StartIntervals | None:
        """Summarize the requests that waited and then started, or return None for too few."""
        order = np.lexsort((queued_ms, granted_ms))
        queued = queued_ms[order]
        granted = granted_ms[order]
        intervals = granted - np.maximum(queued, np.append(0, granted[:-1]))
        # Simultaneous starts count once, so that one large array does not fill the sample.
        distinct = np.flatnonzero(intervals)[-INTERVALS_MAX:]
        if len(distinct) < INTERVALS_MIN:
            return None
        intervals = intervals[distinct[0] :]
        waits = (granted - queued)[distinct[0] :]
        return cls(
            samples=len(intervals),
            mean_ms=float(intervals.mean()),
            dispersion=float(intervals.var() / intervals.mean() ** 2),
            longest_ms=int(intervals.max()),
            longest_wait_ms=int(waits.max()),
            span_ms=int(granted[-1] - queued[distinct[0]]),
            since_last_ms=now_ms - int(granted[-1]),
        )

    def applies(self, waited_ms: int, backlog_age_ms: int) -> bool:
        """Return whether the sample is recent, and neither a request nor its class has stalled."""
        return (
            self.since_last_ms <= self.span_ms
            and waited_ms <= STALL_FACTOR * self.longest_wait_ms
            and min(backlog_age_ms, self.since_last_ms) <= STALL_FACTOR * self.longest_ms
        )

    def wait_percentiles(self, ahead: int) -> list[int]:
        """Return the 10th, 50th and 90th percentile of the wait behind `ahead` others, in ms.

        The wait is the rest of the current interval plus `ahead` whole ones. Its variance includes
        the error of the mean. The percentiles are a gamma distribution's, by Wilson-Hilferty.
        """
        intervals = ahead + (1 + self.dispersion) / 2
        spread = self.dispersion * (1 / intervals + 1 / self.samples) / 9
        factors = (max(0, 1 - spread + z * sqrt(spread)) ** 3 for z in _Z_SCORES)
        return [round(intervals * self.mean_ms * each) for each in factors]
