"""Answer queries from the coarsest chunks that fit between the period's ends and steps.

A whole day is one chunk. A day that is cut needs its opening levels, its whole hours, the slices of the cut hours
and the single facts of the cut slices. The work therefore depends on the number of groups, and not of grants.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

import numpy as np

from raftalloc.analytics.gaps import Skipped, describe_skipped, lost_periods
from raftalloc.analytics.rollups.chunks import (
    DAY,
    DETAIL,
    HOUR,
    OPENING,
    SLICE,
    Chunk,
    Table,
    find_chunks,
)
from raftalloc.analytics.rollups.facts import Admission
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.frames import (
    AMOUNT,
    AT,
    MOMENT,
    Array,
    Frame,
    Sums,
    Value,
    add_up,
    factorize,
    multiply,
)
from raftalloc.analytics.rollups.measures import (
    DAY_MS,
    HOUR_MS,
    IDLE,
    IDLE_TERMS,
    MEASURES,
    MINUTE_MS,
    OPEN_WAITS,
    OTHERS,
    SHAPE,
    WIDE_DIMENSIONS,
    Measure,
)
from raftalloc.analytics.rollups.query import IN_THE_FUTURE, ROWS_MAX, Query, Result, Row
from raftalloc.analytics.rollups.selection import Selection, Visibility
from raftalloc.analytics.rollups.writer import keep_largest
from raftalloc.core.access.scope import CLUSTER_WIDE, Scope
from raftalloc.errors import InvalidRequest

STEP: Final = "step_ms"
_LEVEL: Final = "level"
_RESOLUTIONS: Final = (
    (DETAIL, MINUTE_MS, "minute"),
    (SLICE, HOUR_MS, "hour"),
    (HOUR, DAY_MS, "day"),
)
"""Each tier, and the resolution that is left without it."""
_MERGED_WARNING: Final = (
    f"there were too many {{}}s to keep apart, so some are combined as {OTHERS}"
)

COARSE_DAYS_WARNING: Final = "some days begin before local midnight: finer data is no longer kept"

Totals = dict[tuple[int, tuple[Value, ...]], int]
"""Values by the start of their step and their group."""


@dataclass(frozen=True, slots=True)
class Period:
    """The period that an answer covers. See `Result`."""

    from_ms: int
    until_ms: int
    complete_from_ms: int
    step_ms: int
    ends_now: bool
    warnings: tuple[str, ...]
    lost: tuple[tuple[int, int], ...] = ()


class Reader:
    """Reads the rollups for one caller, at one time."""

    def __init__(
        self,
        fold: Fold,
        now_ms: int,
        scope: Scope = CLUSTER_WIDE,
        check_deadline: Callable[[], None] = lambda: None,
    ) -> None:
        """Read the rows that `scope` covers. `check_deadline` may raise, and is called often."""
        fold.review()
        self.fold = fold
        self.now_ms = max(now_ms, fold.now_ms)
        self.visibility = Visibility(scope)
        self.check_deadline = check_deadline
        self._writer = fold.writer
        self._first_ms = self.now_ms if fold.writer.first_ms is None else fold.writer.first_ms

    def query(self, query: Query) -> Result:
        """Run a query. Raises InvalidRequest."""
        period = self.resolve(query.from_ms, query.until_ms, query.step_ms)
        selection = Selection(query, self.visibility)
        admission = Admission()
        totals = [self.totals(name, selection, period, admission) for name in query.measures]
        keys = list({key: None for each in totals for key in each})
        if SHAPE not in query.group_by:  # A shape cannot be compared with `OTHERS`.
            keys.sort()
        _check_rows(len(keys))
        return Result(
            rows=tuple(Row(*key, tuple([each.get(key, 0) for each in totals])) for key in keys),
            from_ms=period.from_ms,
            until_ms=period.until_ms,
            complete_from_ms=period.complete_from_ms,
            first_ms=max(self._writer.first_ms or 0, self._writer.kept_from_ms[DAY]),
            final_until_ms=self._final_until_ms(),
            index=self.fold.index,
            warnings=(*period.warnings, *merge_warnings(selection)),
            lost=period.lost,
        )

    def resolve(self, from_ms: int, until_ms: int, step_ms: int = 0) -> Period:
        """Fit a period to the resolution that is kept for its ends. Raises InvalidRequest."""
        if until_ms > self.now_ms:
            remedy = f"the cluster time is {self.now_ms}; omit the end to report until now"
            raise InvalidRequest("until_ms", f"{until_ms} {IN_THE_FUTURE}", remedy)
        if from_ms > self.now_ms:
            remedy = f"the cluster time is {self.now_ms}; use an earlier start"
            raise InvalidRequest("from_ms", f"{from_ms} {IN_THE_FUTURE}", remedy)
        ends = [from_ms, until_ms or self.now_ms]
        kept = self._writer.kept_from_ms
        warnings = {}
        for tier, unit_ms, unit in _RESOLUTIONS:
            if kept[tier] <= self._first_ms:
                continue
            for side, at_ms in enumerate(ends):
                is_expired = self._first_ms < at_ms < kept[tier]
                if is_expired and at_ms % unit_ms and not self._writer.can_cut(tier, at_ms):
                    ends[side] -= at_ms % unit_ms
                    name = "end" if side else "start"
                    warnings[name] = (
                        f"the {name} was rounded down to the {unit}: finer data is no longer kept"
                    )
            if step_ms % unit_ms and ends[0] < kept[tier]:
                ends = [min(kept[tier], ends[1]), ends[1]]
                warnings["start"] = (
                    f"the series starts later: older data needs steps of whole {unit}s"
                )
        complete_from_ms = self.complete_from_ms(ends[0], DAY)
        skipped = self.skipped(ends[0], ends[1])
        notes = (*warnings.values(), *describe_skipped(skipped))
        return Period(
            ends[0], ends[1], complete_from_ms, step_ms, not until_ms, notes, lost_periods(skipped)
        )

    def skipped(self, from_ms: int, until_ms: int) -> list[Skipped]:
        """Return the uncounted periods that overlap a period."""
        return [
            each
            for each in self.fold.skipped
            if from_ms < each.until_ms and each.from_ms < until_ms
        ]

    def complete_from_ms(self, from_ms: int, tier: int) -> int:
        """Return the time, `from_ms` or later, from which neither events nor a tier's chunks are missing."""
        kept_ms = self._writer.kept_from_ms[tier]
        deleted_ms = kept_ms if kept_ms > self._first_ms else 0
        return max(from_ms, min(self.now_ms, max(self.fold.complete_from_ms, deleted_ms)))

    def totals(
        self, name: str, selection: Selection, period: Period, admission: Admission
    ) -> Totals:
        """Return the non-zero values of a measure."""
        if name == OPEN_WAITS:
            waits = selection.apply(self.fold.waits.oldest(self.now_ms))
            return {
                (period.from_ms, each): 1
                for each in zip(*map(waits.decode, selection.group_by), strict=True)
            }
        sums = Sums((AMOUNT,))
        for measure, sign in IDLE_TERMS if name == IDLE else ((MEASURES[name], 1),):
            view = selection.of_supply() if name == IDLE else selection
            for frame in self._days(measure, view, period):
                frame.columns[AMOUNT] = frame.columns[AMOUNT] * sign
                if selection.wide in frame.values:
                    sums.add(keep_largest(frame, selection.wide, admission))
                else:
                    sums.add(frame)
                _check_rows(sums.distinct_rows)
        found = sums.result()
        if not len(found):
            return {}
        _check_rows(len(found))
        if selection.wide in found.values and OTHERS in found.used(selection.wide)[0]:
            selection.merged[selection.wide] = None
        groups = list(zip(*map(found.decode, selection.group_by), strict=True)) or [()] * len(found)
        keys = zip(found.decode(STEP), groups, strict=True)
        return dict(zip(keys, found.decode(AMOUNT), strict=True))

    def _final_until_ms(self) -> int:
        """An entry that is still in flight may be older than now, but never older than the last."""
        return max(self.fold.now_ms, self.now_ms - MINUTE_MS)

    def _days(self, measure: Measure, selection: Selection, period: Period) -> Iterator[Frame]:
        """Yield the values of each day in the period, by group and step."""
        table = selection.table(measure)
        # An event that has just happened belongs to a period that ends now.
        until_ms = period.until_ms + (period.ends_now and not measure.is_level)
        open_ms = self._writer.day_ms
        from_ms = period.from_ms
        if from_ms <= self._first_ms:
            # Nothing precedes the first entry, and a cut there could need chunks that have expired.
            from_ms -= from_ms % (period.step_ms or DAY_MS)
        start_ms = max(from_ms, self._first_ms, self._writer.kept_from_ms[DAY])
        for day_ms in range(min(start_ms - start_ms % DAY_MS, open_ms), open_ms + 1, DAY_MS):
            end_ms = until_ms if day_ms == open_ms else min(until_ms, day_ms + DAY_MS)
            cuts = _cut(max(from_ms, day_ms), end_ms, period.step_ms)
            if not cuts:
                continue
            if day_ms < open_ms and cuts == [day_ms, day_ms + DAY_MS]:
                pieces = self._load(DAY, table, day_ms, end_ms)
                is_level = False
            else:
                pieces = self._pieces(table, day_ms, cuts)
                is_level = measure.is_level
            frame = _integrate(map(selection.apply, pieces), cuts, is_level=is_level)
            if len(frame):
                times = frame.columns[STEP]
                step_ms = period.step_ms
                starts = (
                    times - times % step_ms if step_ms else np.zeros_like(times) + period.from_ms
                )
                frame.columns[STEP] = starts
                yield frame

    def _pieces(self, table: Table, day_ms: int, cuts: Sequence[int]) -> Iterator[Frame]:
        """Yield frames that cover a day up to the last cut, and that no cut divides."""
        first_ms = day_ms if table.measure.is_level else cuts[0] - cuts[0] % HOUR_MS
        open_ms = self._writer.hour_ms
        yield from self._load(OPENING, table, day_ms, day_ms + 1)

        def is_whole(hour_ms: int) -> bool:
            return hour_ms < open_ms and not _is_divided(cuts, hour_ms, hour_ms + HOUR_MS - 1)

        hours = range(first_ms, min(cuts[-1], open_ms + 1), HOUR_MS)
        for are_whole, run in groupby(hours, is_whole):
            starts = list(run)
            if are_whole:
                yield from self._load(HOUR, table, starts[0], starts[-1] + HOUR_MS)
            else:
                for hour_ms in starts:
                    yield from self._pieces_of_hour(table, hour_ms, cuts)
        facts = self._writer.facts.columns(table.measure)
        if facts is not None and day_ms == self._writer.day_ms:
            yield self._writer.facts.names.frame(facts)

    def _pieces_of_hour(self, table: Table, hour_ms: int, cuts: Sequence[int]) -> Iterator[Frame]:
        end_ms = hour_ms + HOUR_MS
        for chunk in self._writer.find(SLICE, table, hour_ms, end_ms):
            if chunk.first_ms < cuts[-1] and not _is_divided(cuts, chunk.first_ms, chunk.last_ms):
                yield self._read(chunk)
        # A slice whose facts cancel out has no chunk, but part of it can still count.
        for chunk in find_chunks(self._writer.store, DETAIL, table.measure.name, hour_ms, end_ms):
            if _is_divided(cuts, chunk.first_ms, chunk.last_ms):
                yield self._read(chunk)

    def _load(self, tier: int, table: Table, from_ms: int, until_ms: int) -> Iterator[Frame]:
        return map(self._read, self._writer.find(tier, table, from_ms, until_ms))

    def _read(self, chunk: Chunk) -> Frame:
        self.check_deadline()
        frame = Frame.unpack(self._writer.store.get(chunk))
        frame.columns.setdefault(AT, np.full(len(frame), chunk.first_ms))
        return frame


def merge_warnings(selection: Selection) -> list[str]:
    return [_MERGED_WARNING.format(name) for name in WIDE_DIMENSIONS if name in selection.merged]


def _cut(from_ms: int, until_ms: int, step_ms: int) -> list[int]:
    """Return a period's ends and the step boundaries between them, or nothing if it is empty."""
    if from_ms >= until_ms:
        return []
    inner = range(from_ms - from_ms % step_ms + step_ms, until_ms, step_ms) if step_ms else ()
    _check_rows(len(inner))
    return [from_ms, *inner, until_ms]


def _is_divided(cuts: Sequence[int], first_ms: int, last_ms: int) -> bool:
    return bisect_right(cuts, first_ms) != bisect_right(cuts, last_ms)


def _integrate(pieces: Iterator[Frame], cuts: Sequence[int], *, is_level: bool) -> Frame:
    """Return the amount of each group between each two cuts. `STEP` is the first of the two."""
    bounds = np.array(cuts)
    sums = Sums((AMOUNT, _LEVEL) if is_level else (AMOUNT,))
    for piece in pieces:
        times = piece.columns[AT]
        is_wanted = (times < cuts[-1]) & (is_level | (times >= cuts[0]))
        frame = piece if is_wanted.all() else piece.take(is_wanted)
        columns = frame.columns
        times = columns.pop(AT)
        moments = columns.pop(MOMENT, 0)
        steps = columns[STEP] = np.maximum(np.searchsorted(bounds, times, "right") - 1, 0)
        if is_level:
            # A change counts for the rest of its step, and one before the period for all of it.
            changes = columns[_LEVEL] = columns[AMOUNT]
            rest = multiply(changes, bounds[steps + 1] - np.maximum(times, cuts[0]))
            columns[AMOUNT] = rest - moments * (times >= cuts[0])
        sums.add(frame)
    found = sums.result()
    if len(found) and is_level:
        found = _carry_levels(found, np.diff(bounds))
    if len(found):
        found.columns[STEP] = bounds[found.columns[STEP]]
    return found


def _carry_levels(changes: Frame, lengths: Array) -> Frame:
    """Add to each step the level that the changes in earlier steps left."""
    columns = changes.columns
    steps = len(lengths)
    samples, groups = factorize([columns[name] for name in changes.values], len(changes))
    _check_rows(len(samples) * steps)
    cells = groups * steps + columns[STEP]
    within, levels = (
        add_up(columns[name], cells, len(samples) * steps).reshape(-1, steps)
        for name in (AMOUNT, _LEVEL)
    )
    amounts = within + multiply(levels.cumsum(axis=1) - levels, lengths)
    rows, found_steps = np.nonzero(amounts)
    labels = {name: columns[name][samples[rows]] for name in changes.values}
    return Frame({**labels, STEP: found_steps, AMOUNT: amounts[rows, found_steps]}, changes.values)


def _check_rows(count: int) -> None:
    if count > ROWS_MAX:
        raise InvalidRequest(
            "step_ms",
            f"the answer would have more than {ROWS_MAX:,} groups x steps",
            "use a longer step, a shorter period, a filter or fewer dimensions",
        )
