"""Columnar record batches, passed between the wire, the log and the kernel.

    RecordColumns    records of one type: integer streams per field, plus a string table
    MixedRecords     an ordered sequence of records of several types
    CommandColumns   the commands and origins of one log entry

Objects are created only on demand. `RecordColumns.pack` and `Layout.pack` produce the same bytes
for the same records.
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
"""Cost of materializing one item alone, relative to one item in bulk."""


@dataclass(frozen=True, slots=True, eq=False)
class Columns:
    """`count` records of one type, stored as integer streams per field (see `fields`).

    A field missing from `streams` has its default value. Strings are indices into `string_table`,
    which may contain duplicates. The arrays are read-only and may be broadcast, so copy them before
    passing them to the kernel.
    """

    layout: Layout
    count: int
    texts: Sequence[str]
    streams: Mapping[str, Streams]

    def column(self, name: str) -> Column:
        """Return a field's first stream: integers, string indices or list lengths.

        The shape is (count,). A missing field yields its default if that is an integer, else -1.
        """
        found = self.streams.get(name)
        if found is not None:
            return found[0]
        default = self.layout.field(name).default
        return repeated(int(default) if isinstance(default, int) else -1, self.count)

    def translate(self, name: str, of: Callable[[str], int], among: slice = _ALL) -> Column:
        """Map a string field to a new integer array, calling `lookup` once per string."""
        found = self.streams.get(name)
        if found is None:
            count = len(range(self.count)[among])
            return np.full(count, of(self.layout.field(name).default), np.int64)
        return translated(found[0][among], self.texts, of)

    def is_usual(self, name: str) -> NDArray[np.bool_]:
        """Return a (count,) mask of the records in which the field has its default value."""
        found, field = self.streams.get(name), self.layout.field(name)
        if found is None or field.default is MISSING:
            return np.full(self.count, found is None, np.bool_)
        return _are_default(field, found[0], self.texts)

    def says_nothing(self, name: str) -> bool:
        """Return whether the field has its default value in every record."""
        found, field = self.streams.get(name), self.layout.field(name)
        if found is None or field.default is MISSING:
            return found is None
        if says_one(found[0]):
            return _is_default(field, found[0].item(0), self.texts)
        return bool(_are_default(field, found[0], self.texts).all())

    def take(self, places: Column) -> Columns:
        """Select records by index, in the given order. Indices may repeat."""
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
        """Materialize all records."""
        values = []
        for field in self.layout.fields:
            streams = self.streams.get(field.name)
            if streams is None:
                values.append([field.default] * self.count)
            else:
                values.append(field.type.join([each.tolist() for each in streams], self.texts))
        return self.layout.build(values, self.count)

    def record(self, place: int) -> Any:
        """Materialize one record."""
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
        """Encode the records exactly as `Layout.pack` would."""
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
    """Return a mask of the values in a field's first stream that encode its default."""
    if field.type.widths:
        empty: NDArray[np.bool_] = numbers == 0
        return empty if field.default == () else np.zeros(len(numbers), np.bool_)
    if not field.type.texts[0]:
        usual: NDArray[np.bool_] = numbers == int(field.default)
        return usual

    used, places = distinct(numbers)
    return np.array([_is_default(field, each, texts) for each in used], np.bool_)[places]


def _is_default(field: Field, number: int, texts: Sequence[str]) -> bool:
    """Return whether one value of a field's first stream encodes its default."""
    if field.type.widths:
        return not number and field.default == ()
    return bool(field.type.join([[number]], texts)[0] == field.default)


def _taken(numbers: Column, places: Column) -> Column:
    return repeated(numbers.item(0), len(places)) if says_one(numbers) else numbers[places]


def _items_of(lengths: Column, places: Column, taken: Column) -> Column:
    """Return the positions of the selected lists' items in the flattened item streams."""
    if says_one(lengths):
        length = lengths.item(0)
        return (places[:, None] * length + np.arange(length)).reshape(-1)
    before = np.repeat((lengths.cumsum() - lengths)[places], taken)
    items = before + np.arange(len(before))
    return items - np.repeat(taken.cumsum() - taken, taken)


def unpacked(layout: Layout, packed: Sequence[Any], texts: Sequence[str], count: int) -> Columns:
    """Invert `RecordColumns.pack`, validating eagerly so that `records` cannot fail.

    Raises the same errors as `Layout.unpack`.
    """
    layout.check(len(packed), count)
    streams: dict[str, Streams] = {}
    for field, column in zip(layout.fields, packed, strict=False):
        streams[field.name] = found = _streams_of(field, column, count)
        for stream, is_text in zip(found, field.type.texts, strict=True):
            if is_text and not are_within(stream, 0, len(texts) - 1):
                raise ValueError(f"{field.name}: string index out of range")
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
        raise ValueError(f"malformed list column with {items} items")
    rest = zip(packed[1:], widths, strict=True)
    return (lengths, *(unpack_column(stream, items * width) for stream, width in rest))


@dataclass(frozen=True, slots=True, eq=False)
class Rows:
    """Records of several types. `type_ids` gives their order; `columns` is keyed by type id."""

    family: Family
    numbers: bytes
    columns: Mapping[int, Columns]

    @classmethod
    def unpack(cls, family: Family, packed: Sequence[Any], texts: Sequence[str]) -> Rows:
        """Decode like `UnionLayout.unpack`, with the same errors, but into columns."""
        numbers, tables = packed
        family.check(numbers, tables)
        columns = {
            number: unpacked(family.layouts[number], table[1:], texts, table[0])
            for number, table in tables.items()
        }
        if sum(each.count for each in columns.values()) != len(numbers):
            raise ValueError("some records have no columns")
        return cls(family, bytes(numbers), columns)

    @classmethod
    def of(cls, family: Family, records: Sequence[Any]) -> Rows:
        """Convert record objects to columns."""
        numbers = bytes(family.numbers[type(record)] for record in records)
        grouped: dict[int, list[Any]] = {}
        for number, record in zip(numbers, records, strict=True):
            grouped.setdefault(number, []).append(record)
        columns = {n: of_records(family.layouts[n], group) for n, group in grouped.items()}
        return cls(family, numbers, columns)

    @classmethod
    def join(cls, parts: Sequence[Rows]) -> Rows:
        """Concatenate batches in order."""
        by_type: dict[int, list[Columns]] = {}
        for part in parts:
            for number, columns in part.columns.items():
                by_type.setdefault(number, []).append(columns)
        whole = {number: _one_after_another(found) for number, found in by_type.items()}
        return cls(parts[0].family, b"".join(part.numbers for part in parts), whole)

    def records(self) -> list[Any]:
        """Materialize all records in order."""
        queues = {number: iter(each.records()) for number, each in self.columns.items()}
        return [next(queues[number]) for number in self.numbers]

    def record(self, row: int) -> Any:
        """Materialize one record."""
        number = self.numbers[row]
        return self.columns[number].record(self.numbers.count(number, 0, row))

    def pack(self, strings: Strings) -> list[Any]:
        """Encode the records exactly as `UnionLayout.pack` would."""
        order = sorted(self.columns, key=self.numbers.index)
        tables = {
            number: [self.columns[number].count, *self.columns[number].pack(strings)]
            for number in order
        }
        return [self.numbers, tables]


def _repeated(field: Field, strings: Strings, count: int) -> Streams:
    """Build the streams for `count` copies of a field's default value."""
    one = field.type.split([field.default], strings)
    return tuple(
        repeated(each[0], count) if len(each) == 1 else np.tile(np.array(each, np.int64), count)
        for each in one
    )


def of_records(layout: Layout, records: Sequence[Any]) -> Columns:
    """Convert objects of one record type to columns."""
    strings = Strings()
    streams = {
        field.name: tuple(map(column_of, field.type.split(values, strings)))
        for field, values in zip(layout.fields, layout.values(records), strict=True)
        if not field.is_default(values)
    }
    return Columns(layout, len(records), strings.texts, streams)


def _one_after_another(parts: Sequence[Columns]) -> Columns:
    """Concatenate batches of one record type, merging their string tables."""
    if len(parts) == 1:
        return parts[0]
    # Default strings come first, then each table once: most parts share one.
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
    """Append `tables` to `string_table`; return the result and each table's offset."""
    offsets: list[int] = []
    for at, table in enumerate(tables):
        # Parts that share a table are adjacent or separated by one slow-path part, so looking back
        # two is enough.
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
    """Map string indices to a new integer array, calling `lookup` once per distinct index."""
    if not len(numbers):
        return np.zeros(0, np.int64)
    if says_one(numbers):
        return repeated(of(texts[numbers.item(0)]), len(numbers)).copy()
    used, places = distinct(numbers)
    return np.fromiter(map(of, picked(texts, used)), np.int64, len(used))[places]


class Lazy(Sequence[Item], Generic[Item]):
    """A sequence whose items are created on first access. Compares equal to a tuple."""

    __slots__ = ("_count", "_items", "_make", "_make_one", "_singles")

    def __init__(
        self,
        count: int,
        make: Callable[[], Sequence[Item]],
        make_one: Callable[[int], Item] | None = None,
    ) -> None:
        """Wrap `make` (all items) and `make_one` (one item by index). Neither may raise."""
        self._make_one = make_one
        self._singles: dict[int, Item] = {}
        self._count = count
        self._make = make
        self._items: tuple[Item, ...] | None = None

    @property
    def items(self) -> tuple[Item, ...]:
        """All items, materialized and cached."""
        if self._items is None:
            self._items = tuple(self._make())
            assert len(self._items) == self._count, "item count differs from the declared length"
        return self._items

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, place: int) -> Item: ...
    @overload
    def __getitem__(self, place: slice) -> Lazy[Item]: ...
    def __getitem__(self, place: int | slice) -> Item | Lazy[Item]:
        if isinstance(place, slice):  # Slices stay lazy.
            places = range(self._count)[place]
            return Lazy(len(places), lambda: [self[each] for each in places])
        # Reading one Tick must not materialize the thousands of requests around it.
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
    """The commands of a log entry and their origins, as columns of equal length."""

    __slots__ = ("commands", "origins")

    def __init__(self, commands: Rows, origins: Columns) -> None:
        super().__init__(
            len(commands.numbers),
            lambda: list(map(Asked, commands.records(), origins.records())),
            lambda row: Asked(commands.record(row), origins.record(row)),
        )
        self.commands = commands
        self.origins = origins

    @classmethod
    def of(cls, asked: Sequence[Asked]) -> Asks:
        """Convert envelopes to columns, unless they are columnar already."""
        if isinstance(asked, Asks):
            return asked
        commands = Rows.of(COMMANDS, [one.command for one in asked])
        return cls(commands, of_records(ORIGINS, [one.origin for one in asked]))


def joined(parts: Sequence[Sequence[Asked]]) -> Sequence[Asked]:
    """Concatenate command sequences. The result is columnar if any part is."""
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
