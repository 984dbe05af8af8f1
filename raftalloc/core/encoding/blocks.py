"""Columnar record batches, passed between the wire, the log and the kernel.

    RecordColumns    records of one type: integer streams per field, plus a string table
    MixedRecords     an ordered sequence of records of several types
    CommandColumns   the commands and origins of one log entry

Objects are created only on demand. `RecordColumns.pack` and `Layout.pack` produce the same bytes
for the same records.
"""

from abc import ABCMeta
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import MISSING, dataclass
from itertools import chain, groupby
from typing import Any, get_args, overload

import numpy as np
from numpy.typing import NDArray

from raftalloc.base.frozen import fast_init
from raftalloc.core import work
from raftalloc.core.columnar.columns import (
    Column,
    all_in_range,
    broadcast,
    concat_columns,
    is_broadcast,
    pack_numbers,
    to_column,
    unpack_column,
)
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.fields import StringTableBuilder, select_strings
from raftalloc.core.encoding.layout import ITEMS_MAX, Field, Layout, UnionLayout
from raftalloc.core.model.commands import Command, CommandEnvelope, Origin

COMMANDS = UnionLayout(get_args(Command))
ORIGINS = Layout(Origin)
Streams = tuple[Column, ...]
_ALL = slice(None)
_SINGLE_ITEM_COST = 8
"""Cost of materializing one item alone, relative to one item in bulk."""


@fast_init
@dataclass(frozen=True, slots=True, eq=False)
class RecordColumns:
    """`count` records of one type, stored as integer streams per field (see `fields`).

    A field missing from `streams` has its default value. Strings are indices into `string_table`,
    which may contain duplicates. The arrays are read-only and may be broadcast, so copy them before
    passing them to the kernel.
    """

    layout: Layout
    count: int
    string_table: Sequence[str]
    streams: Mapping[str, Streams]

    def column(self, name: str) -> Column:
        """Return a field's first stream: integers, string indices or list lengths.

        The shape is (count,). A missing field yields its default if that is an integer, else -1.
        """
        field_streams = self.streams.get(name)
        if field_streams is not None:
            return field_streams[0]
        default = self.layout.field(name).default
        return broadcast(int(default) if isinstance(default, int) else -1, self.count)

    def map_strings(
        self, name: str, lookup: Callable[[str], int], selection: slice = _ALL
    ) -> Column:
        """Map a string field to a new integer array, calling `lookup` once per string."""
        field_streams = self.streams.get(name)
        if field_streams is None:
            count = len(range(self.count)[selection])
            return np.full(count, lookup(self.layout.field(name).default), np.int64)
        return map_string_indices(field_streams[0][selection], self.string_table, lookup)

    def default_mask(self, name: str) -> NDArray[np.bool_]:
        """Return a (count,) mask of the records in which the field has its default value."""
        field_streams = self.streams.get(name)
        field = self.layout.field(name)
        if field_streams is None or field.default is MISSING:
            return np.full(self.count, field_streams is None, np.bool_)
        return _default_mask(field, field_streams[0], self.string_table)

    def is_all_default(self, name: str) -> bool:
        """Return whether the field has its default value in every record."""
        field_streams = self.streams.get(name)
        field = self.layout.field(name)
        if field_streams is None or field.default is MISSING:
            return field_streams is None
        if is_broadcast(field_streams[0]):
            return _is_default(field, field_streams[0].item(0), self.string_table)
        return bool(_default_mask(field, field_streams[0], self.string_table).all())

    def take(self, indices: Column) -> RecordColumns:
        """Select records by index, in the given order. Indices may repeat."""
        streams: dict[str, Streams] = {}
        for name, field_streams in self.streams.items():
            widths = self.layout.field(name).type.widths
            lengths = _take(field_streams[0], indices)
            streams[name] = (lengths,)
            if widths:
                items = _item_indices(field_streams[0], indices, lengths)
                streams[name] += tuple(
                    _take(stream, items)
                    if width == 1
                    else stream.reshape(-1, width)[items].reshape(-1)
                    for stream, width in zip(field_streams[1:], widths, strict=True)
                )
        return RecordColumns(self.layout, len(indices), self.string_table, streams)

    def records(self) -> list[Any]:
        """Materialize all records."""
        values = []
        for field in self.layout.fields:
            streams = self.streams.get(field.name)
            if streams is None:
                values.append([field.default] * self.count)
            else:
                work.spend(self.count * len(streams) // 2)
                values.append(
                    field.type.join([each.tolist() for each in streams], self.string_table)
                )
        return self.layout.build(values, self.count)

    def record(self, index: int) -> Any:
        """Materialize one record."""
        work.spend(15)
        values = {}
        for name, (first, *items) in self.streams.items():
            field_type = self.layout.field(name).type
            streams = [[first.item(index)]]
            if items:
                start = int(first[:index].sum())
                stop = start + streams[0][0]
                for stream, width in zip(items, field_type.widths, strict=True):
                    streams.append(stream[start * width : stop * width].tolist())
            values[name] = field_type.join(streams, self.string_table)[0]
        return self.layout.record_type(**values)

    def pack(self, strings: StringTableBuilder) -> list[Any]:
        """Encode the records exactly as `Layout.pack` would."""
        fields = self.layout.fields
        used = len(fields)
        while used and self.is_all_default(fields[used - 1].name):
            used -= 1
        return [self._pack_field(field, strings) for field in fields[:used]]

    def _pack_field(self, field: Field, strings: StringTableBuilder) -> Any:
        field_streams = self.streams.get(field.name)
        if field_streams is None:
            packed = [pack_numbers(each) for each in _default_streams(field, strings, self.count)]
        elif not field.type.widths:
            is_string = field.type.is_string[0]
            return pack_numbers(
                strings.remap(field_streams[0], self.string_table)
                if is_string
                else field_streams[0]
            )
        else:
            packed = [
                pack_numbers(strings.remap(stream, self.string_table) if is_string else stream)
                for stream, is_string in zip(field_streams, field.type.is_string, strict=True)
            ]
        return packed if field.type.widths else packed[0]


def _default_mask(field: Field, numbers: Column, string_table: Sequence[str]) -> NDArray[np.bool_]:
    """Return a mask of the values in a field's first stream that encode its default."""
    if field.type.widths:
        empty: NDArray[np.bool_] = numbers == 0
        return empty if field.default == () else np.zeros(len(numbers), np.bool_)
    if not field.type.is_string[0]:
        mask: NDArray[np.bool_] = numbers == int(field.default)
        return mask

    used, indices = distinct(numbers)
    return np.array([_is_default(field, each, string_table) for each in used], np.bool_)[indices]


def _is_default(field: Field, number: int, string_table: Sequence[str]) -> bool:
    """Return whether one value of a field's first stream encodes its default."""
    if field.type.widths:
        return not number and field.default == ()
    return bool(field.type.join([[number]], string_table)[0] == field.default)


def _take(numbers: Column, indices: Column) -> Column:
    return broadcast(numbers.item(0), len(indices)) if is_broadcast(numbers) else numbers[indices]


def _item_indices(lengths: Column, indices: Column, selected_lengths: Column) -> Column:
    """Return the positions of the selected lists' items in the flattened item streams."""
    if is_broadcast(lengths):
        length = lengths.item(0)
        return (indices[:, None] * length + np.arange(length)).reshape(-1)
    before = np.repeat((lengths.cumsum() - lengths)[indices], selected_lengths)
    items = before + np.arange(len(before))
    return items - np.repeat(selected_lengths.cumsum() - selected_lengths, selected_lengths)


def unpack_record_columns(
    layout: Layout,
    packed: Sequence[Any],
    string_table: Sequence[str],
    count: int,
    items_max: int = ITEMS_MAX,
) -> RecordColumns:
    """Invert `RecordColumns.pack`, validating eagerly so that `records` cannot fail.

    Raises the same errors as `Layout.unpack`.
    """
    layout.check(len(packed), count)
    streams: dict[str, Streams] = {}
    for field, column in zip(layout.fields, packed, strict=False):
        streams[field.name] = found = _unpack_streams(field, column, count, items_max)
        for stream, is_string in zip(found, field.type.is_string, strict=True):
            if is_string and not all_in_range(stream, 0, len(string_table) - 1):
                raise ValueError(f"{field.name}: string index out of range")
        if field.type.is_parsed:
            field.type.join([distinct(found[0])[0]], string_table)
    return RecordColumns(layout, count, string_table, streams)


def _unpack_streams(field: Field, packed: Any, count: int, items_max: int) -> Streams:
    widths = field.type.widths
    if not widths:
        return (unpack_column(packed, count),)
    lengths = unpack_column(packed[0], count)
    lengths_valid = all_in_range(lengths, 0, ITEMS_MAX)
    items = int(lengths.sum()) if lengths_valid else items_max + 1
    if len(packed) != 1 + len(widths) or items > items_max:
        raise ValueError(f"malformed list column with {items} items")
    rest = zip(packed[1:], widths, strict=True)
    return (lengths, *(unpack_column(stream, items * width) for stream, width in rest))


@dataclass(frozen=True, slots=True, eq=False)
class MixedRecords:
    """Records of several types. `type_ids` gives their order; `columns` is keyed by type id."""

    union: UnionLayout
    type_ids: bytes
    columns: Mapping[int, RecordColumns]

    @classmethod
    def unpack(
        cls, union: UnionLayout, packed: Sequence[Any], string_table: Sequence[str]
    ) -> MixedRecords:
        """Decode like `UnionLayout.unpack`, with the same errors, but into columns."""
        type_ids, tables = packed
        union.check(type_ids, tables)
        columns = {
            type_id: unpack_record_columns(
                union.layouts[type_id], table[1:], string_table, table[0]
            )
            for type_id, table in tables.items()
        }
        if sum(each.count for each in columns.values()) != len(type_ids):
            raise ValueError("some records have no columns")
        return cls(union, bytes(type_ids), columns)

    @classmethod
    def from_records(cls, union: UnionLayout, records: Sequence[Any]) -> MixedRecords:
        """Convert record objects to columns."""
        type_ids = bytes(union.type_ids[type(record)] for record in records)
        grouped: dict[int, list[Any]] = {}
        for type_id, record in zip(type_ids, records, strict=True):
            grouped.setdefault(type_id, []).append(record)
        columns = {n: records_to_columns(union.layouts[n], group) for n, group in grouped.items()}
        return cls(union, type_ids, columns)

    @classmethod
    def concat(cls, parts: Sequence[MixedRecords]) -> MixedRecords:
        """Concatenate batches in order."""
        by_type: dict[int, list[RecordColumns]] = {}
        for part in parts:
            for type_id, columns in part.columns.items():
                by_type.setdefault(type_id, []).append(columns)
        merged = {type_id: _concat_records(found) for type_id, found in by_type.items()}
        return cls(parts[0].union, b"".join(part.type_ids for part in parts), merged)

    def records(self) -> list[Any]:
        """Materialize all records in order."""
        queues = {type_id: iter(each.records()) for type_id, each in self.columns.items()}
        return [next(queues[type_id]) for type_id in self.type_ids]

    def record(self, row: int) -> Any:
        """Materialize one record."""
        type_id = self.type_ids[row]
        return self.columns[type_id].record(self.type_ids.count(type_id, 0, row))

    def pack(self, strings: StringTableBuilder) -> list[Any]:
        """Encode the records exactly as `UnionLayout.pack` would."""
        order = sorted(self.columns, key=self.type_ids.index)
        tables = {
            type_id: [self.columns[type_id].count, *self.columns[type_id].pack(strings)]
            for type_id in order
        }
        return [self.type_ids, tables]


def _default_streams(field: Field, strings: StringTableBuilder, count: int) -> Streams:
    """Build the streams for `count` copies of a field's default value."""
    one = field.type.split([field.default], strings)
    return tuple(
        broadcast(each[0], count) if len(each) == 1 else np.tile(np.array(each, np.int64), count)
        for each in one
    )


def records_to_columns(layout: Layout, records: Sequence[Any]) -> RecordColumns:
    """Convert objects of one record type to columns."""
    strings = StringTableBuilder()
    streams = {
        field.name: tuple(map(to_column, field.type.split(values, strings)))
        for field, values in zip(
            work.counted(layout.fields, len(records) // 4), layout.values(records), strict=True
        )
        if not field.is_default(values)
    }
    return RecordColumns(layout, len(records), strings.table, streams)


def _concat_records(parts: Sequence[RecordColumns]) -> RecordColumns:
    """Concatenate batches of one record type, merging their string tables."""
    if len(parts) == 1:
        return parts[0]
    # Default strings come first, then each table once: most parts share one.
    layout = parts[0].layout
    defaults = StringTableBuilder()
    names = dict.fromkeys(chain.from_iterable(part.streams for part in parts))
    found = {
        name: [
            part.streams.get(name) or _default_streams(layout.field(name), defaults, part.count)
            for part in parts
        ]
        for name in names
    }
    string_table, offsets = _merge_string_tables(
        defaults.table, [part.string_table for part in parts]
    )
    merged = {}
    for name, part_streams in found.items():
        shift = [
            offset if name in part.streams else 0
            for part, offset in zip(parts, offsets, strict=True)
        ]
        merged[name] = tuple(
            concat_columns(list(map(_shift_indices, each, shift)) if is_string else each)
            for each, is_string in zip(
                zip(*part_streams, strict=True), layout.field(name).type.is_string, strict=True
            )
        )
    return RecordColumns(layout, sum(part.count for part in parts), string_table, merged)


def _merge_string_tables(
    string_table: list[str], tables: Sequence[Sequence[str]]
) -> tuple[list[str], list[int]]:
    """Append `tables` to `string_table`; return the result and each table's offset."""
    offsets: list[int] = []
    for at, table in enumerate(tables):
        # Parts that share a table are adjacent or separated by one slow-path part, so looking back
        # two is enough.
        same = [before for before in range(max(0, at - 2), at) if tables[before] is table]
        offsets.append(offsets[same[0]] if same else len(string_table))
        if not same:
            string_table += table
    return string_table, offsets


def _shift_indices(indices: Column, shift: int) -> Column:
    if not shift:
        return indices
    return (
        broadcast(indices.item(0) + shift, len(indices))
        if is_broadcast(indices)
        else indices + shift
    )


def map_string_indices(
    numbers: Column, string_table: Sequence[str], lookup: Callable[[str], int]
) -> Column:
    """Map string indices to a new integer array, calling `lookup` once per distinct index."""
    if not len(numbers):
        return np.zeros(0, np.int64)
    if is_broadcast(numbers):
        return broadcast(lookup(string_table[numbers.item(0)]), len(numbers)).copy()
    used, indices = distinct(numbers)
    return np.fromiter(map(lookup, select_strings(string_table, used)), np.int64, len(used))[
        indices
    ]


class _InheritedOnly(ABCMeta):
    """Makes `isinstance` ignore `register`, and so run no Python code. Each entry needs about 20 such checks."""

    __instancecheck__ = type.__instancecheck__


class LazySequence[Item](Sequence[Item], metaclass=_InheritedOnly):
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
    def __getitem__(self, index: int) -> Item: ...
    @overload
    def __getitem__(self, index: slice) -> LazySequence[Item]: ...
    def __getitem__(self, index: int | slice) -> Item | LazySequence[Item]:
        if isinstance(index, slice):  # Slices stay lazy.
            indices = range(self._count)[index]
            return LazySequence(len(indices), lambda: [self[each] for each in indices])
        # Reading one Tick must not materialize the thousands of requests around it.
        singles = self._singles
        if (
            self._items is None
            and self._make_one
            and len(singles) * _SINGLE_ITEM_COST < self._count
        ):
            if index not in singles:
                singles[index] = self._make_one(range(self._count)[index])
            return singles[index]
        return self.items[index]

    def __iter__(self) -> Iterator[Item]:
        return iter(self.items)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, LazySequence):
            other = other.items
        return self.items == other if isinstance(other, tuple) else NotImplemented

    def __repr__(self) -> str:
        return repr(self.items)


class CommandColumns(LazySequence[CommandEnvelope]):
    """The commands of a log entry and their origins, as columns of equal length."""

    __slots__ = ("commands", "origins")

    def __init__(self, commands: MixedRecords, origins: RecordColumns) -> None:
        super().__init__(
            len(commands.type_ids),
            lambda: list(map(CommandEnvelope, commands.records(), origins.records())),
            lambda row: CommandEnvelope(commands.record(row), origins.record(row)),
        )
        self.commands = commands
        self.origins = origins

    @classmethod
    def from_envelopes(cls, envelopes: Sequence[CommandEnvelope]) -> CommandColumns:
        """Convert envelopes to columns, unless they are columnar already."""
        if isinstance(envelopes, CommandColumns):
            return envelopes
        commands = MixedRecords.from_records(COMMANDS, [envelope.command for envelope in envelopes])
        return cls(
            commands, records_to_columns(ORIGINS, [envelope.origin for envelope in envelopes])
        )


def concat_commands(parts: Sequence[Sequence[CommandEnvelope]]) -> Sequence[CommandEnvelope]:
    """Concatenate command sequences. The result is columnar if any part is."""
    if len(parts) == 1:
        return parts[0]
    if not any(isinstance(part, CommandColumns) for part in parts):
        return tuple(envelope for part in parts for envelope in part)
    batches: list[CommandColumns] = []
    for are_columns, group in groupby(
        filter(None, parts), lambda part: isinstance(part, CommandColumns)
    ):
        adjacent = list(group)
        batches += map(
            CommandColumns.from_envelopes,
            adjacent if are_columns else [tuple(chain.from_iterable(adjacent))],
        )
    return CommandColumns(
        MixedRecords.concat([each.commands for each in batches]),
        _concat_records([each.origins for each in batches]),
    )
