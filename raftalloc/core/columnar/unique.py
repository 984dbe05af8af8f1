"""Deduplicate the values or rows of an array without creating an object for each."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, repeated, says_one
from raftalloc.core.columnar.jit import Loop, Room, Slots

_ODD: Final = 0x9E3779B97F4A7C15
"""Fibonacci hashing multiplier: 2^64 / golden ratio (Knuth, TAOCP 3, 6.4)."""
_ODD_SIGNED: Final = _ODD - (1 << 64)


def distinct(numbers: Column) -> tuple[list[int], Column]:
    """Return the distinct values by first occurrence, and each input's index into them."""
    if says_one(numbers):
        return [numbers.item(0)], repeated(0, len(numbers))
    firsts, places = _apart(numbers)
    return numbers[firsts].tolist(), places


def each_once(numbers: Column) -> Column:
    """Return an array of the distinct values in order of first occurrence."""
    return numbers[_apart(numbers)[0]]


def distinct_rows(rows: Column) -> tuple[Column, Column]:
    """Return one row index per distinct row of a matrix, and each row's index into those."""
    places, numbers = _apart(rows @ _factors(rows.shape[1]))
    if (rows.take(places[numbers], axis=0) != rows).any():
        # Hash collision: fall back to sorting whole rows, which is exact but much slower.
        _, places, numbers = np.unique(rows, axis=0, return_index=True, return_inverse=True)
    return places, numbers.reshape(-1)


def _apart(numbers: Column) -> tuple[Column, Column]:
    count = len(numbers)
    firsts, places = np.empty(count, np.int64), np.empty(count, np.int64)
    slots = np.zeros(2 << count.bit_length(), np.int32)
    return firsts[: tell_apart.run(numbers, slots, firsts, places)], places


def _tell_apart(numbers: Column, slots: Slots, firsts: Room, places: Room) -> int:
    count, last = 0, len(slots) - 1
    for row in range(len(numbers)):
        number = numbers[row]
        at = ((number ^ number >> 32) * _ODD_SIGNED >> 32) & last
        while slots[at] and numbers[slots[at] - 1] != number:
            at = (at + 1) & last
        if slots[at]:
            places[row] = places[slots[at] - 1]
        else:
            slots[at], firsts[count], places[row] = row + 1, row, count
            count += 1
    return count


def _tell_apart_by_sorting(numbers: Column, slots: Slots, firsts: Room, places: Room) -> int:
    _, rows, rising = np.unique(numbers, return_index=True, return_inverse=True)
    order = rows.argsort(kind="stable")
    slots[order] = np.arange(len(order))
    firsts[: len(order)], places[:] = rows[order], slots[rising]
    return len(order)


tell_apart = Loop(_tell_apart, _tell_apart_by_sorting)
"""Write each distinct value's first row and the inverse mapping; return the distinct count.

`slots` is scratch space for a hash table of row + 1. It must be zeroed, with a power-of-two size
above twice the input length.
"""


@lru_cache(maxsize=64)
def _factors(columns: int) -> Column:
    """Return a different odd hash multiplier for each column."""
    return np.array([pow(_ODD, 1 + at, 1 << 64) for at in range(columns)], np.uint64).view(np.int64)


def present(column: Column, below: int) -> tuple[Column, Column]:
    """Return the sorted distinct values and each row's index into them.

    Unlike `np.unique`, this does not sort. Values must lie in [0, limit), and `limit` should not be
    much larger than the column.
    """
    places = np.zeros(below, np.int64)
    places[column] = 1
    numbers = np.flatnonzero(places)
    places[numbers] = np.arange(len(numbers))
    return numbers, places[column]
