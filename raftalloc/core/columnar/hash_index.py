"""Which row of a table an id stands in: an open hash table of row numbers alone; the ids are a column of the table.

slots: 0, or 1 + a row. A row stands in the first slot that was free from `home_of` its id on, so that a search ends at
the first 0; where one goes, those behind it move up. What stands where depends on the order in which ids came, and
shows nowhere.

The functions are written in the part of Python that numba compiles, for `kernel`. Uncompiled they are given views of
the arrays, whose single numbers cost a third.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.jit import Loop, Room, Slots

_SLOTS_MIN = 128
_SLOTS_FEW = 1 << 17
_SLOTS_MANY = 1 << 21
"""Beyond _SLOTS_FEW there are so many at once, 8 MB: to move half a million rows would keep all waiting for 40 ms."""
_LOW = 0xFFFF_FFFF
_FACTOR = 1_640_531_527
"""2^32 over the square of the golden ratio: ids that follow each other stand far apart."""
Cells = Any
"""A column, or its memory view."""


class Lookup:
    """Rows by id."""

    __slots__ = ("_cells", "_ids", "count", "ids", "slots")

    def __init__(self, ids: Column) -> None:
        """`ids`: the column."""
        self.count = 0
        self.slots: Column = np.zeros(_SLOTS_MIN, np.int32)
        self.look_at(ids)

    def look_at(self, ids: Column) -> None:
        """The column, or the slots, are another array now."""
        self.ids = ids
        self._ids, self._cells = ids.data, self.slots.data

    def row(self, ident: int) -> int:
        """Where an id stands, or -1."""
        return find(ident, self._ids, self._cells)

    def rows(self, idents: Column) -> Column:
        """The same of many."""
        found = np.empty(len(idents), np.int64)
        find_all.run(idents, self.ids, self.slots, found)
        return found

    def put(self, row: int) -> None:
        """A row, in whose column the id stands."""
        self.make_room(1)
        put(row, self._ids[row], self._cells)
        self.count += 1

    def take(self, row: int) -> None:
        """It is forgotten, before its id is."""
        take(row, self._ids, self._cells)
        self.count -= 1

    def make_room(self, more: int) -> None:
        """For so many."""
        if _slots_for(self.count + more) > len(self.slots):
            self.fill(self.slots[self.slots > 0].astype(np.int64) - 1, more)

    def renew(self, more: int) -> Column:
        """The same for a batch: new slots where there are too few, and the old ones for `refill`; else nothing."""
        before, count = self.slots, _slots_for(self.count + more)
        if count <= len(before):
            return before[:0]
        self.slots = np.zeros(count, np.int32)
        self.look_at(self.ids)
        return before

    def fill(self, rows: Column, more: int = 0) -> None:
        """Hold these rows and no others, with room for more."""
        count = max(len(self.slots), _slots_for(len(rows) + more))
        self.count, self.slots = len(rows), np.zeros(count, np.int32)
        at = home_of(self.ids[rows], count - 1)
        while len(rows):  # of those that want the same slot the last gets it
            free = self.slots[at] == 0
            self.slots[at[free]] = rows[free] + 1
            left = self.slots[at] != rows + 1
            rows, at = rows[left], (at[left] + 1) & (count - 1)
        self.look_at(self.ids)


def _slots_for(rows: int) -> int:
    """A power of two, of which half at most are in use; of many, two thirds."""
    if 2 * rows <= _SLOTS_FEW:
        return 1 << (2 * rows - 1).bit_length()
    return max(_SLOTS_MANY, 1 << (3 * rows // 2).bit_length())


def home_of(ident: Any, last: int) -> Any:
    """The slot in which an id would like to stand, of 0 .. last; of a number, or of many."""
    return (((ident ^ (ident >> 32)) & _LOW) * _FACTOR & _LOW) * (last + 1) >> 32


def find(ident: int, ids: Cells, slots: Cells) -> int:
    """The row in which an id stands, or -1."""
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
"""Writes to `found` what `find` says of each."""


def put(row: int, ident: int, slots: Cells) -> None:
    """A row that is not there yet."""
    last = len(slots) - 1
    at = home_of(ident, last)
    while slots[at] > 0:
        at = (at + 1) & last
    slots[at] = row + 1


def refill(before: Cells, ids: Cells, slots: Cells) -> None:
    """Move all that stands in other slots. They are in the order of the new ones, but for few: that is quick."""
    for slot in before:
        if slot > 0:
            put(slot - 1, ids[slot - 1], slots)


def take(row: int, ids: Cells, slots: Cells) -> None:
    """A row that is there."""
    last = len(slots) - 1
    hole = home_of(ids[row], last)
    while slots[hole] != row + 1:
        hole = (hole + 1) & last
    at = (hole + 1) & last
    while slots[at] > 0:
        # What stands as far from its home as from the hole, or further, is found there as well.
        if (at - home_of(ids[slots[at] - 1], last)) & last >= (at - hole) & last:
            slots[hole] = slots[at]
            hole = at
        at = (at + 1) & last
    slots[hole] = 0
