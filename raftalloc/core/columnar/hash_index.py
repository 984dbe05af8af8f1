"""Map ids to table rows with linear probing and backward-shift deletion.

A slot holds row + 1, or 0 if empty; keys are read from the table's id column. The slot layout
depends on insertion order but is never observable.

The fast-path kernel calls the module-level functions, so they must stay within numba's subset of
Python. Interpreted callers pass memoryviews, whose scalar access is faster than numpy's.
"""

from typing import Any

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.jit import JitLoop, OutputColumn, Slots

_SLOTS_MIN = 128
_SLOTS_SMALL = 1 << 17
_SLOTS_LARGE = 1 << 21
"""Size (8 MB) to jump to beyond `_SLOTS_SMALL`. Doubling instead would stall the event loop to
rehash hundreds of thousands of rows.
"""
_MASK_32 = 0xFFFF_FFFF
_FACTOR = 1_640_531_527
"""Fibonacci hashing multiplier (2^32 / golden ratio squared), which spreads consecutive ids."""
IntBuffer = Any
"""A column or its memoryview."""


class HashIndex:
    """Hash index over the id column of a table."""

    __slots__ = ("_ids_view", "_slots_view", "count", "ids", "slots")

    def __init__(self, ids: Column) -> None:
        self.count = 0
        self.slots: Column = np.zeros(_SLOTS_MIN, np.int32)
        self.rebind(ids)

    def rebind(self, ids: Column) -> None:
        """Refresh the cached views after the id column or the slots were reallocated."""
        self.ids = ids
        self._ids_view, self._slots_view = ids.data, self.slots.data

    def row(self, key: int) -> int:
        """Return the row of an id, or -1."""
        return find_row(key, self._ids_view, self._slots_view)

    def rows(self, keys: Column) -> Column:
        """Return the row of each id, or -1 for unknown ids."""
        found = np.empty(len(keys), np.int64)
        find_all.run(keys, self.ids, self.slots, found)
        return found

    def insert(self, row: int) -> None:
        """Index a row whose id is already in the id column."""
        self.reserve(1)
        insert_row(row, self._ids_view[row], self._slots_view)
        self.count += 1

    def remove(self, row: int) -> None:
        """Remove a row. Call this before clearing its id."""
        remove_row(row, self._ids_view, self._slots_view)
        self.count -= 1

    def reserve(self, extra: int) -> None:
        """Grow and rehash if needed to fit `extra` more rows."""
        if _slots_for(self.count + extra) > len(self.slots):
            self.rebuild(self.slots[self.slots > 0].astype(np.int64) - 1, extra)

    def reserve_without_rehash(self, extra: int) -> Column:
        """Grow to fit `extra` more rows, leaving the rehash to the caller.

        Return the old slots to pass to `rehash`, or an empty array if the index did not grow.
        """
        old_slots = self.slots
        count = _slots_for(self.count + extra)
        if count <= len(old_slots):
            return old_slots[:0]
        self.slots = np.zeros(count, np.int32)
        self.rebind(self.ids)
        return old_slots

    def rebuild(self, rows: Column, extra: int = 0) -> None:
        """Index exactly these rows, with capacity for `extra` more."""
        count = max(len(self.slots), _slots_for(len(rows) + extra))
        self.count, self.slots = len(rows), np.zeros(count, np.int32)
        probe = home_slot(self.ids[rows], count - 1)
        while len(rows):  # On a collision the last row wins and the others keep probing.
            free = self.slots[probe] == 0
            self.slots[probe[free]] = rows[free] + 1
            remaining = self.slots[probe] != rows + 1
            rows = rows[remaining]
            probe = (probe[remaining] + 1) & (count - 1)
        self.rebind(self.ids)


def _slots_for(rows: int) -> int:
    """Return a power-of-two size with a load factor of at most 1/2, or 2/3 when large."""
    if 2 * rows <= _SLOTS_SMALL:
        return 1 << (2 * rows - 1).bit_length()
    return max(_SLOTS_LARGE, 1 << (3 * rows // 2).bit_length())


def home_slot(key: Any, mask: int) -> Any:
    """Hash an id, or an array of ids, to a slot in 0..mask."""
    return (((key ^ (key >> 32)) & _MASK_32) * _FACTOR & _MASK_32) * (mask + 1) >> 32


def find_row(key: int, ids: IntBuffer, slots: IntBuffer) -> int:
    """Return the row of an id, or -1."""
    mask = len(slots) - 1
    probe = home_slot(key, mask)
    while slots[probe] > 0:
        if ids[slots[probe] - 1] == key:
            return int(slots[probe] - 1)
        probe = (probe + 1) & mask
    return -1


def _find_all(keys: Column, ids: Column, slots: Slots, found: OutputColumn) -> None:
    for probe in range(len(keys)):
        found[probe] = find_row(keys[probe], ids, slots)


def _find_all_numpy(keys: Column, ids: Column, slots: Slots, found: OutputColumn) -> None:
    found[:] = -1
    mask = len(slots) - 1
    remaining = np.arange(len(keys))
    probe = home_slot(keys, mask)
    while len(remaining):
        rows = slots[probe].astype(np.int64) - 1
        hit = (ids[rows] == keys[remaining]) & (rows >= 0)
        found[remaining[hit]] = rows[hit]
        collided = (rows >= 0) & ~hit
        remaining = remaining[collided]
        probe = (probe[collided] + 1) & mask


find_all = JitLoop(_find_all, _find_all_numpy)
"""Write the result of `find_row` for each id to `found`."""


def insert_row(row: int, key: int, slots: IntBuffer) -> None:
    """Insert a row that is not yet indexed."""
    mask = len(slots) - 1
    probe = home_slot(key, mask)
    while slots[probe] > 0:
        probe = (probe + 1) & mask
    slots[probe] = row + 1


def rehash(old_slots: IntBuffer, ids: IntBuffer, slots: IntBuffer) -> None:
    """Reinsert all rows. The hash nearly preserves slot order, so writes are sequential."""
    for slot in old_slots:
        if slot > 0:
            insert_row(slot - 1, ids[slot - 1], slots)


def remove_row(row: int, ids: IntBuffer, slots: IntBuffer) -> None:
    """Remove a row, which must be indexed."""
    mask = len(slots) - 1
    hole = home_slot(ids[row], mask)
    while slots[hole] != row + 1:
        hole = (hole + 1) & mask
    probe = (hole + 1) & mask
    while slots[probe] > 0:
        # An entry can move back if the hole lies on its probe path.
        if (probe - home_slot(ids[slots[probe] - 1], mask)) & mask >= (probe - hole) & mask:
            slots[hole] = slots[probe]
            hole = probe
        probe = (probe + 1) & mask
    slots[hole] = 0
