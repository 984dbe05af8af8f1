"""Collect facts: timed changes to a level, or additions to a count, with a value in each dimension."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from raftalloc.analytics.ledger import GROUPS_MAX
from raftalloc.analytics.rollups.frames import (
    AMOUNT,
    AT,
    Array,
    Columns,
    Names,
    Value,
    concatenate,
    to_numbers,
)
from raftalloc.analytics.rollups.measures import OTHERS, Measure

Level = tuple[Measure, Mapping[str, Value], int]
"""A measure, a value for at least each of its dimensions, and an amount."""
NO_LEVELS: Final[Sequence[Level]] = ()


class Facts:
    """Facts by measure, in any order. Their dimensions are codes of `names`."""

    def __init__(self, names: Names) -> None:
        self.names = names
        self.count = 0
        self._parts: defaultdict[Measure, list[Columns]] = defaultdict(list)
        self._rows: defaultdict[Measure, list[tuple[int, Mapping[str, Value], int]]]
        self._rows = defaultdict(list)

    def add(self, at_ms: int, measure: Measure, labels: Mapping[str, Value], amount: int) -> None:
        """Add one fact. `labels` may have more dimensions than the measure."""
        if amount:
            self._rows[measure].append((at_ms, labels, amount))
            self.count += 1

    def add_columns(self, measure: Measure, columns: Columns, amounts: Array) -> None:
        """Add many facts. `columns` has their times and at least the measure's dimensions."""
        if amounts.any():
            selected = {name: columns[name] for name in (AT, *measure.dimensions, *measure.wide)}
            self._parts[measure].append({**selected, AMOUNT: amounts})
            self.count += len(amounts)

    def replace(self, at_ms: int, old: Sequence[Level], new: Sequence[Level]) -> None:
        """Record that the levels `new` take the place of `old`."""
        for sign, levels, others in ((-1, old, new), (1, new, old)):
            for level in levels:
                if level not in others:
                    self.add(at_ms, level[0], level[1], sign * level[2])

    def measures(self) -> list[Measure]:
        return list({**self._parts, **self._rows})

    def columns(self, measure: Measure) -> Columns | None:
        """Return all facts of a measure, or None if it has none."""
        if rows := self._rows.pop(measure, None):
            times, labels, amounts = zip(*rows, strict=True)
            part = {
                name: self.names.encode([each[name] for each in labels])
                for name in (*measure.dimensions, *measure.wide)
            }
            self._parts[measure].append(
                {AT: np.array(times, np.int64), **part, AMOUNT: to_numbers(amounts)}
            )
        if measure not in self._parts:
            return None
        self._parts[measure] = [concatenate(self._parts[measure])]
        return self._parts[measure][0]


class Admission:
    """Bounds a dimension: the first `GROUPS_MAX` values keep their names, and the rest share one."""

    def __init__(self, admitted: Sequence[Value] = ()) -> None:
        self.admitted = dict.fromkeys(admitted)

    def admit(self, value: Value) -> Value:
        """Return the value, or `OTHERS` if there is no room for it."""
        if value not in self.admitted and value != OTHERS:
            if not self.has_room(1):
                return OTHERS
            self.admitted[value] = None
        return value

    def has_room(self, count: int) -> bool:
        return len(self.admitted) + count <= GROUPS_MAX

    def admit_codes(self, names: Names, codes: Array) -> Array:
        """Apply `admit` to a column, in row order."""
        values, inverse = names.distinct(codes)
        if self.has_room(len(values)):
            self.admitted.update(dict.fromkeys(values))
            return codes
        if self.has_room(1):
            for position in dict.fromkeys(inverse.tolist()):
                self.admit(values[position])
        admitted: Array = names.encode(map(self.admit, values))[inverse]
        return admitted
