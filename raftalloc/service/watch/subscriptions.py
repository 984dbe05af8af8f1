"""Match events to watch filters and buffer them for each stream.

`SubscriptionIndex` is an inverted index, so an event costs time only for subscriptions that may
match it. Each subscription is indexed by its most selective field: subject, then agent, workflow or
event types. For columnar entries, only candidate rows are materialized.

Each stream has a bounded `StreamBuffer` and a set of `StreamFilters` that can change while it is
open.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from dataclasses import dataclass, field
from operator import itemgetter
from typing import TYPE_CHECKING, Final, TypeAlias

import numpy as np

from raftalloc.core.encoding.blocks import Lazy
from raftalloc.core.encoding.results import Happenings
from raftalloc.errors import InvalidRequest, Overloaded
from raftalloc.service.fsm.indexing import SUBJECTS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.encoding.blocks import Columns
    from raftalloc.core.model.events import Event, Happened
    from raftalloc.ports import Clock, Timer
    from raftalloc.service.fsm.engine import Decided

EVENTS_MAX: Final = 1_024
"""Soft limit on events per message, for fairness between streams. Entries are never split."""
FILTERS_MAX: Final = 4_096
"""Maximum number of active filters per stream."""

_TEXTS: Final = ("agent_id", "workflow_id")
_NAMED: Final = ("subject", *_TEXTS, "type")
_ALL: Final = ""


@dataclass(frozen=True, slots=True)
class EventFilter:
    """An event filter. Empty or zero fields match everything; `types` are event class names."""

    types: tuple[str, ...] = ()
    agent_id: str = ""
    workflow_id: str = ""
    subject: int = 0


@dataclass(frozen=True, slots=True)
class Seen:
    """An event with its log position. `sequence` is its place in the entry before filtering."""

    index: int
    sequence: int
    at_ms: int
    event: Event


def pick(
    index: int, at_ms: int, happened: Iterable[Happened], wanted: EventFilter
) -> Iterator[Seen]:
    """Yield the events of an entry that match a filter."""
    for sequence, item in enumerate(happened):
        if is_wanted(item.event, wanted):
            yield Seen(index, sequence, at_ms, item.event)


def is_wanted(event: Event, wanted: EventFilter) -> bool:
    """Return whether an event matches every field set in the filter."""
    kind = type(event)
    return (
        (not wanted.types or kind.__name__ in wanted.types)
        and (not wanted.agent_id or getattr(event, "agent_id", "") == wanted.agent_id)
        and (not wanted.workflow_id or getattr(event, "workflow_id", "") == wanted.workflow_id)
        and (not wanted.subject or getattr(event, SUBJECTS[kind], 0) == wanted.subject)
    )


_ANY: Final = EventFilter()
Part: TypeAlias = "tuple[int, Sequence[Seen]]"
"""A filter number and the events of one entry that match the filter."""


class Listener:
    """One filter of a stream, identified by its number within the stream."""

    def __init__(self, backlog: Backlog, wanted: EventFilter, number: int = 0) -> None:
        self.wanted = wanted
        self.number = number
        self._backlog = backlog

    def hear(self, index: int, events: Sequence[Seen]) -> None:
        """Buffer the matching events of an entry."""
        self._backlog.add(index, (self.number, events))


class Audience:
    """Subscriptions indexed by filter field and value."""

    def __init__(self) -> None:
        # Field name -> value -> subscriptions, in insertion order.
        self._under: dict[str, dict[str | int, dict[Listener, None]]] = {
            name: {} for name in (*_NAMED, _ALL)
        }
        # Subscription count per event type; "" counts those that accept any type.
        self._types: Counter[str] = Counter()

    def join(self, listener: Listener) -> None:
        """Add a subscription, effective from the next entry."""
        for name, value in _places_of(listener.wanted):
            self._under[name].setdefault(value, {})[listener] = None
        self._types.update(listener.wanted.types or [""])

    def leave(self, listener: Listener) -> None:
        """Remove a subscription if it is present."""
        for name, value in _places_of(listener.wanted):
            some = self._under[name].get(value, {})
            if listener not in some:
                return
            del some[listener]
            if not some:
                del self._under[name][value]
        self._types.subtract(listener.wanted.types or [""])

    def tell(self, decided: Decided) -> None:
        """Deliver an entry's events to the matching subscriptions."""
        found = self.find(decided.index, decided.at_ms, decided.happened)
        for listener, events in found.items():
            listener.hear(decided.index, events)

    def find(
        self, index: int, at_ms: int, happened: Sequence[Happened]
    ) -> dict[Listener, Sequence[Seen]]:
        """Return an entry's matching events, grouped by subscription."""
        everything = self._under[_ALL].get(0)
        whole: dict[Listener, Sequence[Seen]] = {}
        if everything and happened:
            all_of_it = Lazy(len(happened), lambda: list(pick(index, at_ms, happened, _ANY)))
            whole = dict.fromkeys(everything, all_of_it)
        heard: dict[Listener, list[Seen]] = {}
        for sequence, event in self._perhaps_wanted(happened):
            seen = None
            for listener in self._who(event):
                if is_wanted(event, listener.wanted):
                    seen = seen or Seen(index, sequence, at_ms, event)
                    heard.setdefault(listener, []).append(seen)
        return {**whole, **heard}

    def _who(self, event: Event) -> Iterator[Listener]:
        """Yield each subscription indexed under one of the event's attributes, once."""
        under = self._under
        if by := under["type"]:
            yield from by.get(type(event).__name__, ())
        for name in _TEXTS:
            if by := under[name]:
                yield from by.get(getattr(event, name, ""), ())
        if (by := under["subject"]) and (name := SUBJECTS[type(event)]):
            yield from by.get(getattr(event, name), ())

    def _perhaps_wanted(self, happened: Sequence[Happened]) -> Iterable[tuple[int, Event]]:
        """Return (sequence, event) for a superset of the events matching a nonempty filter."""
        if not any(self._under[name] for name in _NAMED):
            return ()
        if not isinstance(happened, Happenings):
            return enumerate(item.event for item in happened)
        found: list[tuple[int, Event]] = []
        numbers = np.frombuffer(happened.rows.numbers, np.uint8)
        for number, columns in happened.rows.columns.items():
            places = self._rows(columns)
            if len(places):
                sequences = np.flatnonzero(numbers == number)[places]
                found += zip(sequences.tolist(), columns.take(places).records(), strict=True)
        return sorted(found, key=itemgetter(0))

    def _rows(self, columns: Columns) -> Column:
        """Return the rows of one event type that may match a subscription."""
        kind, under = columns.layout.record_type, self._under
        if kind.__name__ in under["type"]:
            return np.arange(columns.count)
        wanted = np.zeros(columns.count, np.bool_)
        if not (self._types[""] or self._types[kind.__name__]):
            return np.flatnonzero(wanted)
        for name in _TEXTS:
            if under[name] and hasattr(kind, name):
                wanted |= columns.translate(name, under[name].__contains__) > 0
        if under["subject"] and (subject := SUBJECTS[kind]):
            wanted |= np.isin(columns.column(subject), list(under["subject"]))
        return np.flatnonzero(wanted)


def _places_of(wanted: EventFilter) -> list[tuple[str, str | int]]:
    """Return the (field, value) index keys for a filter's most selective field."""
    for name in ("subject", *_TEXTS):
        if value := getattr(wanted, name):
            return [(name, value)]
    return [("type", name) for name in dict.fromkeys(wanted.types)] or [(_ALL, 0)]


@dataclass(slots=True)
class Heard:
    """Matches through `index`. A nonzero `filters` is the number of filters activated by then."""

    index: int
    parts: list[Part] = field(default_factory=list)
    filters: int = 0


class Backlog:
    """A bounded queue of undelivered matches, read by a single stream."""

    def __init__(self, clock: Clock, entries_max: int) -> None:
        self._clock = clock
        self._entries_max = entries_max
        self._heard: deque[Heard] = deque()
        self._error: Exception | None = None
        self._wake = asyncio.Event()
        self._timer: Timer | None = None

    def add(self, index: int, part: Part) -> None:
        """Buffer the events of an entry that match one filter."""
        if heard := self._at(index):
            heard.parts.append(part)

    def begin(self, index: int, filters: int) -> None:
        """Record that the stream's first `filters` filters are in effect after entry `index`."""
        if heard := self._at(index):
            heard.filters = filters

    def end(self, error: Exception) -> None:
        """End the stream with an error. Only the first error is kept."""
        self._error = self._error or error
        self._wake.set()

    def abort(self, index: int, error: Exception) -> None:
        """End the stream before entry `index`, dropping any part of it so that the client resumes there."""
        if self._heard and self._heard[-1].index == index:
            self._heard.pop()
        self.end(error)

    def close(self) -> None:
        """Discard buffered events and cancel the timer."""
        self._heard.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def rest(self, seconds: float) -> None:
        """Wait for `seconds` while events accumulate."""
        if not seconds:
            return
        rested = asyncio.Event()
        self._timer = self._clock.call_later(seconds, rested.set)
        await rested.wait()

    async def listen(self, seconds: float) -> Heard | None:
        """Return buffered matches, or None after `seconds` without any.

        The error that ended the stream is raised only once the buffer is empty.
        """
        if not self._heard and self._error is None:
            self._timer = self._clock.call_later(seconds, self._wake.set)
            await self._wake.wait()
            self._timer.cancel()
        self._wake.clear()
        if not self._heard:
            if self._error is not None:
                raise self._error
            return None
        found, count = Heard(0), 0
        while self._heard and count < EVENTS_MAX:
            heard = self._heard.popleft()
            found.index, found.filters = heard.index, heard.filters or found.filters
            found.parts += heard.parts
            count += sum(len(events) for _, events in heard.parts)
        return found

    def _at(self, index: int) -> Heard | None:
        """Return the buffer slot for the newest entry, or None if the stream has ended."""
        # After one entry is dropped, drop all later ones so that the client resumes without a gap.
        if self._error is not None:
            return None
        if not self._heard or self._heard[-1].index != index:
            if len(self._heard) >= self._entries_max:
                self.end(
                    Overloaded(
                        "this watcher reads too slowly; resume after the last index received"
                    )
                )
                return None
            self._heard.append(Heard(index))
        self._wake.set()
        return self._heard[-1]


@dataclass(frozen=True, slots=True)
class Change:
    """Filters to add to a stream, and the numbers of the filters to drop."""

    added: Sequence[EventFilter] = ()
    dropped: Sequence[int] = ()


class Filters:
    """The filters of one stream, numbered from 0 in the order they were added."""

    def __init__(self, backlog: Backlog, first: Change) -> None:
        """Put the filters in a private index, used for stored events until `attach`."""
        self.audience = Audience()
        self.count = 0
        """Number of filters ever added, including dropped ones."""
        self._backlog = backlog
        self._listeners: dict[int, Listener] = {}
        self._change(first)

    def join(self, audience: Audience) -> None:
        """Join the shared index to receive live events."""
        self.audience = audience
        for listener in self._listeners.values():
            audience.join(listener)

    async def follow(self, changes: AsyncIterator[Change], head: Callable[[], int]) -> None:
        """Apply changes as they arrive, ending the stream on an invalid one.

        `head` returns the last applied index.
        """
        try:
            async for change in changes:
                self._change(change)
                self._backlog.begin(head(), self.count)
        except Exception as error:  # noqa: BLE001 - re-raised by the stream
            self._backlog.end(error)

    def leave(self) -> None:
        """Stop receiving events."""
        for listener in self._listeners.values():
            self.audience.leave(listener)

    def _change(self, change: Change) -> None:
        for row, number in enumerate(change.dropped):
            listener = self._listeners.pop(number, None)
            if listener is None:
                problem = f"this stream has no filter number {number}"
                raise InvalidRequest(
                    f"dropped[{row}]", problem, "drop only filters that are currently active"
                )
            self.audience.leave(listener)
        if len(self._listeners) + len(change.added) > FILTERS_MAX:
            problem = f"exceeds the limit of {FILTERS_MAX} filters per stream"
            raise InvalidRequest("added", problem, "open another stream")
        for wanted in change.added:
            listener = self._listeners[self.count] = Listener(self._backlog, wanted, self.count)
            self.count += 1
            self.audience.join(listener)
