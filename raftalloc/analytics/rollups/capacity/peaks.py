"""Record true peaks in rollups that can only add up.

`peak` counts each rise of a series above its earlier values in the hour, so an hour's sum is its
peak. An hour without events has no facts, and its peak is the constant `plateau`.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import numpy as np

from raftalloc.analytics.rollups import measures
from raftalloc.analytics.rollups.capacity.inventory import Inventory, Series, series_of
from raftalloc.analytics.rollups.facts import Facts
from raftalloc.analytics.rollups.frames import AMOUNT, AT, Columns, Names, Value, aggregate
from raftalloc.analytics.rollups.measures import (
    ACCOUNT,
    DAY_MS,
    EPOCH,
    HOUR_MS,
    KIND,
    MODEL,
    NODE,
    POOL,
)

ALLOCATED: Final = "allocated"
DEMAND: Final = "demand"
"""Allocated, reserved, and waiting for or rejected by the fleet."""


class Maxima:
    """The highest value of each key since any day. Only values above all later ones are kept."""

    def __init__(self) -> None:
        self.by_key: dict[Value, tuple[tuple[int, float], ...]] = {}

    def add(self, key: Value, at_ms: int, value: float) -> None:
        day = at_ms // DAY_MS
        earlier = self.by_key.get(key, ())
        if not earlier or earlier[-1] < (day, value):
            self.by_key[key] = (*(each for each in earlier if each[1] > value), (day, float(value)))

    def merge(self, key: Value, into: Value) -> None:
        """Move a key's values to another key."""
        values = sorted((*self.by_key.pop(key), *self.by_key.pop(into, ())))
        for day, value in values:
            self.add(into, day * DAY_MS, value)

    def forget_before(self, at_ms: int) -> None:
        """Forget the keys that have no value since the start of a time's day."""
        first = at_ms // DAY_MS
        self.by_key = {key: values for key, values in self.by_key.items() if values[-1][0] >= first}

    def since(self, from_ms: int) -> dict[Value, float]:
        first = from_ms // DAY_MS
        return {
            key: max(value for day, value in values if day >= first)
            for key, values in self.by_key.items()
            if values[-1][0] >= first
        }


class Peaks:
    """The hourly peaks of one account.

    Attributes:
        levels: The values at the last review.
    """

    def __init__(self, account: str) -> None:
        self._account = account
        self.epoch = ""
        self.levels: dict[Series, int] = {}
        self._hour: dict[Series, int] = {}
        self._maxima = Maxima()

    def begin_hour(self, at_ms: int, facts: Facts) -> None:
        """Start the hour that contains `at_ms`, before that time's events."""
        self._hour = {}
        for series, level in self.levels.items():
            self._maxima.add(series, at_ms - 1, level)
        if at_ms % HOUR_MS:
            self.observe(at_ms, self.levels, facts)

    def observe(self, at_ms: int, values: Mapping[Series, int], facts: Facts) -> None:
        for series, value in values.items():
            if (rise := value - self._hour.get(series, 0)) > 0:
                self._hour[series] = value
                self._maxima.add(series, at_ms, value)
                facts.add(at_ms, measures.PEAK, self._label(series), rise)

    def set_levels(self, at_ms: int, levels: dict[Series, int], facts: Facts) -> None:
        for series in self.levels | levels:
            if change := levels.get(series, 0) - self.levels.get(series, 0):
                facts.add(at_ms, measures.PLATEAU, self._label(series), change)
        self.levels = levels
        self.observe(at_ms, levels, facts)

    def since(self, from_ms: int) -> dict[Series, float]:
        """Return each series' peak from the start of a time's day until now."""
        peaks = self._maxima.since(from_ms)
        return peaks | {key: max(each, peaks.get(key, 0)) for key, each in self.levels.items()}

    def forget_before(self, at_ms: int) -> None:
        self._maxima.forget_before(at_ms)

    def _label(self, series: Series) -> dict[str, Value]:
        kind, pool, model = series
        return {EPOCH: self.epoch, ACCOUNT: self._account, KIND: kind, POOL: pool, MODEL: model}

    def save(self) -> tuple[Any, ...]:
        """Save amounts as text, since a backlog can exceed 64 bits."""
        tables = self.levels, self._hour
        return self._maxima.by_key, *({key: str(each[key]) for key in each} for each in tables)

    def load(self, saved: tuple[Any, ...]) -> None:
        self._maxima.by_key, *tables = saved
        self.levels, self._hour = (
            {Series(*key): int(each[key]) for key in each} for each in tables
        )


def find_peaks(
    inventory: Inventory, changes: Columns, closing: Mapping[Series, int]
) -> Iterator[tuple[Series, int]]:
    """Yield the peak of each series during changes by row and column that ended at `closing`."""
    kinds = inventory.kinds.decoded
    segments = inventory.segments.decoded
    cells = inventory.segment_of[changes[NODE]] * len(kinds) + changes[KIND]
    changes = aggregate({KIND: cells, AT: changes[AT], AMOUNT: changes[AMOUNT]}, (AMOUNT,))
    cells, inverse = np.unique(changes[KIND], return_inverse=True)
    chains = [
        series_of(segments[cell // len(kinds)], kinds[cell % len(kinds)]) for cell in cells.tolist()
    ]
    for depth in range(max(map(len, chains), default=0)):
        names = Names()
        codes = names.encode(chain[: depth + 1][-1] for chain in chains)[inverse]
        steps = aggregate(changes | {KIND: codes}, (AMOUNT,))
        codes, firsts = np.unique(steps[KIND], return_index=True)
        for code, first, amounts in zip(
            codes.tolist(), firsts, np.split(steps[AMOUNT], firsts[1:]), strict=False
        ):
            running = amounts.cumsum()
            series = names.decoded[code]
            # The opening value belongs to the previous hour if it changed on the hour.
            highest = running.max(initial=0) if steps[AT][first] % HOUR_MS else running.max()
            yield series, closing.get(series, 0) + int(highest - running[-1])
