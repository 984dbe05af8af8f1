"""Match events to watch filters and buffer them for each stream.

`SubscriptionIndex` is an inverted index, so an event costs time only for subscriptions that may
match it. Each subscription is indexed by its most selective field: subject, then agent, workflow or
event types. For columnar entries, only candidate rows are materialized.

Each stream has a bounded `StreamBuffer` and a set of `StreamFilters` that can change while it is
open.
"""

import asyncio
from collections import Counter, deque
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.encoding.blocks import LazySequence
from raftalloc.core.encoding.results import EventColumns, select_events
from raftalloc.errors import InvalidRequest, Overloaded
from raftalloc.service.fsm.indexing import OWNER_FIELD_BY_TYPE, SUBJECT_FIELD_BY_TYPE

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.encoding.blocks import RecordColumns
    from raftalloc.core.model.events import Event, EventRecord
    from raftalloc.runtime.ports import Clock, Timer
    from raftalloc.service.fsm.engine import AppliedEntry

EVENTS_MAX: Final = 1_024
"""Soft limit on events per message, for fairness between streams. Entries are never split."""
BUFFERED_EVENTS_MAX: Final = 1_000_000
"""Bounds the memory of a slow stream, since an entry may hold thousands of events."""
FILTERS_MAX: Final = 4_096
"""Maximum number of active filters per stream."""

_STRING_FIELDS: Final = ("agent_id", "workflow_id")
_AGENT_FIELDS: Final = OWNER_FIELD_BY_TYPE["agent_id"]
_WORKFLOW_FIELDS: Final = OWNER_FIELD_BY_TYPE["workflow_id"]
_INDEXED_FIELDS: Final = ("subject", *_STRING_FIELDS, "type")
_ALL: Final = ""


@dataclass(frozen=True, slots=True)
class EventFilter:
    """An event filter. Empty or zero fields match everything; `types` are event class names."""

    types: tuple[str, ...] = ()
    agent_id: str = ""
    workflow_id: str = ""
    subject: int = 0


@dataclass(frozen=True, slots=True)
class LoggedEvent:
    """An event with its log position. `sequence` is its place in the entry before filtering."""

    index: int
    sequence: int
    at_ms: int
    event: Event


def filter_events(
    index: int, at_ms: int, records: Iterable[EventRecord], event_filter: EventFilter
) -> Iterator[LoggedEvent]:
    """Yield the events of an entry that match a filter."""
    candidates: Iterable[tuple[int, Event]]
    if isinstance(records, EventColumns) and event_filter != _ANY:
        candidates = select_events(records, partial(_filter_rows, event_filter))
    else:
        candidates = enumerate(item.event for item in records)
    for sequence, event in work.counted(candidates, 2):
        if matches_filter(event, event_filter):
            yield LoggedEvent(index, sequence, at_ms, event)


def _filter_rows(event_filter: EventFilter, columns: RecordColumns) -> Column:
    """Return the rows of one event type that match a filter."""
    kind = columns.layout.record_type
    mask = np.full(columns.count, not event_filter.types or kind.__name__ in event_filter.types)
    for name in _STRING_FIELDS:
        if value := getattr(event_filter, name):
            owner = OWNER_FIELD_BY_TYPE[name][kind]
            mask &= bool(owner) and columns.map_strings(owner, value.__eq__) > 0
    if event_filter.subject:
        name = SUBJECT_FIELD_BY_TYPE[kind]
        mask &= bool(name) and columns.column(name) == event_filter.subject
    return np.flatnonzero(mask)


def matches_filter(event: Event, event_filter: EventFilter) -> bool:
    """Return whether an event matches every field set in the filter."""
    kind = type(event)
    return (
        (not event_filter.types or kind.__name__ in event_filter.types)
        and (
            not event_filter.agent_id
            or getattr(event, _AGENT_FIELDS[kind], "") == event_filter.agent_id
        )
        and (
            not event_filter.workflow_id
            or getattr(event, _WORKFLOW_FIELDS[kind], "") == event_filter.workflow_id
        )
        and (
            not event_filter.subject
            or getattr(event, SUBJECT_FIELD_BY_TYPE[kind], 0) == event_filter.subject
        )
    )


_ANY: Final = EventFilter()
type FilterMatch = tuple[int, Sequence[LoggedEvent]]
"""A filter number and the events of one entry that match the filter."""


class Subscription:
    """One filter of a stream, identified by its number within the stream."""

    def __init__(self, buffer: StreamBuffer, event_filter: EventFilter, number: int = 0) -> None:
        self.event_filter = event_filter
        self.number = number
        self._buffer = buffer

    def deliver(self, index: int, events: Sequence[LoggedEvent]) -> None:
        """Buffer the matching events of an entry."""
        self._buffer.add(index, (self.number, events))


class SubscriptionIndex:
    """Subscriptions indexed by filter field and value."""

    def __init__(self) -> None:
        # Field name -> value -> subscriptions, in insertion order.
        self._by_field: dict[str, dict[str | int, dict[Subscription, None]]] = {
            name: {} for name in (*_INDEXED_FIELDS, _ALL)
        }
        # Subscription count per event type; "" counts those that accept any type.
        self._type_counts: Counter[str] = Counter()

    def add(self, subscription: Subscription) -> None:
        """Add a subscription, effective from the next entry."""
        for name, value in _index_keys(subscription.event_filter):
            self._by_field[name].setdefault(value, {})[subscription] = None
        self._type_counts.update(subscription.event_filter.types or [""])

    def remove(self, subscription: Subscription) -> None:
        """Remove a subscription if it is present."""
        for name, value in _index_keys(subscription.event_filter):
            bucket = self._by_field[name].get(value, {})
            if subscription not in bucket:
                return
            del bucket[subscription]
            if not bucket:
                del self._by_field[name][value]
        self._type_counts.subtract(subscription.event_filter.types or [""])

    def publish(self, applied: AppliedEntry) -> None:
        """Deliver an entry's events to the matching subscriptions."""
        if not any(self._by_field.values()):
            return
        matches = self.find_matches(applied.index, applied.at_ms, applied.events)
        for subscription, events in matches.items():
            subscription.deliver(applied.index, events)

    def find_matches(
        self, index: int, at_ms: int, records: Sequence[EventRecord]
    ) -> dict[Subscription, Sequence[LoggedEvent]]:
        """Return an entry's matching events, grouped by subscription."""
        unfiltered = self._by_field[_ALL].get(0)
        unfiltered_matches: dict[Subscription, Sequence[LoggedEvent]] = {}
        if unfiltered and records:
            all_events = LazySequence(
                len(records), lambda: list(filter_events(index, at_ms, records, _ANY))
            )
            unfiltered_matches = dict.fromkeys(unfiltered, all_events)
        matches: dict[Subscription, list[LoggedEvent]] = {}
        for sequence, event in work.counted(self._candidate_events(records), 2):
            logged = None
            for subscription in self._candidate_subscriptions(event):
                work.spend(1)
                if matches_filter(event, subscription.event_filter):
                    logged = logged or LoggedEvent(index, sequence, at_ms, event)
                    matches.setdefault(subscription, []).append(logged)
        return {**unfiltered_matches, **matches}

    def _candidate_subscriptions(self, event: Event) -> Iterator[Subscription]:
        """Yield each subscription indexed under one of the event's attributes, once."""
        by_field = self._by_field
        if by_value := by_field["type"]:
            yield from by_value.get(type(event).__name__, ())
        for name in _STRING_FIELDS:
            if by_value := by_field[name]:
                owner = OWNER_FIELD_BY_TYPE[name][type(event)]
                yield from by_value.get(getattr(event, owner, ""), ())
        if (by_value := by_field["subject"]) and (name := SUBJECT_FIELD_BY_TYPE[type(event)]):
            yield from by_value.get(getattr(event, name), ())

    def _candidate_events(self, records: Sequence[EventRecord]) -> Iterable[tuple[int, Event]]:
        """Return (sequence, event) for a superset of the events matching a nonempty filter."""
        if not any(self._by_field[name] for name in _INDEXED_FIELDS):
            return ()
        if not isinstance(records, EventColumns):
            return enumerate(item.event for item in records)
        return select_events(records, self._candidate_rows)

    def _candidate_rows(self, columns: RecordColumns) -> Column:
        """Return the rows of one event type that may match a subscription."""
        kind = columns.layout.record_type
        by_field = self._by_field
        if kind.__name__ in by_field["type"]:
            return np.arange(columns.count)
        mask = np.zeros(columns.count, np.bool_)
        if not (self._type_counts[""] or self._type_counts[kind.__name__]):
            return np.flatnonzero(mask)
        for name in _STRING_FIELDS:
            if by_field[name] and (owner := OWNER_FIELD_BY_TYPE[name][kind]):
                mask |= columns.map_strings(owner, by_field[name].__contains__) > 0
        if by_field["subject"] and (subject := SUBJECT_FIELD_BY_TYPE[kind]):
            mask |= np.isin(columns.column(subject), list(by_field["subject"]))
        return np.flatnonzero(mask)


def _index_keys(event_filter: EventFilter) -> list[tuple[str, str | int]]:
    """Return the (field, value) index keys for a filter's most selective field."""
    for name in ("subject", *_STRING_FIELDS):
        if value := getattr(event_filter, name):
            return [(name, value)]
    return [("type", name) for name in dict.fromkeys(event_filter.types)] or [(_ALL, 0)]


@dataclass(slots=True)
class BufferedMatches:
    """Matches through `index`. A nonzero `filters` is the number of filters activated by then."""

    index: int
    matches: list[FilterMatch] = field(default_factory=list)
    filters: int = 0


class StreamBuffer:
    """A bounded queue of undelivered matches, read by a single stream."""

    def __init__(self, clock: Clock, entries_max: int) -> None:
        self._clock = clock
        self._entries_max = entries_max
        self._entries: deque[BufferedMatches] = deque()
        self._events_count = 0
        self._error: Exception | None = None
        self._wake = asyncio.Event()
        self._timer: Timer | None = None

    def add(self, index: int, match: FilterMatch) -> None:
        """Buffer the events of an entry that match one filter."""
        if slot := self._get_slot(index):
            slot.matches.append(match)
            self._events_count += len(match[1])

    def acknowledge_filters(self, index: int, filters: int) -> None:
        """Record that the stream's first `filters` filters are in effect after entry `index`."""
        if slot := self._get_slot(index):
            slot.filters = filters

    def end(self, error: Exception) -> None:
        """End the stream with an error. Only the first error is kept."""
        self._error = self._error or error
        self._wake.set()

    def abort(self, index: int, error: Exception) -> None:
        """End the stream before entry `index`, dropping any part of it so that the client resumes there."""
        if self._entries and self._entries[-1].index == index:
            self._entries.pop()
        self.end(error)

    def close(self) -> None:
        """Discard buffered events and cancel the timer."""
        self._entries.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def pause(self, seconds: float) -> None:
        """Wait for `seconds` while events accumulate."""
        if not seconds:
            return
        elapsed = asyncio.Event()
        self._timer = self._clock.call_later(seconds, elapsed.set)
        await elapsed.wait()

    async def receive(self, seconds: float) -> BufferedMatches | None:
        """Return buffered matches, or None after `seconds` without any.

        The error that ended the stream is raised only once the buffer is empty.
        """
        if not self._entries and self._error is None:
            self._timer = self._clock.call_later(seconds, self._wake.set)
            await self._wake.wait()
            self._timer.cancel()
        self._wake.clear()
        if not self._entries:
            if self._error is not None:
                raise self._error
            return None
        matches = BufferedMatches(0)
        count = 0
        while self._entries and count < EVENTS_MAX:
            slot = self._entries.popleft()
            matches.index, matches.filters = slot.index, slot.filters or matches.filters
            matches.matches += slot.matches
            count += sum(len(events) for _, events in slot.matches)
        self._events_count -= count
        return matches

    def _get_slot(self, index: int) -> BufferedMatches | None:
        """Return the buffer slot for the newest entry, or None if the stream has ended."""
        # After one entry is dropped, drop all later ones so that the client resumes without a gap.
        if self._error is not None:
            return None
        if not self._entries or self._entries[-1].index != index:
            if len(self._entries) >= self._entries_max or self._events_count > BUFFERED_EVENTS_MAX:
                self.end(
                    Overloaded(
                        "this watcher reads too slowly; resume after the last index received"
                    )
                )
                return None
            self._entries.append(BufferedMatches(index))
        self._wake.set()
        return self._entries[-1]


@dataclass(frozen=True, slots=True)
class FilterChange:
    """Filters to add to a stream, and the numbers of the filters to drop."""

    added: Sequence[EventFilter] = ()
    dropped: Sequence[int] = ()


class StreamFilters:
    """The filters of one stream, numbered from 0 in the order they were added."""

    def __init__(self, buffer: StreamBuffer, initial: FilterChange) -> None:
        """Put the filters in a private index, used for stored events until `attach`."""
        self.index = SubscriptionIndex()
        self.count = 0
        """Number of filters ever added, including dropped ones."""
        self._buffer = buffer
        self._subscriptions: dict[int, Subscription] = {}
        self._apply_change(initial)

    def attach(self, index: SubscriptionIndex) -> None:
        """Join the shared index to receive live events."""
        self.index = index
        for subscription in self._subscriptions.values():
            index.add(subscription)

    async def apply_changes(
        self, changes: AsyncIterator[FilterChange], head: Callable[[], int]
    ) -> None:
        """Apply changes as they arrive, ending the stream on an invalid one.

        `head` returns the last applied index.
        """
        try:
            async for change in changes:
                self._apply_change(change)
                self._buffer.acknowledge_filters(head(), self.count)
        except Exception as error:  # noqa: BLE001 - re-raised by the stream
            self._buffer.end(error)

    def detach(self) -> None:
        """Stop receiving events."""
        for subscription in self._subscriptions.values():
            self.index.remove(subscription)

    def _apply_change(self, change: FilterChange) -> None:
        for row, number in enumerate(change.dropped):
            subscription = self._subscriptions.pop(number, None)
            if subscription is None:
                problem = f"this stream has no filter number {number}"
                raise InvalidRequest(
                    f"dropped[{row}]", problem, "drop only filters that are currently active"
                )
            self.index.remove(subscription)
        if len(self._subscriptions) + len(change.added) > FILTERS_MAX:
            problem = f"exceeds the limit of {FILTERS_MAX} filters per stream"
            raise InvalidRequest("added", problem, "open another stream")
        for event_filter in change.added:
            subscription = self._subscriptions[self.count] = Subscription(
                self._buffer, event_filter, self.count
            )
            self.count += 1
            self.index.add(subscription)
