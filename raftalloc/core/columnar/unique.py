"""Which numbers and which rows are equal, without making an object of any."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column, repeated, says_one
from raftalloc.core.columnar.jit import Loop, Room, Slots

_ODD: Final = 0x9E3779B97F4A7C15
"""2^64 over the golden ratio: its multiples lie far apart (Knuth, TAOCP 3, 6.4)."""
_ODD_SIGNED: Final = _ODD - (1 << 64)


def distinct(numbers: Column) -> tuple[list[int], Column]:
    """Each number once, in the order in which they come first; and (numbers,), which of these each is."""
    if says_one(numbers):
        return [numbers.item(0)], repeated(0, len(numbers))
    firsts, places = _apart(numbers)
    return numbers[firsts].tolist(), places


def each_once(numbers: Column) -> Column:
    """The first of the two, as an array."""
    return numbers[_apart(numbers)[0]]


def distinct_rows(rows: Column) -> tuple[Column, Column]:
    """Of (rows, columns): (distinct rows,) a place of each, and (rows,) which of these each row equals."""
    places, numbers = _apart(rows @ _factors(rows.shape[1]))
    if (rows.take(places[numbers], axis=0) != rows).any():
        # Two that differ came to the same sum: sorting whole rows takes ten times as long, and errs never.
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
"""Writes where each number comes first, and which of these each is; answers how many there are.

slots: zeros, a power of two and more than twice the numbers: an open hash table of 1 + row.
"""


@lru_cache(maxsize=64)
def _factors(columns: int) -> Column:
    """(columns,): odd, and unlike each other."""
    return np.array([pow(_ODD, 1 + at, 1 << 64) for at in range(columns)], np.uint64).view(np.int64)


def present(column: Column, below: int) -> tuple[Column, Column]:
    """(distinct,): the numbers of a column, all of 0 .. below - 1, rising; (rows,): which of these each row has.

    As np.unique, without its sorting: for numbers of a table, which are not far below how many there are.
    """
    places = np.zeros(below, np.int64)
    places[column] = 1
    numbers = np.flatnonzero(places)
    places[numbers] = np.arange(len(numbers))
    return numbers, places[column]
