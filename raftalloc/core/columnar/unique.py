"""Deduplicate the values or rows of an array without creating an object for each."""

from functools import lru_cache
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, broadcast, is_broadcast
from raftalloc.core.columnar.jit import JitLoop, OutputColumn, Slots

_MULTIPLIER: Final = 0x9E3779B97F4A7C15
"""Fibonacci hashing multiplier: 2^64 / golden ratio (Knuth, TAOCP 3, 6.4)."""
_MULTIPLIER_SIGNED: Final = _MULTIPLIER - (1 << 64)


def distinct(numbers: Column) -> tuple[list[int], Column]:
    """Return the distinct values by first occurrence, and each input's index into them."""
    if is_broadcast(numbers):
        return [numbers.item(0)], broadcast(0, len(numbers))
    first_rows, inverse = _factorize(numbers)
    return numbers[first_rows].tolist(), inverse


def distinct_values(numbers: Column) -> Column:
    """Return an array of the distinct values in order of first occurrence."""
    return numbers[_factorize(numbers)[0]]


def distinct_rows(rows: Column) -> tuple[Column, Column]:
    """Return one row index per distinct row of a matrix, and each row's index into those."""
    first_rows, groups = _factorize(rows @ _factors(rows.shape[1]))
    if (rows.take(first_rows[groups], axis=0) != rows).any():
        # Hash collision: fall back to sorting whole rows, which is exact but much slower.
        _, first_rows, groups = np.unique(rows, axis=0, return_index=True, return_inverse=True)
    return first_rows, groups.reshape(-1)


def _factorize(numbers: Column) -> tuple[Column, Column]:
    count = len(numbers)
    first_rows = np.empty(count, np.int64)
    inverse = np.empty(count, np.int64)
    slots = np.zeros(2 << count.bit_length(), np.int32)
    return first_rows[: factorize_into.run(numbers, slots, first_rows, inverse)], inverse


def _factorize_by_hashing(
    numbers: Column, slots: Slots, first_rows: OutputColumn, inverse: OutputColumn
) -> int:
    count = 0
    mask = len(slots) - 1
    for row in range(len(numbers)):
        number = numbers[row]
        at = ((number ^ number >> 32) * _MULTIPLIER_SIGNED >> 32) & mask
        while slots[at] and numbers[slots[at] - 1] != number:
            at = (at + 1) & mask
        if slots[at]:
            inverse[row] = inverse[slots[at] - 1]
        else:
            slots[at] = row + 1
            first_rows[count] = row
            inverse[row] = count
            count += 1
    return count


def _factorize_by_sorting(
    numbers: Column, slots: Slots, first_rows: OutputColumn, inverse: OutputColumn
) -> int:
    _, rows, sorted_inverse = np.unique(numbers, return_index=True, return_inverse=True)
    order = rows.argsort(kind="stable")
    slots[order] = np.arange(len(order))
    first_rows[: len(order)], inverse[:] = rows[order], slots[sorted_inverse]
    return len(order)


factorize_into = JitLoop(_factorize_by_hashing, _factorize_by_sorting)
"""Write each distinct value's first row and the inverse mapping; return the distinct count.

`slots` is scratch space for a hash table of row + 1. It must be zeroed, with a power-of-two size
above twice the input length.
"""


@lru_cache(maxsize=64)
def _factors(columns: int) -> Column:
    """Return a different odd hash multiplier for each column."""
    return np.array([pow(_MULTIPLIER, 1 + at, 1 << 64) for at in range(columns)], np.uint64).view(
        np.int64
    )


def distinct_bounded(column: Column, limit: int) -> tuple[Column, Column]:
    """Return the sorted distinct values and each row's index into them.

    Unlike `np.unique`, this does not sort. Values must lie in [0, limit), and `limit` should not be
    much larger than the column.
    """
    inverse = np.zeros(limit, np.int64)
    inverse[column] = 1
    numbers = np.flatnonzero(inverse)
    inverse[numbers] = np.arange(len(numbers))
    return numbers, inverse[column]
