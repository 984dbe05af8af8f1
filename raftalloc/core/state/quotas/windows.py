"""Running totals of what the reservations of one cost account will spend above their present load.

That is the whole cost of a window until it opens. From then on, `Commitments` has its present load.
Windows can lie far ahead and recur, so a later period counts only those that fall in it.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raftalloc.core import work
from raftalloc.core.model.quotas.billing_calendar import Calendar
from raftalloc.core.model.quotas.quota_spec import Budget
from raftalloc.core.state.quotas.rises import CalendarRises, Rise, Rises, create_rises


@dataclass(slots=True)
class Windows:
    """The rises of reservations.

    Attributes:
        rises: Their totals by period or rolling step.
        edges: The changes of their load, by time.
    """

    rises: Rises
    edges: dict[int, int] = field(default_factory=dict)

    @classmethod
    def of(cls, budget: Budget, calendar: Calendar, rises: Iterable[Rise] = ()) -> Windows:
        windows = cls(create_rises(budget, calendar))
        for rise in work.counted(rises, 3):
            windows.add(rise, +1)
        return windows

    def add(self, rise: Rise, sign: int) -> None:
        self.rises.add(rise, sign)
        load = sign * rise.load
        for at_ms, change in ((rise.from_ms, load), (rise.until_ms, -load)):
            if total := self.edges.pop(at_ms, 0) + change:
                self.edges[at_ms] = total

    def highest_later(self, period_end_ms: int, until_ms: int, longest_ms: int) -> int:
        """Return the most in one later period or rolling window that a run until `until_ms` reaches."""
        rises = self.rises
        if isinstance(rises, CalendarRises):
            periods = by_period(rises, [rises.edges], period_end_ms, longest_ms)
            return max((each.amounts[0] for each in periods if each.start_ms < until_ms), default=0)
        curve = Curve(self.edges)
        starts = (max(each, period_end_ms) for each in curve.turning_starts(longest_ms))
        return max(curve.between(min(each, until_ms), longest_ms) for each in starts)


class Period(NamedTuple):
    """A calendar period, or the longest of several with the same loads, and an amount for each source."""

    start_ms: int
    amounts: list[int]


def by_period(
    rises: CalendarRises,
    sources: Sequence[Mapping[int, tuple[int, int]]],
    after_ms: int,
    longest_ms: int,
) -> Iterator[Period]:
    """Yield the periods from the boundary `after_ms` on. Each source is like `CalendarRises.edges`.

    `rises` gives the kind of period.
    """
    ends = sorted({end_ms: None for each in sources for end_ms in each if end_ms > after_ms})
    loads = [
        sum(load for end_ms, (load, _) in each.items() if end_ms > after_ms) for each in sources
    ]
    for end_ms in work.counted(ends, 5 + len(sources)):
        start_ms = rises.calendar.period_at(rises.budget.period, end_ms - 1).start_ms
        if after_ms < start_ms:
            yield Period(after_ms, [load * min(start_ms - after_ms, longest_ms) for load in loads])
        amounts = []
        for position, source in enumerate(sources):
            ending, weighted = source.get(end_ms, (0, 0))
            loads[position] -= ending
            amounts.append(weighted - ending * start_ms + loads[position] * (end_ms - start_ms))
        yield Period(start_ms, amounts)
        after_ms = end_ms


class Curve:
    """The spending over time of loads that change at some `edges`."""

    def __init__(self, edges: Mapping[int, int]) -> None:
        self._times = sorted(edges)
        self._totals: list[tuple[int, int]] = []  # (load, sum of change * time) at each edge
        load = weighted = 0
        for at_ms in work.counted(self._times, 3):
            load += edges[at_ms]
            weighted += edges[at_ms] * at_ms
            self._totals.append((load, weighted))

    def turning_starts(self, length_ms: int) -> list[int]:
        """Return the starts of the spans of a length among which the spending is highest."""
        return [at_ms - shift_ms for at_ms in self._times for shift_ms in (0, length_ms)]

    def between(self, from_ms: int, length_ms: int) -> int:
        return self._until(from_ms + length_ms) - self._until(from_ms)

    def _until(self, at_ms: int) -> int:
        position = bisect_right(self._times, at_ms)
        load, weighted = self._totals[position - 1] if position else (0, 0)
        return load * at_ms - weighted
