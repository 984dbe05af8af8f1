"""Map ids to table rows with linear probing and backward-shift deletion.

A slot holds row + 1, or 0 if empty; keys are read from the table's id column. The slot layout
depends on insertion order but is never observable.

The fast-path kernel calls the module-level functions, so they must stay within numba's subset of
Python. Interpreted callers pass memoryviews, whose scalar access is faster than numpy's.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.jit import Loop, Room, Slots

_SLOTS_MIN = 128
_SLOTS_FEW = 1 << 17
_SLOTS_MANY = 1 << 21
"""Size (8 MB) to jump to beyond `_SLOTS_SMALL`. Doubling instead would stall the event loop to
rehash hundreds of thousands of rows.
"""
_LOW = 0xFFFF_FFFF
_FACTOR = 1_640_531_527
"""Fibonacci hashing multiplier (2^32 / golden ratio squared), which spreads consecutive ids."""
Cells = Any
"""A column or its memoryview."""


class Lookup:
    """Hash index over the id column of a table."""

    __slots__ = ("_cells", "_ids", "count", "ids", "slots")

    def __init__(self, ids: Column) -> None:
        self.count = 0
        self.slots: Column = np.zeros(_SLOTS_MIN, np.int32)
        self.look_at(ids)

    def look_at(self, ids: Column) -> None:
        """Refresh the cached views after the id column or the slots were reallocated."""
        self.ids = ids
        self._ids, self._cells = ids.data, self.slots.data

    def row(self, ident: int) -> int:
        """Return the row of an id, or -1."""
        return find(ident, self._ids, self._cells)

    def rows(self, idents: Column) -> Column:
        """Return the row of each id, or -1 for unknown ids."""
        found = np.empty(len(idents), np.int64)
        find_all.run(idents, self.ids, self.slots, found)
        return found

    def put(self, row: int) -> None:
        """Index a row whose id is already in the id column."""
        self.make_room(1)
        put(row, self._ids[row], self._cells)
        self.count += 1

    def take(self, row: int) -> None:
        """Remove a row. Call this before clearing its id."""
        take(row, self._ids, self._cells)
        self.count -= 1

    def make_room(self, more: int) -> None:
        """Grow and rehash if needed to fit `extra` more rows."""
        if _slots_for(self.count + more) > len(self.slots):
            self.fill(self.slots[self.slots > 0].astype(np.int64) - 1, more)

    def renew(self, more: int) -> Column:
        """Grow to fit `extra` more rows, leaving the rehash to the caller.

        Return the old slots to pass to `rehash`, or an empty array if the index did not grow.
        """
        before, count = self.slots, _slots_for(self.count + more)
        if count <= len(before):
            return before[:0]
        self.slots = np.zeros(count, np.int32)
        self.look_at(self.ids)
        return before

    def fill(self, rows: Column, more: int = 0) -> None:
        """Index exactly these rows, with capacity for `extra` more."""
        count = max(len(self.slots), _slots_for(len(rows) + more))
        self.count, self.slots = len(rows), np.zeros(count, np.int32)
        at = home_of(self.ids[rows], count - 1)
        while len(rows):  # On a collision the last row wins and the others keep probing.
            free = self.slots[at] == 0
            self.slots[at[free]] = rows[free] + 1
            left = self.slots[at] != rows + 1
            rows, at = rows[left], (at[left] + 1) & (count - 1)
        self.look_at(self.ids)


def _slots_for(rows: int) -> int:
    """Return a power-of-two size with a load factor of at most 1/2, or 2/3 when large."""
    if 2 * rows <= _SLOTS_FEW:
        return 1 << (2 * rows - 1).bit_length()
    return max(_SLOTS_MANY, 1 << (3 * rows // 2).bit_length())


def home_of(ident: Any, last: int) -> Any:
    """Hash an id, or an array of ids, to a slot in 0..mask."""
    return (((ident ^ (ident >> 32)) & _LOW) * _FACTOR & _LOW) * (last + 1) >> 32


def find(ident: int, ids: Cells, slots: Cells) -> int:
    """Return the row of an id, or -1."""
    last = len(slots) - 1
    at = home_of(ident, last)
    while slots[at] > 0:
        if ids[slots[at] - 1] == ident:
            return int(slots[at] - 1)
        at = (at + 1) & last
    return -1


def _find_all(idents: Column, ids: Column, slots: Slots, found: Room) -> None:
    for at in range(len(idents)):
        found[at] = find(idents[at], ids, slots)


def _find_all_in_steps(idents: Column, ids: Column, slots: Slots, found: Room) -> None:
    found[:] = -1
    last, left = len(slots) - 1, np.arange(len(idents))
    at = home_of(idents, last)
    while len(left):
        rows = slots[at].astype(np.int64) - 1
        there = (ids[rows] == idents[left]) & (rows >= 0)
        found[left[there]] = rows[there]
        further = (rows >= 0) & ~there
        left, at = left[further], (at[further] + 1) & last


find_all = Loop(_find_all, _find_all_in_steps)
"""Write the result of `find_row` for each id to `found`."""


def put(row: int, ident: int, slots: Cells) -> None:
    """Insert a row that is not yet indexed."""
    last = len(slots) - 1
    at = home_of(ident, last)
    while slots[at] > 0:
        at = (at + 1) & last
    slots[at] = row + 1


def refill(before: Cells, ids: Cells, slots: Cells) -> None:
    """Reinsert all rows. The hash nearly preserves slot order, so writes are sequential."""
    for slot in before:
        if slot > 0:
            put(slot - 1, ids[slot - 1], slots)


def take(row: int, ids: Cells, slots: Cells) -> None:
    """Remove a row, which must be indexed."""
    last = len(slots) - 1
    hole = home_of(ids[row], last)
    while slots[hole] != row + 1:
        hole = (hole + 1) & last
    at = (hole + 1) & last
    while slots[at] > 0:
        # An entry can move back if the hole lies on its probe path.
        if (at - home_of(ids[slots[at] - 1], last)) & last >= (at - hole) & last:
            slots[hole] = slots[at]
            hole = at
        at = (at + 1) & last
    slots[hole] = 0
