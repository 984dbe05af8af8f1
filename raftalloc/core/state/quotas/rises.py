"""Running totals of what one cost account's allocations will spend above their present load.

An allocation's load rises when a scheduled price takes effect, or when it has moved to a dearer node.
Both are events, and until then nothing of the rise is spent. So these amounts do not depend on the
current time, and the uncommitted balance still never rises between events. They are in the scale of the
account's load.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from raftalloc.core.model.quotas.billing_calendar import Calendar
from raftalloc.core.model.quotas.periods import LIFETIME, ROLLING, step_ms
from raftalloc.core.model.quotas.quota_spec import Budget


class Rise(NamedTuple):
    """An additional load for a span of time."""

    load: int
    from_ms: int
    until_ms: int


@dataclass(slots=True)
class CalendarRises:
    """Each period commits the part of a rise that falls in it.

    Attributes:
        load: The sum of all rises.
        edges: By the end of a period, the sums of load and of load * time over the ends of rises in it,
            less those over their starts.
    """

    budget: Budget = field(compare=False)
    calendar: Calendar = field(compare=False)
    load: int = 0
    edges: dict[int, tuple[int, int]] = field(default_factory=dict)

    def add(self, rise: Rise, sign: int) -> None:
        load = sign * rise.load
        self.load += load
        for at_ms, change in ((rise.from_ms, -load), (rise.until_ms, load)):
            period_end_ms = self.calendar.end_ms(self.budget.period, 0, at_ms)
            total, weighted = self.edges.pop(period_end_ms, (0, 0))
            if any(edge := (total + change, weighted + change * at_ms)):
                self.edges[period_end_ms] = edge

    def in_period(self, period_end_ms: int) -> int:
        start_ms = self.calendar.period_at(self.budget.period, period_end_ms - 1).start_ms
        return self._after(start_ms) - self._after(period_end_ms)

    def in_later_period(self, period_end_ms: int, longest_ms: int) -> int:
        """Return a bound on the amount in any one later period of up to `longest_ms`."""
        return min(self._after(period_end_ms), self.load * longest_ms)

    def _after(self, boundary_ms: int) -> int:
        return sum(
            weighted - load * boundary_ms
            for period_end_ms, (load, weighted) in self.edges.items()
            if period_end_ms > boundary_ms
        )


@dataclass(slots=True)
class WindowRises:
    """A rise commits at most one window, as soon as a window can span both now and its start.

    Attributes:
        amounts: The sums by the step in which the rises start.
    """

    budget: Budget = field(compare=False)
    load: int = 0
    amounts: dict[int, int] = field(default_factory=dict)

    def add(self, rise: Rise, sign: int) -> None:
        window_ms = self.budget.longest_ms
        self.load += sign * rise.load
        step_start_ms = rise.from_ms - rise.from_ms % step_ms(window_ms)
        change = sign * rise.load * min(rise.until_ms - rise.from_ms, window_ms)
        if amount := self.amounts.pop(step_start_ms, 0) + change:
            self.amounts[step_start_ms] = amount

    def in_period(self, step_end_ms: int) -> int:
        horizon_ms = step_end_ms + self.budget.longest_ms
        return sum(amount for from_ms, amount in self.amounts.items() if from_ms < horizon_ms)

    def in_later_period(self, step_end_ms: int, _longest_ms: int) -> int:
        """Return a bound on the amount in a later window, or 0 if `in_period` covers every rise."""
        total = sum(self.amounts.values())
        return total if total > self.in_period(step_end_ms) else 0


Rises = CalendarRises | WindowRises


def create_rises(budget: Budget, calendar: Calendar) -> Rises:
    is_window = budget.period in (ROLLING, LIFETIME)
    return WindowRises(budget) if is_window else CalendarRises(budget, calendar)
