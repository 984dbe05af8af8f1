"""Columns of integers <-> what msgpack writes of them: small where they say little.

    nothing                      b""
    all equal                    the number
    rising or falling evenly     [first, step]
    close together               [lowest, bytes]: what each is above it, in 1, 2 or 4 bytes
    anything else                bytes: int64

Little-endian. The form follows from the numbers alone, so equal columns are equal bytes, however they were made:
short ones in plain Python, which for the few numbers of a single request costs a tenth of what numpy does.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Sequence
from functools import lru_cache
from struct import Struct
from typing import Any

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.columnar.jit import Loop

Column = NDArray[np.int64]
Numbers = Sequence[int] | Column

assert sys.byteorder == "little", (
    "the formats are little-endian; big-endian machines are not supported"
)
assert array("q").itemsize == 8, "int64 columns need an 8-byte 'q'"
assert array("I").itemsize == 4, "columns of 4 bytes need a 4-byte 'I'"

WIDE = 8
_FEW = 32
_ONE = Struct("<q")
LEAST, MOST = -(1 << 63), (1 << 63) - 1
_FAR = 1 << 32
"""Steps and distances of so much are not written in short."""
_NARROW = {1: ("B", np.uint8), 2: ("H", np.uint16), 4: ("I", np.uint32)}


@lru_cache(maxsize=1024)
def repeated(number: int, count: int) -> Column:
    """(count,): one number again and again, that takes the room of one. `says_one` tells it from others at once."""
    return np.ndarray((count,), np.int64, _ONE.pack(number), 0, (0,))


def column_of(numbers: Numbers) -> Column:
    """(numbers,): of a list."""
    if isinstance(numbers, np.ndarray):
        return numbers
    if numbers and numbers[0] == numbers[-1] and numbers.count(numbers[0]) == len(numbers):
        return repeated(numbers[0], len(numbers))
    return np.array(numbers, np.int64)


def says_one(numbers: Column) -> bool:
    """Whether it is known to have the same number in all rows, of which there are some."""
    return numbers.strides[0] == 0 and len(numbers) > 0


def pack_numbers(numbers: Numbers) -> Any:
    """A column for msgpack. Raises OverflowError for what does not fit int64."""
    count = len(numbers)
    if not count:
        return b""
    if type(numbers) is np.ndarray:
        if count == 1 or not numbers.strides[0]:
            return numbers.item(0)
    elif count == 1 and LEAST <= numbers[0] <= MOST:  # as of a request alone
        return int(numbers[0])
    elif count <= _FEW:
        return _pack_few(numbers)
    return _pack_many(np.asarray(numbers, np.int64))


def _pack_few(numbers: Any) -> Any:
    low, high = min(numbers), max(numbers)
    if low < LEAST or high > MOST:
        raise OverflowError(f"{low}..{high} does not fit int64")
    if low == high:
        return int(low)
    first, step = int(numbers[0]), numbers[1] - numbers[0]
    if 0 < abs(step) < _FAR and high - low == abs(step) * (len(numbers) - 1):
        evenly = range(first, first + step * len(numbers), step)
        if all(map(int.__eq__, numbers, evenly)):
            return [first, step]
    width = _width(high - low)
    if width == WIDE:
        return array("q", numbers).tobytes()
    above = [number - low for number in numbers]
    return [int(low), array(_NARROW[width][0], above).tobytes()]


def _pack_many(numbers: Column) -> Any:
    low, high, step = extent.run(numbers)
    width = width_of(len(numbers), low, high, step)
    if not width:
        return low if low == high else [numbers.item(0), step]
    data = narrowed(numbers, low, width)
    return data if width == WIDE else [low, data]


def width_of(count: int, low: int, high: int, step: int) -> int:
    """Bytes for each number of a column of this `extent`; 0 where all are equal, or rise or fall evenly."""
    # What overflowed is not as far apart as it should be.
    if abs(step) < _FAR and high - low == abs(step) * (count - 1):
        return 0
    return _width(high - low)


def narrowed(numbers: Column, low: int, width: int) -> bytes:
    """What each is above `low` in so many bytes; in WIDE ones, what it is."""
    if width == WIDE:
        return numbers.tobytes()
    # Both lose their upper bytes, and the difference has none: so no copy is made that is as wide as the column.
    above = numbers.astype(_NARROW[width][1])
    if low:
        above -= low % (1 << 8 * width)
    return above.tobytes()


def _extent(numbers: Column) -> tuple[int, int, int]:
    low = high = before = numbers[0]
    step = numbers[1] - low if len(numbers) > 1 else 0
    uneven = 0
    for number in numbers[1:]:
        low, high = min(low, number), max(high, number)
        uneven |= (number - before) ^ step
        before = number
    return low, high, 0 if uneven else step


def _extent_in_steps(numbers: Column) -> tuple[int, int, int]:
    # Not min, max and all: for a short column those take several times as long.
    low, high = numbers.item(numbers.argmin()), numbers.item(numbers.argmax())
    if low == high:
        return low, high, 0
    steps = numbers[1:] - numbers[:-1]
    return low, high, steps.item(0) if steps.argmin() == steps.argmax() else 0


extent = Loop(_extent, _extent_in_steps)
"""Of some numbers: the lowest, the highest, and what each is above the one before, or 0; that may have overflowed."""


def bounds(numbers: Column) -> tuple[int, int]:
    """The lowest and the highest, of one number at least."""
    if not numbers.strides[0]:
        return (numbers.item(0),) * 2
    return extent.run(numbers)[:2]


def are_within(numbers: Column, least: int, most: int = MOST) -> bool:
    """Whether all of them are; also where there are none."""
    if not len(numbers):
        return True
    low, high = bounds(numbers)
    return least <= low and high <= most


def one_after_another(columns: Sequence[Column]) -> Column:
    """As one; it has a single number in memory where all of them say the same one."""
    if all(map(says_one, columns)) and len({each.item(0): None for each in columns}) == 1:
        return repeated(columns[0].item(0), sum(map(len, columns)))
    return np.concatenate(columns)


def _width(distance: int) -> int:
    """Bytes for each number of a column that reaches so far."""
    if distance < 1 << 8:
        return 1
    if distance < 1 << 16:
        return 2
    return 4 if distance < _FAR else 8


def unpack_numbers(packed: Any, count: int) -> list[int]:
    """The inverse, for a column known to be so long. Raises ValueError or TypeError for what is no such column."""
    if type(packed) is int:
        return [_checked(packed)] * count
    if type(packed) is bytes:
        if len(packed) != 8 * count:
            raise ValueError(f"{len(packed)} bytes for a column of {count}")
        return array("q", packed).tolist()
    first, rest = packed
    if type(first) is not int:
        raise TypeError(f"{first!r:.40} is no int")
    if type(rest) is int:
        _evenly(first, rest, count)
        return list(range(first, first + rest * count, rest))
    above = array(_NARROW[_width_of(rest, count)][0], rest).tolist()
    _checked(first), _checked(first + max(above))
    return [first + number for number in above]


def unpack_column(packed: Any, count: int) -> Column:
    """The same as an array, (count,), not to be written to."""
    if type(packed) is int:
        return repeated(_checked(packed), count)
    if type(packed) is bytes:
        if len(packed) != 8 * count:
            raise ValueError(f"{len(packed)} bytes for a column of {count}")
        return np.frombuffer(packed, np.int64)
    if type(packed) is list and len(packed) == 2:
        low, rest = packed
        if type(low) is not int:
            raise TypeError(f"{low!r:.40} is no int")
        if type(rest) is int:
            _evenly(low, _checked(rest), count)
            evenly: Column = np.arange(count) * rest + low
            return evenly
        above = np.frombuffer(rest, _NARROW[_width_of(rest, count)][1])
        if not LEAST <= low <= MOST - _FAR:
            _checked(low), _checked(low + int(above.max()))
        numbers: Column = above.astype(np.int64)
        if low:
            numbers += low
        return numbers
    return np.array(unpack_numbers(packed, count), np.int64)


def _evenly(first: int, step: int, count: int) -> None:
    """Refuse a column that cannot rise or fall evenly so far."""
    if not step or not count:
        raise ValueError("a column that rises by nothing, or to nowhere")
    _checked(first), _checked(first + step * (count - 1))


def _width_of(data: Any, count: int) -> int:
    """Bytes of each number of a narrow column."""
    if type(data) is not bytes:
        raise TypeError(f"{data!r:.40} is no column")
    width = len(data) // count if count else 0
    if width not in _NARROW or width * count != len(data):
        raise ValueError(f"{len(data)} bytes for a column of {count}")
    return width


def _checked(number: int) -> int:
    if not LEAST <= number <= MOST:
        raise ValueError(f"{number} is no int64")
    return number
