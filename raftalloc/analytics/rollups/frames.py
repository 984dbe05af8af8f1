"""Tables of dictionary-encoded columns, with exact integer arithmetic.

Numbers are int64 while they safely fit, and Python integers otherwise: a legal capacity multiplied by a few
hours already exceeds 64 bits.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgpack
import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.columns import pack_numbers, unpack_column
from raftalloc.core.columnar.unique import distinct_bounded

Array = NDArray[Any]
Columns = dict[str, Array]
Value = Any
"""A string, or a tuple of strings, integers and tuples."""

AT: Final = "at_ms"
AMOUNT: Final = "amount"
MOMENT: Final = "moment"
"""In a chunk of level changes: the sum of each change multiplied by its time since the chunk's start."""
_SAFE: Final = 1 << 62


@dataclass(frozen=True, slots=True, eq=False)
class Frame:
    """Columns of equal length. A column that is named in `values` holds indices into that list."""

    columns: Columns
    values: Mapping[str, Sequence[Value]]

    def __len__(self) -> int:
        return len(next(iter(self.columns.values()), ()))

    def take(self, rows: Array) -> Frame:
        """Select rows by position or by mask."""
        return Frame(take(self.columns, rows), self.values)

    def decode(self, name: str) -> list[Any]:
        """Return a column's values."""
        numbers: list[Any] = self.columns[name].tolist()
        return list(map(self.values[name].__getitem__, numbers)) if name in self.values else numbers

    def used(self, name: str) -> tuple[list[Value], Array]:
        """Return the distinct values of a coded column, and each row's index into them."""
        codes, inverse = _compress(self.columns[name], len(self.values[name]))
        return list(map(self.values[name].__getitem__, codes.tolist())), inverse

    def listed(self, name: str) -> tuple[Sequence[Value], Array]:
        """Like `used`, but faster because it keeps a short list as it is, with any unused values."""
        values = self.values[name]
        codes = self.columns[name]
        return (values, codes) if len(values) <= len(codes) else self.used(name)

    def where(self, name: str, is_wanted: Callable[[Value], bool]) -> Array:
        """Return a mask of the rows whose value passes a test, which runs once per value."""
        # Columns can share a list, whose unused values may then have any type.
        values, inverse = self.used(name)
        mask: Array = np.fromiter(map(is_wanted, values), np.bool_, len(values))[inverse]
        return mask

    def pack(self) -> bytes:
        """Serialize the frame, without the values that no row uses."""
        packed: dict[str, Any] = {}
        for name, column in self.columns.items():
            if name in self.values:
                values, inverse = self.used(name)
                packed[name] = (values, pack_numbers(inverse))
            elif column.dtype == object and _magnitude(column) >= _SAFE:
                packed[name] = " ".join(map(str, column.tolist()))
            else:
                packed[name] = (None, pack_numbers(column.astype(np.int64, copy=False)))
        return pack((len(self), packed))

    @classmethod
    def unpack(cls, data: bytes) -> Frame:
        """Invert `pack`. The columns are read-only."""
        count, packed = unpack(data)
        columns = {}
        values = {}
        for name, stored in packed.items():
            if isinstance(stored, str):
                columns[name] = np.array(list(map(int, stored.split())), object)
                continue
            dictionary, numbers = stored
            columns[name] = unpack_column(
                list(numbers) if type(numbers) is tuple else numbers, count
            )
            if dictionary is not None:
                values[name] = dictionary
        return cls(columns, values)


class Names(dict[Value, int]):
    """Assigns consecutive codes to values on first lookup. `decoded` lists the values by code."""

    __slots__ = ("decoded",)

    def __init__(self) -> None:
        super().__init__()
        self.decoded: list[Value] = []

    def __missing__(self, value: Value) -> int:
        code = self[value] = len(self.decoded)
        self.decoded.append(value)
        return code

    def encode(self, values: Iterable[Value]) -> Array:
        return np.fromiter(map(self.__getitem__, values), np.int64)

    def convert(self, codes: Array, function: Callable[[Value], Value]) -> Array:
        """Return the code of `function(value)` for each code, calling it once per distinct value."""
        values, inverse = self.distinct(codes)
        converted: Array = self.encode(map(function, values))[inverse]
        return converted

    def distinct(self, codes: Array) -> tuple[list[Value], Array]:
        """Return the distinct values of some codes, and each code's index into them."""
        return self.frame({"": codes}, ()).used("")

    def frame(self, columns: Columns, numeric: Sequence[str] = (AT, AMOUNT, MOMENT)) -> Frame:
        """Wrap columns that hold these codes, except for the `numeric` ones."""
        return Frame(columns, {name: self.decoded for name in columns if name not in numeric})

    def adopt(self, frame: Frame) -> Columns:
        """Return a frame's columns with these codes in place of its own."""
        columns = dict(frame.columns)
        for name in frame.values:
            values, inverse = frame.used(name)
            columns[name] = self.encode(values)[inverse]
        return columns


class Sums:
    """Accumulates frames with the same columns, adding up `summed` for rows that are otherwise equal."""

    _COMPACT_ROWS: Final = 100_000

    def __init__(self, summed: Sequence[str]) -> None:
        self._summed = summed
        self._names = Names()
        self._parts: list[Columns] = []
        self._numeric: list[str] = []
        self._rows = 0
        self.distinct_rows = 0
        """The number of rows when they were last added up."""
        self._limit = self._COMPACT_ROWS

    def add(self, frame: Frame) -> None:
        self._numeric = [name for name in frame.columns if name not in frame.values]
        self._parts.append(self._names.adopt(frame))
        self._rows += len(frame)
        if self._rows > self._limit:
            self._limit = 2 * len(self.result()) + self._COMPACT_ROWS

    def result(self) -> Frame:
        """Return the rows with a non-zero sum. The frame has no columns if nothing was added."""
        if not self._parts:
            return Frame({}, {})
        self._parts = [aggregate(concatenate(self._parts), self._summed)]
        frame = self._names.frame(self._parts[0], self._numeric)
        self._rows = self.distinct_rows = len(frame)
        return frame


def pack(value: object) -> bytes:
    packed: bytes = msgpack.packb(value)
    return packed


def unpack(data: bytes) -> Any:
    """Decode msgpack with tuples for arrays, so that they can be dictionary keys again."""
    return msgpack.unpackb(data, use_list=False, strict_map_key=False)


def take(columns: Columns, rows: Array) -> Columns:
    if rows.dtype == np.bool_:
        rows = np.flatnonzero(rows)
    return {name: column[rows] for name, column in columns.items()}


def concatenate(parts: Sequence[Columns]) -> Columns:
    if len(parts) == 1:
        return parts[0]
    return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}


def to_numbers(numbers: Sequence[int]) -> Array:
    """Convert integers of any size to a column."""
    return np.array(numbers, np.int64 if max(map(abs, numbers), default=0) < _SAFE else object)


def multiply(left: Array, right: Array | int) -> Array:
    """Multiply exactly. Two results can be added without overflow."""
    is_safe = _magnitude(left) * _magnitude(np.asarray(right)) < _SAFE >> 1
    product: Array = left * right if is_safe else left.astype(object) * np.asarray(right, object)
    return product


def add_up(numbers: Array, groups: Array, count: int) -> Array:
    """Return the exact sum of each of `count` groups. Any of the sums can be added without overflow."""
    if numbers.dtype != object and _magnitude(numbers) * len(numbers) >= _SAFE:
        numbers = numbers.astype(object)
    sums = np.zeros(count, numbers.dtype)
    np.add.at(sums, groups, numbers)
    return sums


def aggregate(columns: Columns, summed: Sequence[str]) -> Columns:
    """Add up `summed` by all other columns, sorted by these. Rows whose sums are all 0 are dropped."""
    keys = [column for name, column in columns.items() if name not in summed]
    samples, groups = factorize(keys, len(columns[summed[0]]))
    sums = {name: add_up(columns[name], groups, len(samples)) for name in summed}
    kept = np.flatnonzero(np.logical_or.reduce([column != 0 for column in sums.values()]))
    rows = samples[kept]
    return {
        name: sums[name][kept] if name in sums else column[rows] for name, column in columns.items()
    }


def factorize(keys: Iterable[Array], count: int) -> tuple[Array, Array]:
    """Group `count` rows by their keys, in sorted order. Return one row per group, and each row's group.

    The keys are combined into one number, which is renumbered whenever it would outgrow a lookup table.
    """
    combined = np.zeros(count, np.int64)
    size = 1
    for column in keys if count else ():
        low = int(column.min())
        span = int(column.max()) - low + 1
        if span == 1:
            continue
        key = column.astype(np.int64) - low
        if size > 1 and size * span > _dense_limit(count):
            distinct, combined = _compress(combined, size)
            size = len(distinct)
        if size * span > _dense_limit(count):
            distinct, key = _compress(key, span)
            span = len(distinct)
        combined = combined * span + key
        size = size * span
    distinct, groups = _compress(combined, size)
    samples = np.empty(len(distinct), np.int64)
    samples[groups] = np.arange(count)
    return samples, groups


def _compress(numbers: Array, limit: int) -> tuple[Array, Array]:
    """Return the sorted distinct numbers, which are below `limit`, and each row's index into them."""
    if limit <= _dense_limit(len(numbers)):
        return distinct_bounded(numbers, limit)
    return np.unique(numbers, return_inverse=True)


def _dense_limit(count: int) -> int:
    return 4 * count + 4096


def _magnitude(numbers: Array) -> int:
    return max(int(numbers.max()), -int(numbers.min())) if numbers.size else 0
