"""Base-128 varints, as in a packed `repeated int64` (Protocol Buffers, "Encoding").

Each byte holds seven bits, least significant first, and a continuation bit. Negative values take
ten bytes.
"""

from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.jit import JitLoop, Octets, OutputColumn

BYTES_MAX: Final = 10
"""Maximum encoded size of one value."""
_SIZE_THRESHOLDS: Final = np.array([1 << 7 * size for size in range(1, BYTES_MAX)], np.uint64)
_STEP: Final = 2_000
"""Values that the interpreted loop encodes between two chances to pause."""
_SIGN: Final = -(1 << 63)
_LOGICAL_SHIFT_MASK: Final = (1 << 57) - 1


def read(data: bytes) -> Column:
    """Decode varints. Raise ValueError if one is truncated or too long."""
    if not read_into.is_compiled:
        work.spend(len(data) // 2)
    numbers = np.empty(len(data), np.int64)
    count = read_into.run(data, numbers)
    if count < 0:
        raise ValueError("truncated or overlong varint")
    return numbers[:count]


def write(numbers: Column) -> bytes:
    """Encode a column as varints."""
    if write_into.is_compiled:
        return _write(numbers)
    starts = work.counted(range(0, len(numbers), _STEP), min(len(numbers), _STEP))
    return b"".join([_write(numbers[start : start + _STEP]) for start in starts])


def _write(numbers: Column) -> bytes:
    data = np.empty(BYTES_MAX * len(numbers), np.uint8)
    return data[: write_into.run(numbers, data)].tobytes()


def sizes(numbers: Column) -> Column:
    """Return the encoded size of each value in bytes."""
    return _SIZE_THRESHOLDS.searchsorted(numbers.astype(np.uint64), "right") + 1


@JitLoop
def read_into(data: bytes, numbers: OutputColumn) -> int:
    """Decode and return the count, or -1 if malformed. Like protobuf, drop bits beyond 64."""
    count = number = shift = 0
    for byte in data:
        if shift < 63:
            number |= (byte & 127) << shift
        elif byte > 127:
            return -1
        elif byte & 1:
            number |= _SIGN
        shift += 7
        if byte <= 127:
            numbers[count] = number
            count += 1
            number = shift = 0
    return count if shift == 0 else -1


@JitLoop
def write_into(numbers: Column, data: Octets) -> int:
    """Encode into `data` and return the number of bytes written."""
    end = 0
    for each in numbers:
        number = int(each)
        while not 0 <= number <= 127:
            data[end] = number & 127 | 128
            number = number >> 7 & _LOGICAL_SHIFT_MASK
            end += 1
        data[end] = number
        end += 1
    return end
