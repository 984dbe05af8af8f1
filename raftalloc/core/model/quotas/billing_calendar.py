"""The days, weeks and months of budgets, in the billing time zone.

Time zone rules depend on the host, so the leader writes the zone's offsets to the log
(`service.billing_zone`). The storage rules of `commands` and `events` apply.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.calendars import next_period_start

CALENDAR_PERIODS: Final = (periods.DAY, periods.WEEK, periods.MONTH)


@dataclass(frozen=True, slots=True)
class SetCalendar:
    """Give budgets the offsets of `timezone`, if that is still the price list's. The leader proposes it."""

    timezone: str
    changes_ms: tuple[int, ...]
    offsets_ms: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class CalendarSet:
    """Calendar budgets follow these offsets from now on. Their current periods keep their spending.

    Attributes:
        timezone: The billing time zone, or empty for UTC.
        changes_ms: The times at which its clocks change.
        offsets_ms: Its offset from UTC before the first change, and after each one.
    """

    timezone: str
    changes_ms: tuple[int, ...]
    offsets_ms: tuple[int, ...]


class Span(NamedTuple):
    """A period, which excludes its end."""

    start_ms: int
    end_ms: int


@dataclass(frozen=True, slots=True)
class Zone:
    """A time zone's offsets, as in `CalendarSet`. The last one applies for ever."""

    changes_ms: tuple[int, ...] = ()
    offsets_ms: tuple[int, ...] = (0,)

    def period_at(self, period: int, at_ms: int) -> Span:
        local_end_ms = self._local_end_ms(period, at_ms)
        local_start_ms = periods.period_start_ms(period, local_end_ms - 1)
        return Span(self._to_utc(local_start_ms), self._to_utc(local_end_ms))

    def end_ms(self, period: int, at_ms: int) -> int:
        return self._to_utc(self._local_end_ms(period, at_ms))

    def nearest_boundary_ms(self, period: int, at_ms: int) -> int:
        """Return the nearest start of a period. Of two that are equally near, return the later."""
        start_ms, end_ms = self.period_at(period, at_ms)
        return start_ms if at_ms - start_ms < end_ms - at_ms else end_ms

    def _local_end_ms(self, period: int, at_ms: int) -> int:
        offset_ms = self.offsets_ms[bisect_right(self.changes_ms, at_ms)]
        local_ms = next_period_start(period, at_ms + offset_ms)
        # Clocks that go back across midnight do not begin a period twice.
        return local_ms if self._to_utc(local_ms) > at_ms else next_period_start(period, local_ms)

    def _to_utc(self, local_ms: int) -> int:
        """Return the first instant at which the clocks show a time, or skip it."""
        at_ms = local_ms - self.offsets_ms[0]
        for change_ms, offset_ms in zip(self.changes_ms, self.offsets_ms[1:], strict=True):
            if at_ms < change_ms:
                break
            at_ms = max(change_ms, local_ms - offset_ms)
        return at_ms


@dataclass(frozen=True, slots=True)
class Calendar:
    """The periods of budgets.

    Attributes:
        set_ms: The time of the last `CalendarSet`.
        carried: The day, week and month that were current then. The zone's own periods follow them.
            It is empty if budgets have always followed UTC.
        long_periods: Derived: the periods of which more is left at `set_ms` than a UTC period can last.
    """

    zone: Zone = Zone()
    set_ms: int = 0
    carried: dict[int, Span] = field(default_factory=dict)
    long_periods: dict[int, list[Span]] = field(init=False, compare=False)

    def __post_init__(self) -> None:
        found = {period: self._find_long_periods(period) for period in self.carried}
        object.__setattr__(self, "long_periods", found)

    def moved_to(self, zone: Zone, now_ms: int) -> Calendar:
        """Return the calendar in which each current period ends at the zone's boundary nearest to its end.

        If that boundary has passed, the period keeps its end. So no period ends at once, and none is skipped.
        """
        carried = {}
        for period in CALENDAR_PERIODS:
            start_ms, end_ms = self.period_at(period, now_ms)
            nearest_ms = zone.nearest_boundary_ms(period, end_ms)
            carried[period] = Span(start_ms, nearest_ms if nearest_ms > now_ms else end_ms)
        return Calendar(zone, now_ms, carried)

    def end_ms(self, period: int, length_ms: int, at_ms: int) -> int:
        """Like `periods.period_end_ms`. All time before a carried period counts as one period."""
        carried = self.carried.get(period)
        if carried is None:
            return periods.period_end_ms(period, length_ms, at_ms)
        if at_ms >= carried.end_ms:
            return self.zone.end_ms(period, at_ms)
        return carried.end_ms if at_ms >= carried.start_ms else carried.start_ms

    def period_at(self, period: int, at_ms: int) -> Span:
        """Return the calendar period that contains a time, which must not be before the carried one."""
        carried = self.carried.get(period)
        if carried is None:
            return Span(periods.period_start_ms(period, at_ms), next_period_start(period, at_ms))
        if at_ms < carried.end_ms:
            return carried
        start_ms, end_ms = self.zone.period_at(period, at_ms)
        return Span(max(start_ms, carried.end_ms), end_ms)

    def counted_from_ms(self, period: int, at_ms: int) -> int:
        """Return the start of a new budget's earlier spending: that of the bill for its period, once begun."""
        start_ms, end_ms = self.period_at(period, at_ms)
        billed = self.zone.period_at(period, self.zone.nearest_boundary_ms(period, end_ms) - 1)
        return billed.start_ms if billed.start_ms <= at_ms else start_ms

    def extra_ms(self, period: int, until_ms: int) -> int:
        """Return the most by which a period that begins before a time outlasts the longest one in UTC.

        It does not depend on the current time, so a request's cost falls only with an event.
        """
        if not (spans := self.long_periods.get(period)):
            return 0
        usual_ms = periods.max_period_ms(period, 0)
        return max((end - start - usual_ms for start, end in spans if start < until_ms), default=0)

    def is_outdated(self, now_ms: int) -> bool:
        """Return whether `extra_ms` still counts a period that has ended."""
        return any(spans[0].end_ms <= now_ms for spans in self.long_periods.values() if spans)

    def _find_long_periods(self, period: int) -> list[Span]:
        first_end_ms = self.carried[period].end_ms
        times = (each + shift for each in self.zone.changes_ms for shift in (-1, 0))
        later = (self.period_at(period, at_ms) for at_ms in times if at_ms >= first_end_ms)
        spans = dict.fromkeys((Span(self.set_ms, first_end_ms), *later))
        usual_ms = periods.max_period_ms(period, 0)
        return [each for each in spans if each.end_ms - each.start_ms > usual_ms]

    def to_snapshot(self) -> list[object]:
        carried = [list(self.carried[period]) for period in CALENDAR_PERIODS]
        return [self.zone.changes_ms, self.zone.offsets_ms, self.set_ms, carried]

    @classmethod
    def from_snapshot(cls, packed: Sequence[Any]) -> Calendar:
        """Load the output of `to_snapshot`. Raise `ValueError` or `TypeError` if malformed."""
        changes_ms, offsets_ms, set_ms, spans = packed
        if len(offsets_ms) != len(changes_ms) + 1:
            raise ValueError("a calendar needs one more offset than it has changes")
        zone = Zone(tuple(map(int, changes_ms)), tuple(map(int, offsets_ms)))
        carried = (Span(*map(int, each)) for each in spans)
        return cls(zone, int(set_ms), dict(zip(CALENDAR_PERIODS, carried, strict=True)))


UTC_CALENDAR: Final = Calendar()
