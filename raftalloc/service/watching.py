"""Who listens to what happens: listeners by what they want, so that an event costs only those who want it.

Each listener stands under one thing that its filter names: a subject, else an agent, a workflow, or types. An event is
looked up under each of its own; of an entry that is columns, objects are made only of rows that somebody may want.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING, Final, TypeAlias

import numpy as np

from raftalloc.core.encoding.blocks import Lazy
from raftalloc.core.encoding.results import Happenings
from raftalloc.service.indexing import SUBJECTS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.encoding.blocks import Columns
    from raftalloc.core.model.events import Event, Happened
    from raftalloc.service.backlog import Backlog
    from raftalloc.service.engine import Decided

_TEXTS: Final = ("agent_id", "workflow_id")
_NAMED: Final = ("subject", *_TEXTS, "type")
_ALL: Final = ""


@dataclass(frozen=True, slots=True)
class EventFilter:
    """Which events are wanted; what is empty or 0 does not filter. `types` are names of core.events."""

    types: tuple[str, ...] = ()
    agent_id: str = ""
    workflow_id: str = ""
    subject: int = 0


@dataclass(frozen=True, slots=True)
class Seen:
    """One event, where and when. sequence: its number within the entry, counted before filtering."""

    index: int
    sequence: int
    at_ms: int
    event: Event


def pick(
    index: int, at_ms: int, happened: Iterable[Happened], wanted: EventFilter
) -> Iterator[Seen]:
    """What is wanted of an entry."""
    for sequence, item in enumerate(happened):
        if is_wanted(item.event, wanted):
            yield Seen(index, sequence, at_ms, item.event)


def is_wanted(event: Event, wanted: EventFilter) -> bool:
    """Whether an event passes every filter that is set."""
    kind = type(event)
    return (
        (not wanted.types or kind.__name__ in wanted.types)
        and (not wanted.agent_id or getattr(event, "agent_id", "") == wanted.agent_id)
        and (not wanted.workflow_id or getattr(event, "workflow_id", "") == wanted.workflow_id)
        and (not wanted.subject or getattr(event, SUBJECTS[kind], 0) == wanted.subject)
    )


_ANY: Final = EventFilter()
Part: TypeAlias = "tuple[int, Sequence[Seen]]"
"""The number of a filter, and events of one entry that it lets through."""


class Listener:
    """One filter of a stream, and its number among those of the stream."""

    def __init__(self, backlog: Backlog, wanted: EventFilter, number: int = 0) -> None:
        """Hears nothing until it joins an audience."""
        self.wanted = wanted
        self.number = number
        self._backlog = backlog

    def hear(self, index: int, events: Sequence[Seen]) -> None:
        """An entry was decided, with these events that are wanted."""
        self._backlog.add(index, (self.number, events))


class Audience:
    """Every listener, by what it wants."""

    def __init__(self) -> None:
        """Nobody listens."""
        # What is named -> its value -> listeners, in the order in which they came.
        self._under: dict[str, dict[str | int, dict[Listener, None]]] = {
            name: {} for name in (*_NAMED, _ALL)
        }
        # How many of them want each type; "": every type.
        self._types: Counter[str] = Counter()

    def join(self, listener: Listener) -> None:
        """It hears of every entry from now on that has something for it."""
        for name, value in _places_of(listener.wanted):
            self._under[name].setdefault(value, {})[listener] = None
        self._types.update(listener.wanted.types or [""])

    def leave(self, listener: Listener) -> None:
        """It hears nothing more. Also if it never joined."""
        for name, value in _places_of(listener.wanted):
            some = self._under[name].get(value, {})
            if listener not in some:
                return
            del some[listener]
            if not some:
                del self._under[name][value]
        self._types.subtract(listener.wanted.types or [""])

    def tell(self, decided: Decided) -> None:
        """What became of an entry, to those who want something of it."""
        found = self.find(decided.index, decided.at_ms, decided.happened)
        for listener, events in found.items():
            listener.hear(decided.index, events)

    def find(
        self, index: int, at_ms: int, happened: Sequence[Happened]
    ) -> dict[Listener, Sequence[Seen]]:
        """Who wants something of an entry, and what."""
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
        """Those who stand under anything that the event speaks of: no listener does twice."""
        under = self._under
        if by := under["type"]:
            yield from by.get(type(event).__name__, ())
        for name in _TEXTS:
            if by := under[name]:
                yield from by.get(getattr(event, name, ""), ())
        if (by := under["subject"]) and (name := SUBJECTS[type(event)]):
            yield from by.get(getattr(event, name), ())

    def _perhaps_wanted(self, happened: Sequence[Happened]) -> Iterable[tuple[int, Event]]:
        """Events, with their numbers in the entry, among which are all that anybody wants."""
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
        """Places of those of one type that somebody may want."""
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
    """What a listener stands under: the one thing that the fewest events speak of."""
    for name in ("subject", *_TEXTS):
        if value := getattr(wanted, name):
            return [(name, value)]
    return [("type", name) for name in dict.fromkeys(wanted.types)] or [(_ALL, 0)]
