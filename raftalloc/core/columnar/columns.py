"""Compact msgpack encoding of int64 columns.

    empty                    b""
    constant                 the value
    arithmetic progression   [first, step]
    small range              [minimum, bytes]: offsets of 1, 2 or 4 bytes (frame of reference)
    otherwise                bytes: raw int64

All bytes are little-endian. The encoding is canonical: it depends only on the values. Short lists
are encoded in pure Python to avoid numpy's per-call overhead.
"""

import sys
from array import array
from collections.abc import Sequence
from functools import lru_cache
from operator import countOf
from struct import Struct
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.jit import JitLoop

Column = NDArray[np.int64]
"""An int64 array, usually of shape (n,)."""
Mask = NDArray[np.bool_]
"""A boolean array, usually of shape (n,)."""
Numbers = Sequence[int] | Column

assert sys.byteorder == "little", (
    "the formats are little-endian; big-endian machines are not supported"
)
assert array("q").itemsize == 8, "int64 columns need an 8-byte 'q'"
assert array("I").itemsize == 4, "columns of 4 bytes need a 4-byte 'I'"

FULL_WIDTH = 8
_SHORT_COLUMN_MAX = 32
_INT64 = Struct("<q")
INT64_MIN = -(1 << 63)
INT64_MAX = (1 << 63) - 1
_OFFSET_LIMIT = 1 << 32
"""Exclusive upper bound on the step or range of a compactly encoded column."""
_OFFSET_TYPES = {1: ("B", np.uint8), 2: ("H", np.uint16), 4: ("I", np.uint32)}


@lru_cache(maxsize=1024)
def broadcast(number: int, count: int) -> Column:
    """Return a read-only constant column that stores `number` once (stride 0)."""
    return np.ndarray((count,), np.int64, _INT64.pack(number), 0, (0,))


def to_column(numbers: Numbers) -> Column:
    """Convert a sequence to a column, broadcasting it if all values are equal."""
    if isinstance(numbers, np.ndarray):
        return numbers
    if numbers and numbers[0] == numbers[-1] and numbers.count(numbers[0]) == len(numbers):
        return broadcast(numbers[0], len(numbers))
    return np.array(numbers, np.int64)


def is_broadcast(numbers: Column) -> bool:
    """Return whether the column is non-empty and has stride 0, and so is constant."""
    return numbers.strides[0] == 0 and len(numbers) > 0


def pack_numbers(numbers: Numbers) -> Any:
    """Encode a column as a msgpack value. Raise OverflowError for values outside int64."""
    count = len(numbers)
    if not count:
        return b""
    if type(numbers) is np.ndarray:
        if count == 1 or not numbers.strides[0]:
            return numbers.item(0)
    elif count <= _SHORT_COLUMN_MAX:
        first = numbers[0]
        if countOf(numbers, first) == count and INT64_MIN <= first <= INT64_MAX:
            return int(first)
        return _pack_list(numbers)
    return _pack_array(np.asarray(numbers, np.int64))


@lru_cache(maxsize=1024, typed=True)
def pack_short(*numbers: int) -> Any:
    """Return a cached `pack_numbers`, for short columns that recur. Do not modify it."""
    return pack_numbers(numbers)


def _pack_list(numbers: Any) -> Any:
    low = min(numbers)
    high = max(numbers)
    if low < INT64_MIN or high > INT64_MAX:
        raise OverflowError(f"values {low}..{high} do not fit in int64")
    if low == high:
        return int(low)
    first = int(numbers[0])
    step = numbers[1] - numbers[0]
    if 0 < abs(step) < _OFFSET_LIMIT and high - low == abs(step) * (len(numbers) - 1):
        progression = range(first, first + step * len(numbers), step)
        if all(map(int.__eq__, numbers, progression)):
            return [first, step]
    width = _offset_width(high - low)
    if width == FULL_WIDTH:
        return array("q", numbers).tobytes()
    offsets = [number - low for number in numbers]
    return [int(low), array(_OFFSET_TYPES[width][0], offsets).tobytes()]


def _pack_array(numbers: Column) -> Any:
    low, high, step = extent.run(numbers)
    width = encoded_width(len(numbers), low, high, step)
    if not width:
        return low if low == high else [numbers.item(0), step]
    data = encode_offsets(numbers, low, width)
    return data if width == FULL_WIDTH else [low, data]


def encoded_width(count: int, low: int, high: int, step: int) -> int:
    """Return the encoded bytes per value, or 0 for a constant or arithmetic progression."""
    # Comparing against the range also rejects a step that overflowed.
    if abs(step) < _OFFSET_LIMIT and high - low == abs(step) * (count - 1):
        return 0
    return _offset_width(high - low)


def encode_offsets(numbers: Column, low: int, width: int) -> bytes:
    """Encode each value as a `width`-byte offset from `low`, or as is at full width."""
    if width == FULL_WIDTH:
        return numbers.tobytes()
    # Truncating before subtracting gives the same offsets and avoids a full-width copy.
    offsets = numbers.astype(_OFFSET_TYPES[width][1])
    if low:
        offsets -= low % (1 << 8 * width)
    return offsets.tobytes()


def _extent(numbers: Column) -> tuple[int, int, int]:
    low = high = previous = numbers[0]
    step = numbers[1] - low if len(numbers) > 1 else 0
    uneven = 0
    for number in numbers[1:]:
        low = min(low, number)
        high = max(high, number)
        uneven |= (number - previous) ^ step
        previous = number
    return low, high, 0 if uneven else step


def _extent_numpy(numbers: Column) -> tuple[int, int, int]:
    # On short columns, argmin and argmax are much faster than min, max and all.
    low = numbers.item(numbers.argmin())
    high = numbers.item(numbers.argmax())
    if low == high:
        return low, high, 0
    steps = numbers[1:] - numbers[:-1]
    return low, high, steps.item(0) if steps.argmin() == steps.argmax() else 0


extent = JitLoop(_extent, _extent_numpy)
"""Return (minimum, maximum, step). The step is 0 if it varies, and may have overflowed."""


def bounds(numbers: Column) -> tuple[int, int]:
    """Return the minimum and maximum of a non-empty column."""
    if not numbers.strides[0]:
        return (numbers.item(0),) * 2
    return extent.run(numbers)[:2]


def all_in_range(numbers: Column, minimum: int, maximum: int = INT64_MAX) -> bool:
    """Return whether all values lie within the inclusive bounds (true if empty)."""
    if not len(numbers):
        return True
    low, high = bounds(numbers)
    return minimum <= low and high <= maximum


def concat_columns(columns: Sequence[Column]) -> Column:
    """Concatenate columns. Broadcasts of the same value remain a broadcast."""
    if all(map(is_broadcast, columns)) and len({column.item(0): None for column in columns}) == 1:
        return broadcast(columns[0].item(0), sum(map(len, columns)))
    return np.concatenate(columns)


def _offset_width(distance: int) -> int:
    """Return the bytes needed to store offsets up to `distance`."""
    if distance < 1 << 8:
        return 1
    if distance < 1 << 16:
        return 2
    return 4 if distance < _OFFSET_LIMIT else 8


def unpack_numbers(packed: Any, count: int) -> list[int]:
    """Decode `count` values into a list. Raise ValueError or TypeError if malformed."""
    if type(packed) is int:
        return [_check_int64(packed)] * count
    if type(packed) is bytes:
        if len(packed) != 8 * count:
            raise ValueError(f"invalid size for a column of {count} values: {len(packed)} bytes")
        return array("q", packed).tolist()
    first, rest = packed
    if type(first) is not int:
        raise TypeError(f"expected int, got {first!r:.40}")
    if type(rest) is int:
        _check_progression(first, rest, count)
        return list(range(first, first + rest * count, rest))
    offsets = array(_OFFSET_TYPES[_infer_width(rest, count)][0], rest).tolist()
    _check_int64(first), _check_int64(first + max(offsets))
    return [first + number for number in offsets]


def unpack_column(packed: Any, count: int) -> Column:
    """Decode like `unpack_numbers`, into an array that the caller must not modify."""
    if type(packed) is int:
        return broadcast(_check_int64(packed), count)
    if type(packed) is bytes:
        if len(packed) != 8 * count:
            raise ValueError(f"invalid size for a column of {count} values: {len(packed)} bytes")
        return np.frombuffer(packed, np.int64)
    if type(packed) is list and len(packed) == 2:
        low, rest = packed
        if type(low) is not int:
            raise TypeError(f"expected int, got {low!r:.40}")
        if type(rest) is int:
            _check_progression(low, _check_int64(rest), count)
            progression: Column = np.arange(count) * rest + low
            return progression
        offsets = np.frombuffer(rest, _OFFSET_TYPES[_infer_width(rest, count)][1])
        if not INT64_MIN <= low <= INT64_MAX - _OFFSET_LIMIT:
            _check_int64(low), _check_int64(low + int(offsets.max()))
        numbers: Column = offsets.astype(np.int64)
        if low:
            numbers += low
        return numbers
    return np.array(unpack_numbers(packed, count), np.int64)


def _check_progression(first: int, step: int, count: int) -> None:
    """Raise ValueError if an arithmetic progression is degenerate or overflows int64."""
    if not step or not count:
        raise ValueError("a progression column needs a non-zero step and length")
    _check_int64(first), _check_int64(first + step * (count - 1))


def _infer_width(data: Any, count: int) -> int:
    """Return the bytes per value of an offset-encoded column, validating its size."""
    if type(data) is not bytes:
        raise TypeError(f"expected column bytes, got {data!r:.40}")
    width = len(data) // count if count else 0
    if width not in _OFFSET_TYPES or width * count != len(data):
        raise ValueError(f"invalid size for a column of {count} values: {len(data)} bytes")
    return width


def _check_int64(number: int) -> int:
    if not INT64_MIN <= number <= INT64_MAX:
        raise ValueError(f"{number} does not fit in int64")
    return number
