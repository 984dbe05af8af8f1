"""Running totals of the future spending of one account's allocations. See `quota.commitments`.

A *short* allocation lasts at most one period, and commits the rest of its run to the current period.
A *long* one commits every period in full. Amounts are in the scale of the account's load.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from raftalloc.core.model.quotas.periods import ROLLING, ROLLING_STEPS, step_ms
from raftalloc.core.model.quotas.quota_spec import Budget


@dataclass(slots=True)
class Commitments:
    """Totals that take constant time to update and to read.

    Attributes:
        short_rate: The load of the short allocations.
        weighted_ends: Sum of load * end time over them. What they have yet to spend is then
            `weighted_ends - short_rate * now`.
        short_total: Sum of load * duration over them.
        long_rate: The load of the long allocations.
        fill_steps: For a rolling budget, by the step in which long allocations come to span the whole
            window: their load, and the sum of load * that time.
    """

    budget: Budget = field(compare=False)
    short_rate: int = 0
    weighted_ends: int = 0
    short_total: int = 0
    long_rate: int = 0
    fill_steps: dict[int, tuple[int, int]] = field(default_factory=dict)

    def add(self, load: int, granted_ms: int, ends_ms: int) -> None:
        """Count an allocation, or remove it if `load` is negative. One without an end commits nothing."""
        if not ends_ms:
            return
        if ends_ms - granted_ms <= self.budget.longest_ms:
            self.short_rate += load
            self.weighted_ends += load * ends_ms
            self.short_total += load * (ends_ms - granted_ms)
            return
        self.long_rate += load
        if self.budget.period == ROLLING:
            filled_ms = granted_ms + self.budget.length_ms
            step = filled_ms // step_ms(self.budget.length_ms)
            rate, weighted = self.fill_steps.pop(step, (0, 0))
            if rate + load:
                self.fill_steps[step] = rate + load, weighted + load * filled_ms

    def in_period(self, now_ms: int, period_end_ms: int) -> int:
        """Return the amount committed from now to the current period or rolling window."""
        short = self.weighted_ends - self.short_rate * now_ms
        return short + self.long_rate * (period_end_ms - now_ms) + self._unfilled(period_end_ms)

    def in_later_period(self) -> int:
        """Return a bound on the amount committed to any one later period, constant between events."""
        if not self.long_rate:
            return 0  # The short allocations fit the current period, and so any other.
        return self.long_rate * self.budget.longest_ms + self.short_total

    def _unfilled(self, at_ms: int) -> int:
        """Return what long allocations add to a rolling window after `at_ms`, until they span all of it."""
        if not self.fill_steps:
            return 0
        step, elapsed_ms = divmod(at_ms, step_ms(self.budget.length_ms))
        rate, _ = self.fill_steps.get(step, (0, 0))
        # Some of the current step's allocations span the window already, so this is an upper bound.
        total = rate * (step_ms(self.budget.length_ms) - elapsed_ms)
        for later_step in range(step + 1, step + ROLLING_STEPS + 1):
            rate, weighted = self.fill_steps.get(later_step, (0, 0))
            total += weighted - rate * at_ms
        return total
