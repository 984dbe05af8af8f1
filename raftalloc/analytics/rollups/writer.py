"""Sum facts into slices, hours and days, and delete the chunks that exceed the limits."""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

import numpy as np

from raftalloc.analytics.rollups.allocations import HISTORY_NUMERIC, SINCE
from raftalloc.analytics.rollups.boundaries import Boundaries
from raftalloc.analytics.rollups.chunks import (
    BOUNDARY,
    DAY,
    DETAIL,
    ENDED,
    HISTORY_OWNERS,
    HISTORY_PERIODS,
    HISTORY_ROWS,
    HOUR,
    OPENING,
    SLICE,
    TABLES,
    UNBILLED,
    Chunk,
    ChunkStore,
    Table,
    find_chunks,
    measure_tables,
)
from raftalloc.analytics.rollups.facts import Admission, Facts
from raftalloc.analytics.rollups.frames import (
    AMOUNT,
    AT,
    MOMENT,
    Array,
    Columns,
    Frame,
    Names,
    Sums,
    aggregate,
    concatenate,
    factorize,
    multiply,
    pack,
)
from raftalloc.analytics.rollups.measures import DAY_MS, HOUR_MS, MEASURES, MINUTE_MS, Measure

SLICE_FACTS_MAX: Final = 150_000
"""A slice ends early at this size, which bounds the memory and the cost of an exact period."""
MINUTES_KEPT_DAYS: Final = 7
HOURS_KEPT_DAYS: Final = 92
_GRANULES_MS: Final = {
    DETAIL: MINUTE_MS,
    ENDED: MINUTE_MS,
    SLICE: HOUR_MS,
    HOUR: DAY_MS,
    DAY: DAY_MS,
}
"""The unit in which each tier is deleted, in the order in which tiers make room."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The ages and the size that the store keeps to. 0 means no limit.

    Attributes:
        days: The age of daily totals.
        event_days: The retention of events. Single facts and history rows last at least as long.
        size_bytes: The size of the store.
    """

    days: int = 0
    event_days: int = 0
    size_bytes: int = 0

    def age_ms(self, tier: int) -> int:
        minimum = {DAY: 0, HOUR: HOURS_KEPT_DAYS}.get(tier, MINUTES_KEPT_DAYS)
        days = max(minimum, self.event_days) if minimum and self.event_days else 0
        return min(filter(None, (days, self.days)), default=0) * DAY_MS


class Writer:
    """Writes the facts of one minute after another.

    Attributes:
        facts: The facts of the open slice.
        ended: Its history rows.
        periods: Its ended periods.
        first_ms: The time of the first entry, or None before it.
        hour_ms: The start of the open hour. Earlier hours and days have their chunks.
        kept_from_ms: By tier, the time before which chunks may have been deleted.
        is_time_in_doubt: Whether deletion by age is suspended.
    """

    def __init__(self, store: ChunkStore, limits: Limits, names: Names) -> None:
        self.store = store
        self._limits = limits
        self.facts = Facts(names)
        self.ended: list[Columns] = []
        self.periods: list[Columns] = []
        self.first_ms: int | None = None
        self.hour_ms = 0
        self.kept_from_ms = dict.fromkeys(_GRANULES_MS, 0)
        self.is_time_in_doubt = False
        self.boundaries = Boundaries()
        self._serial = 0

    @property
    def day_ms(self) -> int:
        """The start of the open day."""
        return self.hour_ms - self.hour_ms % DAY_MS

    def append(self, facts: Facts) -> None:
        for measure in facts.measures():
            columns = facts.columns(measure)
            if columns is not None and measure.name in MEASURES:
                self.facts.add_columns(measure, columns, columns[AMOUNT])
        if self.facts.count >= SLICE_FACTS_MAX:
            self.close_slice()

    def can_cut(self, tier: int, at_ms: int) -> bool:
        """Return whether a time is a boundary for which an expired tier's chunks were kept."""
        times = self.boundaries.kept.get((tier, at_ms - at_ms % _GRANULES_MS[tier]), ())
        return bool(times) if tier == HOUR else at_ms in times

    def find(self, tier: int, table: Table, from_ms: int, until_ms: int) -> list[Chunk]:
        """Return a table's chunks in one hour or day, also if they were kept for a boundary."""
        if from_ms < self.kept_from_ms[HOUR if tier == OPENING else tier]:
            return find_chunks(self.store, BOUNDARY, _kept_name(tier, table), from_ms, until_ms)
        return find_chunks(self.store, tier, table.name, from_ms, until_ms)

    def ended_frame(self) -> Frame:
        """Return the history rows of the open slice."""
        return self._join(self.ended)

    def periods_frame(self) -> Frame:
        """Return the ended periods of the open slice."""
        return self._join(self.periods)

    def _join(self, parts: list[Columns]) -> Frame:
        """Concatenate parts in place, so that the next query need not."""
        parts[:] = [concatenate(parts)] if parts else []
        return self.facts.names.frame(parts[0] if parts else {}, HISTORY_NUMERIC)

    def write_unbilled(self, from_ms: int, until_ms: int) -> None:
        if from_ms < until_ms:
            self.store.put(Chunk(DAY, UNBILLED, from_ms, until_ms), pack(None))

    def close_slice(self) -> None:
        facts = self.facts
        ended = self.ended_frame()
        periods = self.periods_frame()
        if not (facts.count or len(ended) or len(periods)):
            return
        self._serial += 1
        self.facts = Facts(facts.names)
        self.ended = []
        self.periods = []
        for measure in facts.measures():
            columns = facts.columns(measure)
            assert columns is not None
            self._write_slice(measure, columns, facts.names)
        if len(ended):
            self._write_history(ended)
        if len(periods):
            self._put(self._history_chunk(HISTORY_PERIODS, periods, SINCE), periods)
        self._enforce_size()

    def advance(self, now_ms: int) -> None:
        """Begin the minute of `now_ms`, closing the hour and the days before it."""
        self.close_slice()
        hour_ms = now_ms - now_ms % HOUR_MS
        if self.first_ms is None:
            self.first_ms = now_ms
            self.hour_ms = hour_ms
        if hour_ms == self.hour_ms:
            return
        for table in TABLES:
            hour = Chunk(HOUR, table.name, self.hour_ms, self.hour_ms + HOUR_MS - 1)
            self._merge_slices(table, hour)
        day_ms = self.day_ms
        self.hour_ms = hour_ms
        age_ms = self._limits.age_ms(DAY)
        while day_ms < self.day_ms:
            # The days of a long silence that are already too old need no chunks.
            next_ms = max(day_ms + DAY_MS, self.day_ms - age_ms if age_ms else 0)
            for table in TABLES:
                self._close_day(table, day_ms, next_ms)
            day_ms = next_ms
        for tier, granule_ms in reversed(_GRANULES_MS.items()):
            if not self.is_time_in_doubt and (age_ms := self._limits.age_ms(tier)):
                self._drop(tier, (hour_ms - age_ms) // granule_ms * granule_ms)

    def oldest_kept_ms(self, now_ms: int) -> int:
        """Return the time before which daily totals are deleted for their age, or 0."""
        age_ms = self._limits.age_ms(DAY)
        return 0 if self.is_time_in_doubt or not age_ms else now_ms - age_ms

    def _write_slice(self, measure: Measure, facts: Columns, names: Names) -> None:
        times = facts[AT]
        span = int(times.min()), int(times.max()), self._serial
        if span[0] < span[1]:
            self.store.put(Chunk(DETAIL, measure.name, *span), names.frame(facts).pack())
        summed = {AMOUNT: facts[AMOUNT]}
        if measure.is_level:
            summed[MOMENT] = multiply(facts[AMOUNT], times - span[0])
        groupings: dict[tuple[str, ...], tuple[Array, Array]] = {}
        for table in measure_tables(measure):
            if table.narrow not in groupings:
                groupings[table.narrow] = factorize(
                    map(facts.__getitem__, table.narrow), len(times)
                )
            samples, groups = groupings[table.narrow]
            wide = {table.wide: facts[table.wide]} if table.wide else {}
            rows = aggregate({"group": groups, **wide, **summed}, list(summed))
            origins = samples[rows.pop("group")]
            rows |= {name: facts[name][origins] for name in table.narrow}
            self._put(Chunk(SLICE, table.name, *span), names.frame(rows))

    def _history_chunk(self, name: str, rows: Frame, start_column: str) -> Chunk:
        columns = rows.columns
        return Chunk(
            ENDED,
            name,
            int(columns[start_column].min()),
            int(columns["ended_ms"].max()),
            self._serial,
            int(columns["index"].min()),
            int(columns["index"].max()),
        )

    def _write_history(self, ended: Frame) -> None:
        chunk = self._history_chunk(HISTORY_ROWS, ended, "granted_ms")
        self._put(chunk, ended)
        for name in HISTORY_OWNERS:
            self.store.put(chunk._replace(name=name), pack(ended.used(name)[0]))

    def _merge_slices(self, table: Table, merged: Chunk) -> None:
        start_ms = merged.first_ms
        is_level = table.measure.is_level
        sums = Sums((AMOUNT, MOMENT) if is_level else (AMOUNT,))
        for chunk in find_chunks(self.store, SLICE, table.name, start_ms, merged.last_ms + 1):
            frame = Frame.unpack(self.store.get(chunk))
            if is_level:
                delay = multiply(frame.columns[AMOUNT], chunk.first_ms - start_ms)
                frame.columns[MOMENT] = frame.columns[MOMENT] + delay
            sums.add(frame)
        self._put(merged, sums.result())

    def _close_day(self, table: Table, start_ms: int, next_ms: int) -> None:
        """Write a day's totals, and the levels with which the day at `next_ms` opens."""
        end_ms = start_ms + DAY_MS
        totals = Sums((AMOUNT,))
        closing = Sums((AMOUNT,))
        for tier in (OPENING, HOUR):
            for chunk in find_chunks(self.store, tier, table.name, start_ms, end_ms):
                frame = Frame.unpack(self.store.get(chunk))
                if table.measure.is_level:
                    moments = frame.columns.pop(MOMENT, 0)
                    closing.add(frame)
                    rest = multiply(frame.columns[AMOUNT], end_ms - chunk.first_ms)
                    frame.columns[AMOUNT] = rest - moments
                totals.add(frame)
        day = totals.result()
        if table.wide and len(day):
            totals = Sums((AMOUNT,))
            totals.add(keep_largest(day, table.wide, Admission()))
            day = totals.result()
        self._put(Chunk(DAY, table.name, start_ms, end_ms - 1), day)
        self._put(Chunk(OPENING, table.name, next_ms, next_ms), closing.result())

    def _put(self, chunk: Chunk, frame: Frame) -> None:
        if len(frame):
            self.store.put(chunk, frame.pack())

    def _enforce_size(self) -> None:
        """Delete the oldest chunks of the finest tier until the store fits. Open periods stay."""
        open_ms = {SLICE: self.hour_ms, HOUR: self.day_ms, DAY: self.day_ms}
        for tier, granule_ms in _GRANULES_MS.items():
            while 0 < self._limits.size_bytes < self.store.size():
                oldest_ms = self.store.oldest_ms(tier)
                if oldest_ms is None or oldest_ms >= open_ms.get(tier, oldest_ms + 1):
                    break
                self._drop(tier, oldest_ms - oldest_ms % granule_ms + granule_ms)

    def _drop(self, tier: int, before_ms: int) -> None:
        if tier in (SLICE, HOUR):
            self._keep_boundaries(tier, before_ms)
        self.kept_from_ms[tier] = max(self.kept_from_ms[tier], before_ms)
        self.store.drop(tier, before_ms)
        if tier == HOUR:
            self.store.drop(OPENING, before_ms)
        elif tier == DAY:
            self.store.drop(BOUNDARY, before_ms)
            self.boundaries.forget(before_ms)

    def _keep_boundaries(self, tier: int, before_ms: int) -> None:
        """Save what is needed to cut the hours or days that are about to expire."""
        from_ms = max(self.first_ms or 0, self.kept_from_ms[tier], self.kept_from_ms[DAY])
        for start_ms, times in self.boundaries.find(from_ms, before_ms, _GRANULES_MS[tier]).items():
            self.boundaries.kept[tier, start_ms] = times
            for table in TABLES:
                if tier == HOUR:
                    self._keep_hours(table, start_ms)
                    continue
                for first_ms, end_ms in pairwise((start_ms, *times, start_ms + HOUR_MS)):
                    self._merge_slices(
                        table, Chunk(BOUNDARY, _kept_name(SLICE, table), first_ms, end_ms - 1)
                    )

    def _keep_hours(self, table: Table, day_ms: int) -> None:
        for tier in (OPENING, HOUR):
            for chunk in find_chunks(self.store, tier, table.name, day_ms, day_ms + DAY_MS):
                kept = chunk._replace(tier=BOUNDARY, name=_kept_name(tier, table))
                self.store.put(kept, self.store.get(chunk))

    def save(self) -> dict[str, Any]:
        self.close_slice()
        return {
            "first_ms": self.first_ms,
            "hour_ms": self.hour_ms,
            "kept_from_ms": self.kept_from_ms,
            "boundaries": self.boundaries.save(),
            "serial": self._serial,
            "is_time_in_doubt": self.is_time_in_doubt,
        }

    def load(self, saved: Mapping[str, Any]) -> None:
        self.first_ms, self.hour_ms = saved["first_ms"], saved["hour_ms"]
        self.kept_from_ms, self._serial = saved["kept_from_ms"], saved["serial"]
        self.is_time_in_doubt = saved.get("is_time_in_doubt", False)
        self.boundaries.load(saved.get("boundaries", {}))


def _kept_name(tier: int, table: Table) -> str:
    return f"{tier}/{table.name}"


def keep_largest(totals: Frame, dimension: str, admission: Admission) -> Frame:
    """Admit the values of a dimension, those with the largest amounts first, and rename the rest."""
    values, inverse = totals.used(dimension)
    if admission.has_room(len(values)):
        order = np.arange(len(values))
    else:
        order = inverse[np.argsort(-totals.columns[AMOUNT], kind="stable")]
    for position in dict.fromkeys(order.tolist()):
        admission.admit(values[position])
    admitted = list(map(admission.admit, values))
    return Frame({**totals.columns, dimension: inverse}, {**totals.values, dimension: admitted})
