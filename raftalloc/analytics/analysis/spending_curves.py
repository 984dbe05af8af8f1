"""Cumulative spending over time, and the part of it that a budget refuses."""

from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from raftalloc.analytics.analysis.forecaster import Floats
from raftalloc.analytics.rollups.measures import HOUR_MS

_MARGIN: Final = 1 + 1e-9
"""Budgets that run out at the same moment must not prevent each other from doing so."""


class Curve(NamedTuple):
    """The amount spent since the first of `times`. It is linear between them."""

    times: Floats
    spent: Floats

    @classmethod
    def from_rates(cls, rates: Floats, now_ms: int) -> Curve:
        """Integrate hourly rates, from the current hour."""
        times = np.maximum((now_ms // HOUR_MS + np.arange(len(rates) + 1.0)) * HOUR_MS, now_ms)
        return cls._from_increments(times, rates * np.diff(times))

    @classmethod
    def _from_increments(cls, times: Floats, increments: Floats) -> Curve:
        return cls(times, np.concatenate([[0], np.cumsum(increments)]))

    def at(self, times: Floats) -> Floats:
        spent: Floats = np.interp(times, self.times, self.spent)
        return spent

    def reaches(self, amounts: Floats) -> Floats:
        """Return when each amount has first been spent. All must be positive, and within the curve."""
        step = np.clip(np.searchsorted(self.spent, amounts), 1, len(self.spent) - 1) - 1
        share = (amounts - self.spent[step]) / (self.spent[step + 1] - self.spent[step])
        times: Floats = self.times[step] + share * (self.times[step + 1] - self.times[step])
        return times

    def without(self, pauses: Floats) -> Curve:
        """Remove the spending in some intervals, given as start, end, start and so on."""
        times = np.union1d(self.times, np.minimum(pauses, self.times[-1]))
        is_open = np.searchsorted(pauses, times[:-1], side="right") % 2 == 0
        return self._from_increments(times, np.diff(self.at(times)) * is_open)

    def less(self, wanted: Curve, allowed: Curve) -> Curve:
        """Remove what one of the spenders wants to spend, but is not allowed to."""
        times = np.union1d(self.times, allowed.times)
        spent = self.at(times) - wanted.at(times) + allowed.at(times)
        return self._from_increments(times, np.maximum(np.diff(spent), 0))

    def find_pauses(
        self, total: float, past: Sequence[float], spent: float, ends: Floats
    ) -> Floats:
        """Return the intervals in which a budget refuses this spending.

        Its steps end at `ends`, and the current one has `spent`. `past` has the earlier steps that
        still count, which are none for a calendar period.
        """
        starts = np.concatenate([self.times[:1], ends[:-1]])
        before = self.at(starts)
        wanted = self.at(ends) - before
        window = deque(past, maxlen=len(past))
        allowed = []
        for amount in wanted.tolist():
            allowed.append(min(amount, max(0.0, total * _MARGIN - sum(window) - spent)))
            window.append(spent + allowed[-1])
            spent = 0.0
        amounts = np.array(allowed)
        is_short = amounts < wanted
        is_partial = is_short & (amounts > 0)
        starts[is_partial] = self.reaches((before + amounts)[is_partial])
        return np.column_stack([np.minimum(starts, ends), ends])[is_short].ravel()
