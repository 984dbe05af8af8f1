"""Collect and query the events and outcomes of one log entry.

The slow path produces objects and the fast path produces columns. Results are tuples if only the
slow path ran, and lazily materialized columns otherwise. Both encode to the same bytes.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain
from operator import itemgetter
from typing import Any, get_args

import numpy as np

from raftalloc.core.columnar.columns import Column, is_broadcast
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import LazySequence, MixedRecords, RecordColumns
from raftalloc.core.encoding.layout import UnionLayout
from raftalloc.core.model.events import Event, EventRecord
from raftalloc.core.model.records import Outcome
from raftalloc.core.model.rejections import Rejection

EVENTS = UnionLayout(get_args(Event))
SETTLED = -1
"""The cause of events that come from `settle` rather than from a command."""


class EventColumns(LazySequence[EventRecord]):
    """Events in columnar form. `causes` holds each event's command index within the entry.

    `previous` maps positions to `EventRecord.previous`, for the few events that have one.
    """

    __slots__ = ("causes", "previous", "rows")

    def __init__(
        self, rows: MixedRecords, causes: Column, previous: Mapping[int, Event] | None = None
    ) -> None:
        known = previous or {}
        super().__init__(len(causes), lambda: build_records(rows.records(), causes.tolist(), known))
        self.rows = rows
        self.causes = causes
        self.previous = known


def build_records(
    events: Sequence[Event], causes: Sequence[int], previous: Mapping[int, Event]
) -> list[EventRecord]:
    """Pair events with their causes and previous values."""
    records = list(map(EventRecord, events, causes))
    for position, value in previous.items():
        records[position] = EventRecord(events[position], causes[position], value)
    return records


def previous_values(events: Sequence[EventRecord]) -> Mapping[int, Event]:
    """Return the recorded previous values by position, in order."""
    if isinstance(events, EventColumns):
        return events.previous
    return {at: item.previous for at, item in enumerate(events) if item.previous is not None}


@dataclass(frozen=True, slots=True, eq=False)
class OutcomeColumns:
    """Outcomes of fast-path commands: one (commands,) column per `Outcome` field.

    A DONE outcome is a renewal if it has a token, and a release otherwise. `rejections` is keyed by
    position, in order. A run that has any has no job arrays.
    """

    status: Column
    subject: Column
    count: Column
    token: Column
    index: int
    rejections: Mapping[int, Rejection] = field(default_factory=dict)

    @property
    def allocation_ids(self) -> Column | list[range]:
        """The id each command granted or renewed, or 0; id ranges if there are job arrays."""
        starts = np.where(self.token != 0, self.subject, 0)
        if is_broadcast(self.count) or self.rejections:
            return starts
        ends = np.where(self.token != 0, self.subject + self.count, 0)
        return list(map(range, starts.tolist(), ends.tolist()))

    def subrange(self, first: int, end: int) -> OutcomeColumns:
        """Return the outcomes of commands [first, end)."""
        selection = slice(first, end)
        known = self.rejections
        rejected = filter(known.__contains__, range(first, end) if known else ())
        return OutcomeColumns(
            self.status[selection],
            self.subject[selection],
            self.count[selection],
            self.token[selection],
            self.index,
            {position - first: known[position] for position in rejected},
        )

    def outcomes(self) -> list[Outcome]:
        """Materialize the outcomes."""
        columns = (self.status, self.subject, self.count, self.token)
        return [
            Outcome(status, subject, count, token, self.rejections.get(position), self.index)
            for position, (status, subject, count, token) in enumerate(
                zip(*(column.tolist() for column in columns), strict=True)
            )
        ]


class Outcomes(LazySequence[Outcome]):
    """The outcomes of an entry, as one or more consecutive object lists or column batches."""

    __slots__ = ("parts",)

    def __init__(self, parts: Sequence[list[Outcome] | OutcomeColumns]) -> None:
        sizes = (
            len(part.status) if isinstance(part, OutcomeColumns) else len(part) for part in parts
        )
        starts = list(accumulate(sizes, initial=0))

        def one(row: int) -> Outcome:
            at = bisect_right(starts, row) - 1
            part = parts[at]
            offset = row - starts[at]
            return (
                part.subrange(offset, offset + 1).outcomes()[0]
                if isinstance(part, OutcomeColumns)
                else part[offset]
            )

        super().__init__(
            starts[-1],
            lambda: list(
                chain.from_iterable(
                    part.outcomes() if isinstance(part, OutcomeColumns) else part for part in parts
                )
            ),
            one,
        )
        self.parts = tuple(parts)

    @property
    def slow_path_count(self) -> int:
        """Number of commands decided by the slow path, which includes all rejections."""
        return sum(len(part if isinstance(part, list) else part.rejections) for part in self.parts)

    def subrange(self, first: int, end: int) -> Outcomes:
        """Return the outcomes of commands [first, end) without materializing them."""
        if end - first == len(self):
            return self
        found: list[list[Outcome] | OutcomeColumns] = []
        for part in self.parts:
            count = len(part.status) if isinstance(part, OutcomeColumns) else len(part)
            if first < count and end > 0:
                low = max(first, 0)
                high = min(end, count)
                found.append(
                    part.subrange(low, high) if isinstance(part, OutcomeColumns) else part[low:high]
                )
            first = first - count
            end = end - count
        return Outcomes(found)


def filter_by_type(events: Iterable[EventRecord], *types: type[Event]) -> Iterator[Event]:
    """Yield the events of the given types in order, without materializing the others."""
    if not isinstance(events, EventColumns):
        for item in events:
            if isinstance(item.event, types):
                yield item.event
        return
    rows = events.rows
    type_ids = [EVENTS.type_ids[each] for each in types]
    iterators = {
        number: iter(rows.columns[number].records())
        for number in type_ids
        if number in rows.columns
    }
    if iterators:
        yield from (next(iterators[number]) for number in rows.type_ids if number in iterators)


def select_events(
    events: EventColumns, select_rows: Callable[[RecordColumns], Column]
) -> list[tuple[int, Event]]:
    """Return (position, event) in order for the rows selected of each type, decoding no others."""
    selected: list[tuple[int, Event]] = []
    type_ids = np.frombuffer(events.rows.type_ids, np.uint8)
    for type_id, columns in events.rows.columns.items():
        rows = select_rows(columns)
        if len(rows):
            positions = np.flatnonzero(type_ids == type_id)[rows]
            selected += zip(positions.tolist(), columns.take(rows).records(), strict=True)
    return sorted(selected, key=itemgetter(0))


def count_types(events: Iterable[EventRecord]) -> dict[type[Event], int]:
    """Count events by type, omitting types that do not occur."""
    if isinstance(events, EventColumns):
        return {each.layout.record_type: each.count for each in events.rows.columns.values()}
    found: dict[type[Event], int] = {}
    for item in events:
        found[type(item.event)] = found.get(type(item.event), 0) + 1
    return found


def filter_by_field(
    events: Iterable[EventRecord], event_type: type[Event], name: str, values: Collection[object]
) -> list[Any]:
    """Return events of one type whose field `name` is in `values`, decoding no others."""
    if not isinstance(events, EventColumns):
        return [
            event for event in filter_by_type(events, event_type) if getattr(event, name) in values
        ]
    columns = events.rows.columns.get(EVENTS.type_ids[event_type])
    if columns is None:
        return []
    decoded, indices = _decode_field(columns, name)
    matches = np.array([value in values for value in decoded], np.bool_)
    return columns.take(np.flatnonzero(matches[indices])).records()


def count_by(events: Iterable[EventRecord], event_type: type[Event], name: str) -> dict[Any, int]:
    """Count the events of one type by the value of field `name`."""
    if not isinstance(events, EventColumns):
        return dict(Counter(getattr(event, name) for event in filter_by_type(events, event_type)))
    columns = events.rows.columns.get(EVENTS.type_ids[event_type])
    if columns is None:
        return {}
    counts: Counter[Any] = Counter()
    decoded, indices = _decode_field(columns, name)
    for value, count in zip(decoded, np.bincount(indices).tolist(), strict=True):
        counts[value] += count
    return dict(counts)


def _decode_field(columns: RecordColumns, name: str) -> tuple[list[Any], Column]:
    """Return a field's values (possibly with duplicates) and each record's index into them.

    A raw column holds integers, string table indices or list lengths, so only the field's type can
    decode it.
    """
    field = columns.layout.field(name)
    streams = columns.streams.get(name)
    if streams is None:
        return [field.default], np.zeros(columns.count, np.int64)
    if field.type.widths:
        lists = field.type.join([stream.tolist() for stream in streams], columns.string_table)
        return lists, np.arange(columns.count)
    numbers, indices = distinct(streams[0])
    return field.type.join([numbers], columns.string_table), indices


class ResultCollector:
    """Accumulates the events and outcomes of one entry, in order."""

    __slots__ = ("_events", "_outcomes")

    def __init__(self) -> None:
        self._events: list[list[EventRecord] | EventColumns] = []
        self._outcomes: list[list[Outcome] | OutcomeColumns] = []

    def emit(self, event: Event, cause: int, previous: Event | None = None) -> None:
        """Append one event, caused by the command at index `cause`."""
        last = self._events[-1] if self._events else None
        if not isinstance(last, list):
            last = []
            self._events.append(last)
        last.append(EventRecord(event, cause, previous))

    def add_outcome(self, outcome: Outcome) -> None:
        """Append the outcome of the next command."""
        last = self._outcomes[-1] if self._outcomes else None
        if not isinstance(last, list):
            last = []
            self._outcomes.append(last)
        last.append(outcome)

    def emit_batch(self, events: EventColumns) -> None:
        """Append a batch of events without completing a command."""
        self._events.append(events)

    def add_run(self, events: EventColumns, outcomes: OutcomeColumns) -> None:
        """Append the events and outcomes of a fast-path run."""
        self.emit_batch(events)
        if len(outcomes.status):  # Empty if the run started only part of a job array.
            self._outcomes.append(outcomes)

    def has_only(self, types: tuple[type, ...]) -> bool:
        """Return whether every event so far has one of these types."""
        for part in self._events:
            if isinstance(part, list):
                has_other = not all(isinstance(item.event, types) for item in part)
            else:
                allowed = bytes(EVENTS.type_ids[each] for each in types)
                has_other = bool(bytes(part.rows.type_ids).translate(None, allowed))
            if has_other:
                return False
        return True

    def events(self) -> Sequence[EventRecord]:
        """Return all events in order."""
        parts = self._events
        if len(parts) == 1 and isinstance(parts[0], EventColumns):
            return parts[0]
        if EventColumns not in map(type, parts):
            return tuple(chain.from_iterable(parts))
        batches = [
            part if isinstance(part, EventColumns) else _to_event_columns(part) for part in parts
        ]
        starts = accumulate(map(len, parts), initial=0)
        return EventColumns(
            MixedRecords.concat([part.rows for part in batches]),
            np.concatenate([part.causes for part in batches]),
            {
                start + position: value
                for start, part in zip(starts, parts, strict=False)
                for position, value in previous_values(part).items()
            },
        )

    def outcomes(self) -> Sequence[Outcome]:
        """Return one outcome per command."""
        parts = self._outcomes
        if not parts:
            return ()
        if len(parts) == 1 and isinstance(parts[0], list):  # Consecutive outcomes share a list.
            return tuple(parts[0])
        return Outcomes(parts)


def _to_event_columns(events: list[EventRecord]) -> EventColumns:
    rows = MixedRecords.from_records(EVENTS, [item.event for item in events])
    return EventColumns(rows, np.array([item.cause for item in events], np.int64))
