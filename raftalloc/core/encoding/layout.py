"""Derive a columnar layout from a dataclass. All of the core's formats build on this.

A block is a string table plus one packed column per field of each record type. Records are frozen
dataclasses with the field types in `fields.FIELD_TYPES`. Appending a field appends a column; older
blocks decode with the field's default.
"""

import dataclasses
import typing
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import compress, repeat
from operator import attrgetter, countOf, ne
from typing import Any

import msgpack

from raftalloc.core import work
from raftalloc.core.columnar.columns import (
    INT64_MAX,
    INT64_MIN,
    pack_numbers,
    pack_short,
    unpack_numbers,
)
from raftalloc.core.encoding.fields import (
    FIELD_TYPES,
    FieldType,
    StringTableBuilder,
    lookup_strings,
)

FORMAT = 0
"""Version of all core encodings, pinned by golden files. Decoders reject newer versions."""

DECODE_ERRORS = (AttributeError, IndexError, KeyError, OverflowError, StopIteration, TypeError)
"""Exceptions that corrupt input can trigger. Decoders convert them to ValueError."""

ITEMS_MAX = 1 << 20
"""Maximum total list items per column, checked before allocating memory."""

RECORDS_MAX = 1 << 26
"""Maximum records per block. Input size is no bound: a constant column is always short."""

UNIFORM_RECORDS_MAX = 1 << 20
"""Maximum records that take no space of their own, such as a full queue of equal requests."""

_BULK_BUILD_MIN = 8

Record = Any
"""Any frozen dataclass with supported field types."""


@dataclasses.dataclass(frozen=True, slots=True)
class Field:
    """One column: its name, its encoding and the default for blocks that omit it."""

    name: str
    type: FieldType
    default: Any

    def pack(self, values: Sequence[Any], strings: StringTableBuilder) -> Any:
        """Encode values for msgpack. A list field yields one packed column per stream."""
        work.spend(len(values) * (1 + len(self.type.widths)) // 2)
        if self.type.widths and len(values) and not any(values):
            return [0, *[b""] * len(self.type.widths)]
        streams = self.type.split(values, strings)
        if not self.type.widths:
            return pack_numbers(streams[0])
        return [pack_numbers(stream) for stream in streams]

    def unpack(self, packed: Any, strings: Sequence[str], count: int) -> list[Any]:
        """Decode `count` values written by `pack`."""
        work.spend(count * (1 + len(self.type.widths)) // 2)
        widths = self.type.widths
        if not widths:
            return self.type.join([unpack_numbers(packed, count)], strings)
        if packed == [0, *[b""] * len(widths)] and type(packed[0]) is int:
            return [()] * count
        lengths = unpack_numbers(packed[0], count)
        items = sum(lengths)
        if len(packed) != 1 + len(widths) or min(lengths, default=0) < 0 or items > ITEMS_MAX:
            raise ValueError(f"malformed list column with {items} items")
        rest = [
            unpack_numbers(stream, items * width)
            for stream, width in zip(packed[1:], widths, strict=True)
        ]
        return self.type.join([lengths, *rest], strings)

    def unpack_one(self, packed: Any, strings: Sequence[str]) -> Any:
        """Decode a single value, skipping the general steps for the most frequent ones."""
        if self.type.unpack_one and type(packed) is int and 0 <= packed <= INT64_MAX:
            return self.type.unpack_one(packed, strings)
        return self.unpack(packed, strings, 1)[0]

    def is_default(self, values: Sequence[Any]) -> bool:
        """Return whether all values equal the default."""
        default = self.default
        if default is dataclasses.MISSING or (values and values[0] != default):
            return False  # Comparing many nested records with it would be slow.
        return values.count(default) == len(values)


class Layout:
    """Columnar encoder and decoder for one record type."""

    def __init__(self, record_type: type[Any]) -> None:
        """Derive the columns of a dataclass. Raise KeyError for an unsupported field type."""
        self.record_type = record_type
        hints = typing.get_type_hints(record_type)
        self.fields = tuple(
            Field(field.name, FIELD_TYPES[hints[field.name]], field.default)
            for field in dataclasses.fields(record_type)
        )
        names = [field.name for field in self.fields]
        self.row: Callable[[Record], tuple[Any, ...]] = (
            attrgetter(*names)
            if len(names) > 1
            else lambda record: tuple(getattr(record, name) for name in names)
        )
        """Return a record's field values as a tuple."""
        self.field: Callable[[str], Field] = dict(zip(names, self.fields, strict=True)).__getitem__
        """Look up a field by name."""
        self._required_count = sum(field.default is dataclasses.MISSING for field in self.fields)
        self._hints = tuple(hints[field.name] for field in self.fields)
        self.defaults = tuple(field.default for field in self.fields)
        self._is_integer = [hint is int for hint in self._hints]
        self._packers = [
            (position, field.type.pack_one)
            for position, field in enumerate(self.fields)
            if not self._is_integer[position]
        ]
        can_bypass_init = hasattr(record_type, "__slots__") and not hasattr(
            record_type, "__post_init__"
        )
        self._setters = [getattr(record_type, name).__set__ for name in names if can_bypass_init]

    def pack(self, records: Sequence[Record], strings: StringTableBuilder) -> list[Any]:
        """Encode one column per field, omitting trailing columns that hold only defaults.

        An unused new field therefore leaves the bytes unchanged, and older builds can read them.
        """
        if len(records) == 1:
            return self._pack_one(records[0], strings)
        columns = self.values(records)
        used = len(columns)
        while used and self.fields[used - 1].is_default(columns[used - 1]):
            used -= 1
        if len(records) < _BULK_BUILD_MIN:
            return self._pack_few(columns[:used], strings)
        return [
            field.pack(values, strings)
            for field, values in zip(self.fields[:used], columns, strict=False)
        ]

    def _pack_few(self, columns: Sequence[Sequence[Any]], strings: StringTableBuilder) -> list[Any]:
        """Encode the columns of a few records. Their string indices repeat from block to block."""
        work.spend(2 * len(columns))
        packed = []
        for field, hint, values in zip(self.fields, self._hints, columns):  # noqa: B905 - `strict` is slow
            if hint is int:
                packed.append(pack_numbers(values))
            elif hint is str:
                packed.append(pack_short(*map(strings.intern, values)))
            else:
                packed.append(field.pack(values, strings))
        return packed

    def _pack_one(self, record: Record, strings: StringTableBuilder) -> list[Any]:
        """Encode a single record, the common case, in which an integer is its own column."""
        values = self.row(record)
        differs_from_default = map(ne, reversed(values), reversed(self.defaults))
        used = next(compress(range(len(values), 0, -1), differs_from_default), 0)
        columns = list(values[:used])
        if not _are_int64(list(compress(columns, self._is_integer))):
            return self._pack_few(list(zip(columns)), strings)  # It converts or rejects them.
        intern = strings.intern
        for position, pack_one in self._packers:
            if position >= used:
                break
            value = columns[position]
            columns[position] = pack_one(value, intern) if pack_one else intern(value)
        return columns

    def values(self, records: Sequence[Record]) -> list[Sequence[Any]]:
        """Transpose records into one sequence of values per field."""
        work.spend(2 * len(records))
        return list(zip(*map(self.row, records), strict=True)) or [[] for _ in self.fields]

    def unpack(self, columns: Sequence[Any], strings: Sequence[str], count: int) -> list[Record]:
        """Decode `count` records. Raise ValueError if the block has unknown columns."""
        self.check(len(columns), count)
        if count == 1:
            return [self._unpack_one(columns, strings)]
        excess = count - UNIFORM_RECORDS_MAX - len(strings)
        if excess > 0 and excess > len(pack(columns)):
            raise ValueError(f"the block is too short for {count} records")
        if 0 < count < _BULK_BUILD_MIN and columns:
            return self._unpack_few(columns, strings, count)
        values: list[list[Any]] = []
        for field, column in zip(self.fields, columns, strict=False):
            values.append(field.unpack(column, strings, count))
        values += [[field.default] * count for field in self.fields[len(columns) :]]
        return self.build(values, count)

    def _unpack_few(
        self, columns: Sequence[Any], strings: Sequence[str], count: int
    ) -> list[Record]:
        """Decode a few records. Most columns are constant or absent, and need no list."""
        work.spend(len(columns) * count)
        values: list[Iterable[Any]] = []
        for field, hint, column in zip(self.fields, self._hints, columns):  # noqa: B905 - `strict` is slow
            if type(column) is int and not field.type.widths:
                is_number = hint is int and INT64_MIN <= column <= INT64_MAX
                value = column if is_number else field.unpack_one(column, strings)
                values.append(repeat(value, count))
            elif hint is int:
                values.append(unpack_numbers(column, count))
            elif hint is str:
                values.append(lookup_strings(unpack_numbers(column, count), strings))
            else:
                values.append(field.unpack(column, strings, count))
        return list(map(self.record_type, *values))

    def _unpack_one(self, columns: Sequence[Any], strings: Sequence[str]) -> Record:
        if not columns:
            return self.record_type()
        values = [
            column
            if hint is int and type(column) is int and INT64_MIN <= column <= INT64_MAX
            else strings[column]
            if hint is str and type(column) is int and column >= 0
            else field.unpack_one(column, strings)
            for field, hint, column in zip(self.fields, self._hints, columns)  # noqa: B905 - `strict` is slow
        ]
        return self.record_type(*values)

    def check(self, columns: int, count: int) -> None:
        """Raise ValueError if the number of columns or records is invalid."""
        name = self.record_type.__name__
        if columns > len(self.fields):
            raise ValueError(f"{name} has fields that this build does not support")
        if not 0 <= count <= RECORDS_MAX:
            raise ValueError(f"invalid record count: {count}")
        if columns < self._required_count:
            raise ValueError(f"{name}.{self.fields[columns].name} is missing and has no default")

    def build(self, values: Sequence[Sequence[Any]], count: int) -> list[Record]:
        """Construct records from one sequence of values per field."""
        work.spend(2 * count)
        if not values:
            return [self.record_type() for _ in range(count)]
        if count < _BULK_BUILD_MIN or not self._setters:
            return [self.record_type(*row) for row in zip(*values, strict=True)]
        # Set the slots column by column in C, bypassing the slow `__init__` of frozen dataclasses.
        records: list[Record] = list(map(object.__new__, repeat(self.record_type, count)))
        for setter, column in zip(self._setters, values, strict=True):
            deque(map(setter, records, column, strict=True), maxlen=0)
        return records


def _are_int64(values: list[Any]) -> bool:
    """Return whether all values are plain integers that a column can hold."""
    if countOf(map(type, values), int) < len(values):
        return False
    return not values or (min(values) >= INT64_MIN and max(values) <= INT64_MAX)


class UnionLayout:
    """Layouts of the record types that may share a block.

    A type's stored id is its position in `record_types`, so only append to that list.
    """

    def __init__(self, record_types: Sequence[type[Any]]) -> None:
        self.layouts = tuple(Layout(record_type) for record_type in record_types)
        self.type_ids = {record_type: n for n, record_type in enumerate(record_types)}

    def pack(self, records: Sequence[Record], strings: StringTableBuilder) -> list[Any]:
        """Encode records for msgpack as `[type ids, {type id: [count, *columns]}]`."""
        if len(records) == 1:
            type_id = self.type_ids[type(records[0])]
            return [
                bytes((type_id,)),
                {type_id: [1, *self.layouts[type_id].pack(records, strings)]},
            ]
        type_ids = [self.type_ids[type(record)] for record in records]
        grouped: dict[int, list[Record]] = {}
        for type_id, record in zip(type_ids, records, strict=True):
            grouped.setdefault(type_id, []).append(record)
        tables = {
            type_id: [len(group), *self.layouts[type_id].pack(group, strings)]
            for type_id, group in grouped.items()
        }
        return [bytes(type_ids), tables]

    def unpack(self, packed: Sequence[Any], strings: Sequence[str]) -> list[Record]:
        """Decode records in their original order. Raise ValueError if they are unreadable."""
        type_ids, tables = packed
        self.check(type_ids, tables)
        if len(type_ids) == len(tables) == 1:
            count, *columns = tables[type_ids[0]]
            layout: Layout = self.layouts[type_ids[0]]
            return layout.unpack(columns, strings, count)
        queues = {
            type_id: iter(self.layouts[type_id].unpack(table[1:], strings, table[0]))
            for type_id, table in tables.items()
        }
        return [next(queues[type_id]) for type_id in type_ids]

    def check(self, type_ids: bytes, tables: Any) -> None:
        """Raise ValueError if tables and type ids disagree. Call this before allocating."""
        for type_id, table in tables.items():
            if not 0 <= type_id < len(self.layouts):
                raise ValueError(f"record type {type_id} is not supported by this build")
            if table[0] != type_ids.count(type_id):
                raise ValueError(
                    f"expected {type_ids.count(type_id)} records of type {type_id}, got {table[0]}"
                )


def pack(value: Any) -> bytes:
    """Serialize with msgpack, allowing integer map keys."""
    # The buffer grows as needed. Allocating the default 256 KB costs more than packing most values.
    return typing.cast("bytes", msgpack.Packer(buf_size=256).pack(value))


def unpack(data: bytes, length: int, label: str, *, optional: int = 0) -> list[Any]:
    """Decode a msgpack list of `length` fields and up to `optional` more. The first is the format.

    Raises ValueError for corrupt input or a newer format.
    """
    try:
        fields = msgpack.unpackb(data, raw=False, strict_map_key=False)
    except (msgpack.UnpackException, ValueError, *DECODE_ERRORS) as error:
        # The repr of a msgpack error holds the decoded data.
        raise ValueError(f"invalid {label}: {type(error).__name__}: {error}") from error
    if not isinstance(fields, list) or not fields or not isinstance(fields[0], int):
        raise ValueError(f"invalid {label}: missing format version")
    if not 0 <= fields[0] <= FORMAT:
        raise ValueError(f"{label} has format {fields[0]}; this build reads up to {FORMAT}")
    if not length <= len(fields) <= length + optional:
        raise ValueError(f"corrupt {label}: expected {length} fields, got {len(fields)}")
    return fields


def check_types(label: str, *values: tuple[Any, type[Any]]) -> None:
    """Raise TypeError unless each value has exactly its paired type (bool is not int)."""
    for value, expected in values:
        if type(value) is not expected:
            raise TypeError(f"{label}: expected {expected.__name__}, got {value!r:.40}")


def check_list(label: str, values: Any, expected: type[Any]) -> None:
    """Raise TypeError unless `values` is a list of items of exactly the expected type."""
    if type(values) is list and list(map(type, values)).count(expected) == len(values):
        return
    check_types(label, (values, list), *((value, expected) for value in values))
