"""Running totals of the future spending of one account's allocations. See `quota.commitments`.

Under a calendar budget, an allocation commits to each period the part of its run that falls in it.
Under any other, a *short* allocation, which lasts at most one window, commits the rest of its run, and
a *long* one a whole window. Amounts are in the scale of the account's load.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, count

from raftalloc.core.model.quotas.billing_calendar import Calendar
from raftalloc.core.model.quotas.periods import LIFETIME, ROLLING, ROLLING_STEPS, step_ms
from raftalloc.core.model.quotas.quota_spec import Budget

Groups = dict[int, tuple[int, int]]
"""For each key, a load and the sum of load * time."""


@dataclass(slots=True)
class Commitments:
    """Totals whose cost does not depend on the number of allocations.

    Attributes:
        short_rate: The load of the short allocations.
        weighted_ends: Sum of load * end time over them. What they have yet to spend is then
            `weighted_ends - short_rate * now`.
        long_rate: The load of the long allocations.
        period_ends: For a calendar budget, the allocations' ends, by the end of their period.
        fills: For a rolling budget, when the long allocations come to span the window, by step.
        long_ends: For a rolling budget, the ends of the long allocations, by step.
    """

    budget: Budget = field(compare=False)
    calendar: Calendar = field(compare=False)
    short_rate: int = 0
    weighted_ends: int = 0
    long_rate: int = 0
    period_ends: Groups = field(default_factory=dict)
    fills: Groups = field(default_factory=dict)
    long_ends: Groups = field(default_factory=dict)

    @property
    def rate(self) -> int:
        """The load of all allocations that have an end."""
        return self.short_rate + self.long_rate

    @property
    def is_calendar(self) -> bool:
        return self.budget.period not in (ROLLING, LIFETIME)

    def add(self, load: int, granted_ms: int, ends_ms: int) -> None:
        """Count an allocation, or remove it if `load` is negative. One without an end commits nothing."""
        if not ends_ms:
            return
        budget = self.budget
        is_long = ends_ms - granted_ms > budget.longest_ms
        if is_long:
            self.long_rate += load
        else:
            self.short_rate += load
            self.weighted_ends += load * ends_ms
        if self.is_calendar:
            period_end_ms = self.calendar.end_ms(budget.period, 0, ends_ms - 1)
            _add_to_group(self.period_ends, period_end_ms, load, ends_ms)
        elif is_long and budget.period == ROLLING:
            filled_ms = granted_ms + budget.length_ms
            step_length_ms = step_ms(budget.length_ms)
            _add_to_group(self.fills, filled_ms // step_length_ms, load, filled_ms)
            _add_to_group(self.long_ends, ends_ms // step_length_ms, load, ends_ms)

    def in_period(self, now_ms: int, period_end_ms: int) -> int:
        """Return the amount committed from now to the current period or rolling window."""
        if self.is_calendar:
            ending_rate, weighted = self._ending_by(period_end_ms)
            return weighted + (self.rate - ending_rate) * period_end_ms - self.rate * now_ms
        in_step = self.long_rate * (period_end_ms - now_ms)
        return self._short_spending(now_ms) + in_step + self._unfilled(period_end_ms)

    def in_uneven_window(
        self, now_ms: int, step_end_ms: int, past_steps: Sequence[int], *, is_endless: bool = False
    ) -> int:
        """Like `in_period`, for a rolling window that may lack the past spending of the long allocations.

        Each coming step adds their spending and drops a past step, so find the step at which the window
        is fullest. With `is_endless`, suppose that they are all extended.
        """
        dropped = accumulate([0] * (ROLLING_STEPS + 1 - len(past_steps)) + list(past_steps))
        added = self._long_spending(now_ms, step_end_ms, {} if is_endless else self.long_ends)
        highest = max(spent - gone for gone, spent in zip(dropped, added, strict=False))
        return self._short_spending(now_ms) + highest

    def _long_spending(self, now_ms: int, step_end_ms: int, ends: Groups) -> Iterator[int]:
        """Yield a bound on what the long allocations spend by the end of this step, and of each later one."""
        step_length_ms = step_ms(self.budget.length_ms)
        ended_rate = ended_weighted = 0
        step = now_ms // step_length_ms
        for until_ms in count(step_end_ms, step_length_ms):
            while step < until_ms // step_length_ms:
                rate, weighted = ends.get(step, (0, 0))
                ended_rate += rate
                ended_weighted += weighted
                step += 1
            # The allocations of this step may end before `until_ms` or after it.
            rate, weighted = ends.get(step, (0, 0))
            running = (self.long_rate - ended_rate - rate) * until_ms
            yield (
                ended_weighted + min(weighted, rate * until_ms) + running - self.long_rate * now_ms
            )

    def _short_spending(self, now_ms: int) -> int:
        return self.weighted_ends - self.short_rate * now_ms

    def in_later_period(self, period_end_ms: int, longest_ms: int) -> int:
        """Return a bound on the amount committed to any one later period or window of up to `longest_ms`."""
        if not self.is_calendar:
            return self.rate * longest_ms
        later_rate = self.rate - self._ending_by(period_end_ms)[0]
        if not later_rate:
            return 0
        next_end_ms = self.calendar.end_ms(self.budget.period, 0, period_end_ms)
        ending_rate, weighted = self.period_ends.get(next_end_ms, (0, 0))
        beyond_rate = later_rate - ending_rate
        in_next = weighted + beyond_rate * next_end_ms - later_rate * period_end_ms
        return max(in_next, beyond_rate * longest_ms)

    def in_window_from(self, from_ms: int, step_end_ms: int) -> int:
        """Return a bound on the amount in the rolling window from a time in the current step or later."""
        length_ms = self.budget.length_ms
        step_length_ms = step_ms(length_ms)
        # The current time is left out, so that the bound changes only with events.
        amount = self._short_spending(step_end_ms - step_length_ms)
        amount = min(amount, self.short_rate * max(0, step_end_ms + length_ms - from_ms))
        for step, (rate, _) in self.long_ends.items():
            amount += rate * min(max(0, (step + 1) * step_length_ms - from_ms), length_ms)
        return amount

    def _ending_by(self, at_ms: int) -> tuple[int, int]:
        """Return the totals of the allocations that end by the end of a calendar period."""
        rate = weighted = 0
        for period_end_ms, (group_rate, group_weighted) in self.period_ends.items():
            if period_end_ms <= at_ms:
                rate += group_rate
                weighted += group_weighted
        return rate, weighted

    def _unfilled(self, at_ms: int) -> int:
        """Return what long allocations add to a rolling window after `at_ms`, until they span all of it."""
        if not self.fills:
            return 0
        step, elapsed_ms = divmod(at_ms, step_ms(self.budget.length_ms))
        rate, _ = self.fills.get(step, (0, 0))
        # Some of the current step's allocations span the window already, so this is an upper bound.
        total = rate * (step_ms(self.budget.length_ms) - elapsed_ms)
        for later_step in range(step + 1, step + ROLLING_STEPS + 1):
            rate, weighted = self.fills.get(later_step, (0, 0))
            total += weighted - rate * at_ms
        return total


def _add_to_group(groups: Groups, key: int, load: int, at_ms: int) -> None:
    rate, weighted = groups.pop(key, (0, 0))
    if rate + load:
        groups[key] = rate + load, weighted + load * at_ms
