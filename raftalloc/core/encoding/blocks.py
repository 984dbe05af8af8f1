"""Many records as columns that nobody has made objects of: batches between the wire, the log and the kernel.

    Columns    records of one type: streams of numbers (`fields`) by field, and the texts that they speak of
    Rows       records of several types in their order: what `layout.Family` packs and unpacks as objects
    Asks       what an entry asks: commands and their origins; a sequence of Asked for whoever looks at one
    joined     several of them, or plain sequences of Asked, as one

Equal records give equal bytes, whichever way they come: `Columns.pack` writes what `Layout.pack` writes of the objects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import MISSING, dataclass
from itertools import chain, groupby
from typing import Any, Generic, TypeVar, get_args, overload

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import (
    Column,
    are_within,
    column_of,
    one_after_another,
    pack_numbers,
    repeated,
    says_one,
    unpack_column,
)
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.fields import Strings, picked
from raftalloc.core.encoding.layout import ITEMS_MAX, Family, Field, Layout
from raftalloc.core.model.commands import Asked, Command, Origin

Item = TypeVar("Item", covariant=True)
COMMANDS = Family(get_args(Command))
ORIGINS = Layout(Origin)
Streams = tuple[Column, ...]
_ALL = slice(None)
_SINGLE_COSTS = 4
"""An object that is made by itself costs as much as so many that are made together."""


@dataclass(frozen=True, slots=True, eq=False)
class Columns:
    """`count` records of one type. streams: by field, as `fields` says; a field that is absent has its default.

    Numbers of texts are places in `texts`, which may have a text twice. Arrays are not to be written to, and those that
    say the same of all records have one number in memory (`columns.repeated`): copy what compiled code is to read.
    """

    layout: Layout
    count: int
    texts: Sequence[str]
    streams: Mapping[str, Streams]

    def column(self, name: str) -> Column:
        """(count,): the first stream of a field: its numbers, or those of its texts, or the lengths of its lists.

        Of a text that is absent: -1.
        """
        found = self.streams.get(name)
        if found is not None:
            return found[0]
        default = self.layout.field(name).default
        return repeated(int(default) if isinstance(default, int) else -1, self.count)

    def translate(self, name: str, of: Callable[[str], int], among: slice = _ALL) -> Column:
        """A new array: what `of` says of each text of a field, of some records; it is asked once for each text."""
        found = self.streams.get(name)
        if found is None:
            count = len(range(self.count)[among])
            return np.full(count, of(self.layout.field(name).default), np.int64)
        return translated(found[0][among], self.texts, of)

    def is_usual(self, name: str) -> NDArray[np.bool_]:
        """(count,): which of them have the default there."""
        found, field = self.streams.get(name), self.layout.field(name)
        if found is None or field.default is MISSING:
            return np.full(self.count, found is None, np.bool_)
        return _are_default(field, found[0], self.texts)

    def says_nothing(self, name: str) -> bool:
        """Whether no record has anything but the default there."""
        found, field = self.streams.get(name), self.layout.field(name)
        if found is None or field.default is MISSING:
            return found is None
        if says_one(found[0]):
            return _is_default(field, found[0].item(0), self.texts)
        return bool(_are_default(field, found[0], self.texts).all())

    def take(self, places: Column) -> Columns:
        """The records at these places, in this order; one may be taken several times."""
        streams: dict[str, Streams] = {}
        for name, found in self.streams.items():
            widths = self.layout.field(name).type.widths
            lengths = _taken(found[0], places)
            streams[name] = (lengths,)
            if widths:
                items = _items_of(found[0], places, lengths)
                streams[name] += tuple(
                    _taken(stream, items)
                    if width == 1
                    else stream.reshape(-1, width)[items].reshape(-1)
                    for stream, width in zip(found[1:], widths, strict=True)
                )
        return Columns(self.layout, len(places), self.texts, streams)

    def records(self) -> list[Any]:
        """All of them as objects."""
        values = []
        for field in self.layout.fields:
            streams = self.streams.get(field.name)
            if streams is None:
                values.append([field.default] * self.count)
            else:
                values.append(field.type.join([each.tolist() for each in streams], self.texts))
        return self.layout.build(values, self.count)

    def record(self, place: int) -> Any:
        """One of them as an object."""
        values = {}
        for name, (first, *items) in self.streams.items():
            its_type, streams = self.layout.field(name).type, [[first.item(place)]]
            if items:
                begins = int(first[:place].sum())
                ends = begins + streams[0][0]
                for stream, width in zip(items, its_type.widths, strict=True):
                    streams.append(stream[begins * width : ends * width].tolist())
            values[name] = its_type.join(streams, self.texts)[0]
        return self.layout.record_type(**values)

    def pack(self, strings: Strings) -> list[Any]:
        """What `Layout.pack` gives for the records."""
        fields = self.layout.fields
        used = len(fields)
        while used and self.says_nothing(fields[used - 1].name):
            used -= 1
        return [self._pack_field(field, strings) for field in fields[:used]]

    def _pack_field(self, field: Field, strings: Strings) -> Any:
        found = self.streams.get(field.name)
        if found is None:
            packed = [pack_numbers(each) for each in _repeated(field, strings, self.count)]
        elif not field.type.widths:
            is_text = field.type.texts[0]
            return pack_numbers(strings.renumbered(found[0], self.texts) if is_text else found[0])
        else:
            packed = [
                pack_numbers(strings.renumbered(stream, self.texts) if is_text else stream)
                for stream, is_text in zip(found, field.type.texts, strict=True)
            ]
        return packed if field.type.widths else packed[0]


def _are_default(field: Field, numbers: Column, texts: Sequence[str]) -> NDArray[np.bool_]:
    """(numbers,): of the first stream of a field that has a default, which say just that."""
    if field.type.widths:
        empty: NDArray[np.bool_] = numbers == 0
        return empty if field.default == () else np.zeros(len(numbers), np.bool_)
    if not field.type.texts[0]:
        usual: NDArray[np.bool_] = numbers == int(field.default)
        return usual

    used, places = distinct(numbers)
    return np.array([_is_default(field, each, texts) for each in used], np.bool_)[places]


def _is_default(field: Field, number: int, texts: Sequence[str]) -> bool:
    """The same of one."""
    if field.type.widths:
        return not number and field.default == ()
    return bool(field.type.join([[number]], texts)[0] == field.default)


def _taken(numbers: Column, places: Column) -> Column:
    return repeated(numbers.item(0), len(places)) if says_one(numbers) else numbers[places]


def _items_of(lengths: Column, places: Column, taken: Column) -> Column:
    """Where the items of lists at these places stand. taken: the lengths of these."""
    if says_one(lengths):
        length = lengths.item(0)
        return (places[:, None] * length + np.arange(length)).reshape(-1)
    before = np.repeat((lengths.cumsum() - lengths)[places], taken)
    items = before + np.arange(len(before))
    return items - np.repeat(taken.cumsum() - taken, taken)


def unpacked(layout: Layout, packed: Sequence[Any], texts: Sequence[str], count: int) -> Columns:
    """The inverse of `Columns.pack`. Raises as `Layout.unpack` does, so that `records` cannot fail later."""
    layout.check(len(packed), count)
    streams: dict[str, Streams] = {}
    for field, column in zip(layout.fields, packed, strict=False):
        streams[field.name] = found = _streams_of(field, column, count)
        for stream, is_text in zip(found, field.type.texts, strict=True):
            if is_text and not are_within(stream, 0, len(texts) - 1):
                raise ValueError(f"{field.name} speaks of a text that is not there")
        if field.type.is_parsed:
            field.type.join([distinct(found[0])[0]], texts)
    return Columns(layout, count, texts, streams)


def _streams_of(field: Field, packed: Any, count: int) -> Streams:
    widths = field.type.widths
    if not widths:
        return (unpack_column(packed, count),)
    lengths = unpack_column(packed[0], count)
    few = are_within(lengths, 0, ITEMS_MAX)
    items = int(lengths.sum()) if few else ITEMS_MAX + 1
    if len(packed) != 1 + len(widths) or items > ITEMS_MAX:
        raise ValueError(f"a column of lists of {items} items")
    rest = zip(packed[1:], widths, strict=True)
    return (lengths, *(unpack_column(stream, items * width) for stream, width in rest))


@dataclass(frozen=True, slots=True, eq=False)
class Rows:
    """Records of a family: numbers is the type of each, in order; columns has them by type."""

    family: Family
    numbers: bytes
    columns: Mapping[int, Columns]

    @classmethod
    def unpack(cls, family: Family, packed: Sequence[Any], texts: Sequence[str]) -> Rows:
        """What `Family.unpack` reads, read as columns. Raises as it does."""
        numbers, tables = packed
        family.check(numbers, tables)
        columns = {
            number: unpacked(family.layouts[number], table[1:], texts, table[0])
            for number, table in tables.items()
        }
        if sum(each.count for each in columns.values()) != len(numbers):
            raise ValueError("records without columns")
        return cls(family, bytes(numbers), columns)

    @classmethod
    def of(cls, family: Family, records: Sequence[Any]) -> Rows:
        """Objects as columns."""
        numbers = bytes(family.numbers[type(record)] for record in records)
        grouped: dict[int, list[Any]] = {}
        for number, record in zip(numbers, records, strict=True):
            grouped.setdefault(number, []).append(record)
        columns = {n: of_records(family.layouts[n], group) for n, group in grouped.items()}
        return cls(family, numbers, columns)

    @classmethod
    def join(cls, parts: Sequence[Rows]) -> Rows:
        """One after another."""
        by_type: dict[int, list[Columns]] = {}
        for part in parts:
            for number, columns in part.columns.items():
                by_type.setdefault(number, []).append(columns)
        whole = {number: _one_after_another(found) for number, found in by_type.items()}
        return cls(parts[0].family, b"".join(part.numbers for part in parts), whole)

    def records(self) -> list[Any]:
        """All of them as objects, in order."""
        queues = {number: iter(each.records()) for number, each in self.columns.items()}
        return [next(queues[number]) for number in self.numbers]

    def record(self, row: int) -> Any:
        """One of them as an object."""
        number = self.numbers[row]
        return self.columns[number].record(self.numbers.count(number, 0, row))

    def pack(self, strings: Strings) -> list[Any]:
        """What `Family.pack` gives for the records."""
        order = sorted(self.columns, key=self.numbers.index)
        tables = {
            number: [self.columns[number].count, *self.columns[number].pack(strings)]
            for number in order
        }
        return [self.numbers, tables]


def _repeated(field: Field, strings: Strings, count: int) -> Streams:
    """A field of records that all have its default."""
    one = field.type.split([field.default], strings)
    return tuple(
        repeated(each[0], count) if len(each) == 1 else np.tile(np.array(each, np.int64), count)
        for each in one
    )


def of_records(layout: Layout, records: Sequence[Any]) -> Columns:
    """Objects as columns."""
    strings = Strings()
    streams = {
        field.name: tuple(map(column_of, field.type.split(values, strings)))
        for field, values in zip(layout.fields, layout.values(records), strict=True)
        if not field.is_default(values)
    }
    return Columns(layout, len(records), strings.texts, streams)


def _one_after_another(parts: Sequence[Columns]) -> Columns:
    """Records of one type, of several places."""
    if len(parts) == 1:
        return parts[0]
    # Defaults come first among the texts; then each table once, as most parts have theirs in common.
    layout, defaults = parts[0].layout, Strings()
    names = dict.fromkeys(chain.from_iterable(part.streams for part in parts))
    found = {
        name: [
            part.streams.get(name) or _repeated(layout.field(name), defaults, part.count)
            for part in parts
        ]
        for name in names
    }
    texts, offsets = _one_table(defaults.texts, [part.texts for part in parts])
    whole = {}
    for name, its in found.items():
        by = [
            offset if name in part.streams else 0
            for part, offset in zip(parts, offsets, strict=True)
        ]
        whole[name] = tuple(
            one_after_another(list(map(_moved, each, by)) if is_text else each)
            for each, is_text in zip(
                zip(*its, strict=True), layout.field(name).type.texts, strict=True
            )
        )
    return Columns(layout, sum(part.count for part in parts), texts, whole)


def _one_table(texts: list[str], tables: Sequence[Sequence[str]]) -> tuple[list[str], list[int]]:
    """These texts with the tables behind them, and where each of those begins."""
    offsets: list[int] = []
    for at, table in enumerate(tables):
        # Runs of one batch, with single events between them, or what one caller sent: the same is never far.
        same = [before for before in range(max(0, at - 2), at) if tables[before] is table]
        offsets.append(offsets[same[0]] if same else len(texts))
        if not same:
            texts += table
    return texts, offsets


def _moved(places: Column, by: int) -> Column:
    if not by:
        return places
    return repeated(places.item(0) + by, len(places)) if says_one(places) else places + by


def translated(numbers: Column, texts: Sequence[str], of: Callable[[str], int]) -> Column:
    """A new array: places in `texts` as what `of` says of each text, which is asked once for each place in use."""
    if not len(numbers):
        return np.zeros(0, np.int64)
    if says_one(numbers):
        return repeated(of(texts[numbers.item(0)]), len(numbers)).copy()
    used, places = distinct(numbers)
    return np.fromiter(map(of, picked(texts, used)), np.int64, len(used))[places]


class Lazy(Sequence[Item], Generic[Item]):
    """A sequence of so many items, which are made when they are looked at. Equal to a tuple of the same."""

    __slots__ = ("_count", "_items", "_make", "_make_one", "_singles")

    def __init__(
        self,
        count: int,
        make: Callable[[], Sequence[Item]],
        make_one: Callable[[int], Item] | None = None,
    ) -> None:
        """`make` gives `count` items, `make_one` that of a place; neither may fail."""
        self._make_one = make_one
        self._singles: dict[int, Item] = {}
        self._count = count
        self._make = make
        self._items: tuple[Item, ...] | None = None

    @property
    def items(self) -> tuple[Item, ...]:
        """All of them."""
        if self._items is None:
            self._items = tuple(self._make())
            assert len(self._items) == self._count, "as many as were told"
        return self._items

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, place: int) -> Item: ...
    @overload
    def __getitem__(self, place: slice) -> Lazy[Item]: ...
    def __getitem__(self, place: int | slice) -> Item | Lazy[Item]:
        if isinstance(place, slice):  # of which perhaps nobody will look at one either
            places = range(self._count)[place]
            return Lazy(len(places), lambda: [self[each] for each in places])
        # One Tick among thousands of requests must not make an object of each.
        singles = self._singles
        if self._items is None and self._make_one and len(singles) * _SINGLE_COSTS < self._count:
            if place not in singles:
                singles[place] = self._make_one(range(self._count)[place])
            return singles[place]
        return self.items[place]

    def __iter__(self) -> Iterator[Item]:
        return iter(self.items)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Lazy):
            other = other.items
        return self.items == other if isinstance(other, tuple) else NotImplemented

    def __repr__(self) -> str:
        return repr(self.items)


class Asks(Lazy[Asked]):
    """What an entry asks, as columns; each of the commands has its origin."""

    __slots__ = ("commands", "origins")

    def __init__(self, commands: Rows, origins: Columns) -> None:
        """Both of the same length."""
        super().__init__(
            len(commands.numbers),
            lambda: list(map(Asked, commands.records(), origins.records())),
            lambda row: Asked(commands.record(row), origins.record(row)),
        )
        self.commands = commands
        self.origins = origins

    @classmethod
    def of(cls, asked: Sequence[Asked]) -> Asks:
        """Objects as columns; columns as they are."""
        if isinstance(asked, Asks):
            return asked
        commands = Rows.of(COMMANDS, [one.command for one in asked])
        return cls(commands, of_records(ORIGINS, [one.origin for one in asked]))


def joined(parts: Sequence[Sequence[Asked]]) -> Sequence[Asked]:
    """All that is asked, in order: as columns where any part is."""
    if len(parts) == 1:
        return parts[0]
    if not any(isinstance(part, Asks) for part in parts):
        return tuple(asked for part in parts for asked in part)
    found: list[Asks] = []
    for are_columns, some in groupby(filter(None, parts), lambda part: isinstance(part, Asks)):
        alike = list(some)
        found += map(Asks.of, alike if are_columns else [tuple(chain.from_iterable(alike))])
    return Asks(
        Rows.join([each.commands for each in found]),
        _one_after_another([each.origins for each in found]),
    )
