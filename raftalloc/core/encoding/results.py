"""Collect and query the events and outcomes of one log entry.

The slow path produces objects and the fast path produces columns. Results are tuples if only the
slow path ran, and lazily materialized columns otherwise. Both encode to the same bytes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain
from typing import Any, get_args

import numpy as np

from raftalloc.core.columnar.columns import Column, says_one
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import Columns, Lazy, Rows
from raftalloc.core.encoding.layout import Family
from raftalloc.core.model.events import Event, Happened
from raftalloc.core.model.records import Outcome

EVENTS = Family(get_args(Event))
SETTLED = -1
"""The cause of events that come from `settle` rather than from a command."""


class Happenings(Lazy[Happened]):
    """Events in columnar form. `causes` holds each event's command index within the entry."""

    __slots__ = ("causes", "rows")

    def __init__(self, rows: Rows, causes: Column) -> None:
        super().__init__(len(causes), lambda: list(map(Happened, rows.records(), causes.tolist())))
        self.rows = rows
        self.causes = causes


@dataclass(frozen=True, slots=True, eq=False)
class Answers:
    """Outcomes of successful fast-path commands: one (commands,) column per `Outcome` field.

    A DONE outcome is a renewal if it has a token, and a release otherwise.
    """

    status: Column
    subject: Column
    count: Column
    token: Column
    index: int

    @property
    def spoken_of(self) -> Column | list[range]:
        """The id each command granted or renewed, or 0; id ranges if there are job arrays."""
        firsts = np.where(self.token != 0, self.subject, 0)
        if says_one(self.count):
            return firsts
        ends = np.where(self.token != 0, self.subject + self.count, 0)
        return list(map(range, firsts.tolist(), ends.tolist()))

    def part(self, first: int, end: int) -> Answers:
        """Return the outcomes of commands [first, end)."""
        its = slice(first, end)
        return Answers(
            self.status[its], self.subject[its], self.count[its], self.token[its], self.index
        )

    def outcomes(self) -> list[Outcome]:
        """Materialize the outcomes."""
        columns = (self.status, self.subject, self.count, self.token)
        return [
            Outcome(status, subject, count, token, index=self.index)
            for status, subject, count, token in zip(
                *(column.tolist() for column in columns), strict=True
            )
        ]


class Outcomes(Lazy[Outcome]):
    """The outcomes of an entry, as one or more consecutive object lists or column batches."""

    __slots__ = ("parts",)

    def __init__(self, parts: Sequence[list[Outcome] | Answers]) -> None:
        sizes = (len(part.status) if isinstance(part, Answers) else len(part) for part in parts)
        firsts = list(accumulate(sizes, initial=0))

        def one(row: int) -> Outcome:
            at = bisect_right(firsts, row) - 1
            part, place = parts[at], row - firsts[at]
            return (
                part.part(place, place + 1).outcomes()[0]
                if isinstance(part, Answers)
                else part[place]
            )

        super().__init__(
            firsts[-1],
            lambda: list(
                chain.from_iterable(
                    part.outcomes() if isinstance(part, Answers) else part for part in parts
                )
            ),
            one,
        )
        self.parts = tuple(parts)

    @property
    def alone(self) -> int:
        """Number of commands decided on the slow path."""
        return sum(len(part) for part in self.parts if isinstance(part, list))

    def part(self, first: int, end: int) -> Outcomes:
        """Return the outcomes of commands [first, end) without materializing them."""
        if end - first == len(self):
            return self
        found: list[list[Outcome] | Answers] = []
        for part in self.parts:
            count = len(part.status) if isinstance(part, Answers) else len(part)
            if first < count and end > 0:
                low, high = max(first, 0), min(end, count)
                found.append(part.part(low, high) if isinstance(part, Answers) else part[low:high])
            first, end = first - count, end - count
        return Outcomes(found)


def of_types(happened: Iterable[Happened], *types: type[Event]) -> Iterator[Event]:
    """Yield the events of the given types in order, without materializing the others."""
    if not isinstance(happened, Happenings):
        yield from (item.event for item in happened if isinstance(item.event, types))
        return
    rows, wanted = happened.rows, [EVENTS.numbers[each] for each in types]
    some = {
        number: iter(rows.columns[number].records()) for number in wanted if number in rows.columns
    }
    if some:
        yield from (next(some[number]) for number in rows.numbers if number in some)


def count_types(happened: Iterable[Happened]) -> dict[type[Event], int]:
    """Count events by type, omitting types that do not occur."""
    if isinstance(happened, Happenings):
        return {each.layout.record_type: each.count for each in happened.rows.columns.values()}
    found: dict[type[Event], int] = {}
    for item in happened:
        found[type(item.event)] = found.get(type(item.event), 0) + 1
    return found


def only(
    happened: Iterable[Happened], of: type[Event], name: str, values: Collection[object]
) -> list[Any]:
    """Return events of one type whose field `name` is in `values`, decoding no others."""
    if not isinstance(happened, Happenings):
        return [event for event in of_types(happened, of) if getattr(event, name) in values]
    columns = happened.rows.columns.get(EVENTS.numbers[of])
    if columns is None:
        return []
    decoded, indices = _decode_field(columns, name)
    matches = np.array([value in values for value in decoded], np.bool_)
    return columns.take(np.flatnonzero(matches[indices])).records()


def count_by(happened: Iterable[Happened], of: type[Event], name: str) -> dict[Any, int]:
    """Count the events of one type by the value of field `name`."""
    if not isinstance(happened, Happenings):
        return dict(Counter(getattr(event, name) for event in of_types(happened, of)))
    columns = happened.rows.columns.get(EVENTS.numbers[of])
    if columns is None:
        return {}
    counts: Counter[Any] = Counter()
    decoded, indices = _decode_field(columns, name)
    for value, count in zip(decoded, np.bincount(indices).tolist(), strict=True):
        counts[value] += count
    return dict(counts)


def _decode_field(columns: Columns, name: str) -> tuple[list[Any], Column]:
    """Return a field's values (possibly with duplicates) and each record's index into them.

    A raw column holds integers, string table indices or list lengths, so only the field's type can
    decode it.
    """
    field, streams = columns.layout.field(name), columns.streams.get(name)
    if streams is None:
        return [field.default], np.zeros(columns.count, np.int64)
    if field.type.widths:
        lists = field.type.join([stream.tolist() for stream in streams], columns.texts)
        return lists, np.arange(columns.count)
    numbers, indices = distinct(streams[0])
    return field.type.join([numbers], columns.texts), indices


class Log:
    """Accumulates the events and outcomes of one entry, in order."""

    __slots__ = ("_happened", "_outcomes")

    def __init__(self) -> None:
        self._happened: list[list[Happened] | Happenings] = []
        self._outcomes: list[list[Outcome] | Answers] = []

    def emit(self, event: Event, cause: int) -> None:
        """Append one event, caused by the command at index `cause`."""
        if not self._happened or isinstance(self._happened[-1], Happenings):
            self._happened.append([])
        last = self._happened[-1]
        assert isinstance(last, list), "the last part must be a list"
        last.append(Happened(event, cause))

    def answer(self, outcome: Outcome) -> None:
        """Append the outcome of the next command."""
        if not self._outcomes or isinstance(self._outcomes[-1], Answers):
            self._outcomes.append([])
        last = self._outcomes[-1]
        assert isinstance(last, list), "the last part must be a list"
        last.append(outcome)

    def tell(self, happened: Happenings) -> None:
        """Append a batch of events without completing a command."""
        self._happened.append(happened)

    def carry_on(self, happened: Happenings, answers: Answers) -> None:
        """Append the events and outcomes of a fast-path run."""
        self.tell(happened)
        if len(answers.status):  # Empty if the run started only part of a job array.
            self._outcomes.append(answers)

    def happened(self) -> Sequence[Happened]:
        """Return all events in order."""
        parts = self._happened
        if len(parts) == 1 and isinstance(parts[0], Happenings):
            return parts[0]
        if not any(isinstance(part, Happenings) for part in parts):
            return tuple(chain.from_iterable(parts))
        whole = [part if isinstance(part, Happenings) else _columns(part) for part in parts]
        return Happenings(
            Rows.join([part.rows for part in whole]),
            np.concatenate([part.causes for part in whole]),
        )

    def outcomes(self) -> Sequence[Outcome]:
        """Return one outcome per command."""
        if not any(isinstance(part, Answers) for part in self._outcomes):
            return tuple(
                chain.from_iterable(part for part in self._outcomes if isinstance(part, list))
            )
        return Outcomes(self._outcomes)


def _columns(happened: list[Happened]) -> Happenings:
    rows = Rows.of(EVENTS, [item.event for item in happened])
    return Happenings(rows, np.array([item.cause for item in happened], np.int64))
