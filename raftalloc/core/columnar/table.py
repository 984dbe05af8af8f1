"""Struct-of-arrays integer table with copy-on-write snapshots.

Columns have shape (rows,) or (rows, width), in column-major order. Freed rows are reused in LIFO
order; row numbers and the free list are part of the replicated state.

The OS commits memory only for written pages, so the table avoids touching unused rows or
overwriting zeros. A large table can therefore reserve millions of rows at once instead of pausing
to grow.

Taking a snapshot copies only the free list. Readers later take slices of the live table and overlay
the saved old values, so writers must call `Table.before_write` before modifying a live row. Rows
that were free at the time read as zero.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import prod
from operator import itemgetter
from typing import Any

import numpy as np

from raftalloc.core.columnar.columns import Column, unpack_column

_ROWS_MIN = 64
_ROWS_SMALL = 1 << 15
_ROWS_LARGE = 1 << 23
"""Capacity to jump to beyond `_ROWS_SMALL`. At 32 MB or more per column, the C allocator uses mmap
instead of the heap.
"""
_STAGGER_BYTES = 3 * 64
"""Page offset between columns, so that a row's values do not compete for one cache set."""
ROWS_MAX = 1 << 26
"""A snapshot that declares more rows is corrupt."""
_BLOCK_ROWS: int = 4096
"""Saved rows per block. Fixed-size blocks let a snapshot grow without copying."""


class Table:
    """Named columns, accessed as `columns[name][row]`.

    Do not hold a column across `add`, which may reallocate it.

    Attributes:
        cells: A memoryview of each column, through which single values are faster to reach.
        high_water: First row that was never used. Stop scans here: millions may follow.
        free_stack: Free rows, valid up to `free_count`. The last is reused first.
    """

    __slots__ = (
        "_plain",
        "_snapshots",
        "_wide",
        "cells",
        "columns",
        "free_count",
        "free_stack",
        "high_water",
        "narrow",
        "optional",
        "widths",
    )

    def __init__(
        self, widths: Mapping[str, int], optional: Sequence[str] = (), narrow: Sequence[str] = ()
    ) -> None:
        """Create an empty table.

        Args:
            widths: Values per row, by column name. Width 1 gives a one-dimensional column.
            optional: Columns that older formats lack. Snapshots omit them when all zero.
            narrow: Columns stored as int32: row, kind and string indices, never amounts or times.
        """
        self.widths = dict(widths)
        self.optional = tuple(optional)
        self.narrow = tuple(narrow)
        self.high_water = self.free_count = 0
        self.free_stack: Column = np.zeros(0, np.int32)
        self._snapshots: list[TableSnapshot] = []
        self.columns: dict[str, Column] = {
            name: np.zeros(
                0 if width == 1 else (0, width), np.int32 if name in narrow else np.int64
            )
            for name, width in self.widths.items()
        }
        self._ensure_capacity(_ROWS_MIN)

    @property
    def free(self) -> Column:
        """The free rows, with the next to be reused last. Do not modify."""
        return self.free_stack[: self.free_count]

    def add(self) -> int:
        """Allocate a zeroed row and return its index."""
        if self.free_count:
            self.free_count -= 1
            return self.free_stack.item(self.free_count)
        self._ensure_capacity(self.high_water + 1)
        self.high_water += 1
        return self.high_water - 1

    def remove(self, row: int, used_width: int) -> None:
        """Free a row, zeroing it as `clear` does, so that equal states encode to equal bytes."""
        if self._snapshots:
            self.before_write(row)
        for cells in filter(itemgetter(row), self._plain):
            cells[row] = 0
        for cells in self._wide:
            for lane in range(used_width):
                cells[row, lane] = 0
        self.free_stack[self.free_count] = row
        self.free_count += 1

    def clear(self, row: int, names: Sequence[str], used_width: int) -> None:
        """Zero a row in the named columns; in wide columns, only the first `used_width` values."""
        self.before_write(row)
        for name in names:
            column = self.columns[name]
            if column.ndim == 1:
                if column.item(row):
                    column[row] = 0
            else:
                column[row, :used_width] = 0

    def reserve(self, extra: int) -> None:
        """Ensure capacity for `extra` rows above the high-water mark."""
        self._ensure_capacity(self.high_water + extra)

    def count(self) -> int:
        """Return the number of live rows."""
        return self.high_water - self.free_count

    def rows_allocated(self) -> int:
        """Return the number of rows that fit without growing."""
        return len(self.free_stack)

    def _ensure_capacity(self, rows: int) -> None:
        allocated = self.rows_allocated()
        if rows <= allocated:
            return
        while allocated < rows:
            allocated = max(2 * allocated, _ROWS_MIN)
        self._grow(allocated if allocated <= _ROWS_SMALL else max(allocated, _ROWS_LARGE))

    def _grow(self, rows: int) -> None:
        for position, (name, column) in enumerate(self.columns.items(), 1):
            self.columns[name] = grow_column(column, rows, position * _STAGGER_BYTES)
        self.free_stack = grow_column(self.free_stack, rows)
        self.cells: dict[str, Any] = {name: column.data for name, column in self.columns.items()}
        self._plain = [cells for cells in self.cells.values() if cells.ndim == 1]
        self._wide = [cells for cells in self.cells.values() if cells.ndim > 1]

    def snapshot(self, *, frozen: bool = False) -> TableSnapshot:
        """Take a snapshot that stays valid until `release_snapshot`.

        Pass `frozen` to skip copy-on-write if the table will not change while it is read.
        """
        snapshot = TableSnapshot(
            self.columns, self.high_water, np.array(self.free, np.int64), frozen=frozen
        )
        if not frozen:
            self._snapshots.append(snapshot)
        return snapshot

    def release_snapshot(self, snapshot: TableSnapshot) -> None:
        """Stop maintaining a snapshot. Idempotent."""
        self._snapshots = [each for each in self._snapshots if each is not snapshot]

    @property
    def has_snapshots(self) -> bool:
        """Whether any copy-on-write snapshot is open."""
        return bool(self._snapshots)

    def before_write(self, rows: Column | int) -> None:
        """Save live rows in all open snapshots. Call this before modifying them."""
        for snapshot in self._snapshots:
            snapshot.save_rows(np.atleast_1d(np.asarray(rows, np.int64)))

    def restore(self, high_water: int, free: Any, columns: Mapping[str, Sequence[Any]]) -> None:
        """Load an encoded table, raising ValueError if it is malformed.

        Columns that an older format lacks stay zero.
        """
        if not columns or not 0 <= high_water <= ROWS_MAX or not 0 <= free[0] <= high_water:
            raise ValueError(
                f"invalid header for a table of {high_water} rows"
            )  # Before allocating.
        values = {
            name: [_decode_column(each, high_water) for each in rows]
            for name, rows in columns.items()
        }
        if any(len(rows) != self.widths[name] for name, rows in values.items()):
            raise ValueError("column widths do not match the table schema")
        self._ensure_capacity(high_water)
        self.high_water, self.free_count = high_water, free[0]
        self.free_stack[: free[0]] = _check_range(unpack_column(free[1], free[0]), 0, high_water)
        for name, rows in values.items():
            for lane, numbers in enumerate(rows):
                column = self.columns[name] if len(rows) == 1 else self.columns[name][:, lane]
                if numbers.any():
                    is_narrow = name in self.narrow
                    column[:high_water] = (
                        _check_range(numbers, -1, 1 << 31) if is_narrow else numbers
                    )


def _decode_column(packed: Any, count: int) -> Column:
    """Decode like `unpack_column`, broadcasting constant columns."""
    if type(packed) is int and count:
        return np.broadcast_to(unpack_column(packed, 1), count)
    return unpack_column(packed, count)


def _check_range(numbers: Column, first: int, end: int) -> Column:
    """Return `numbers`, or raise ValueError if any lies outside [first, end)."""
    if len(numbers) and not first <= numbers.min() <= numbers.max() < end:
        raise ValueError(f"table values out of range: {numbers.min()}..{numbers.max()}")
    return numbers


def grow_column(column: Column, rows: int, offset: int = 0) -> Column:
    """Return a copy extended to `rows` rows, without writing to all-zero lanes.

    The copy starts `offset` bytes into its allocation.
    """
    shape = (rows, *column.shape[1:])
    unused = offset // column.itemsize
    longer = np.zeros(unused + prod(shape), column.dtype)[unused:].reshape(shape, order="F")
    if column.ndim == 1:
        if column.any():
            longer[: len(column)] = column
        return longer
    for lane in np.flatnonzero(column.any(axis=0)).tolist():
        longer[: len(column), lane] = column[:, lane]
    return longer


@dataclass(slots=True, eq=False)
class _SavedRows:
    """Row numbers and their old values. The first `count` entries are valid."""

    rows: Column
    columns: dict[str, Column]
    count: int = 0

    def add(self, rows: Column, columns: Mapping[str, Column]) -> None:
        until = self.count + len(rows)
        self.rows[self.count : until] = rows
        for name, column in columns.items():
            self.columns[name][self.count : until] = column[rows]
        self.count = until


class TableSnapshot:
    """Copy-on-write view of a table at one point in time.

    It shares the table's column mapping, and so sees columns that are reallocated later.
    """

    __slots__ = ("_blocks", "_columns", "_frozen", "_saved", "free", "high_water")

    def __init__(
        self, columns: Mapping[str, Column], high_water: int, free: Column, *, frozen: bool
    ) -> None:
        """Cover the rows below `high_water`. `frozen` means that the table will not change."""
        self._frozen = frozen
        self.high_water = high_water
        self.free = free
        self._columns = columns
        self._saved = np.zeros(high_water, np.bool_)
        self._saved[free] = True
        self._blocks: list[_SavedRows] = []

    def save_rows(self, rows: Column) -> None:
        """Save the current values of those rows that have not been saved yet."""
        rows = rows[rows < self.high_water]
        rows = rows[~self._saved[rows]]
        self._saved[rows] = True
        while len(rows):
            if not self._blocks or self._blocks[-1].count == _BLOCK_ROWS:
                self._blocks.append(self._new_block())
            block = self._blocks[-1]
            space = _BLOCK_ROWS - block.count
            block.add(rows[:space], self._columns)
            rows = rows[space:]

    def _new_block(self) -> _SavedRows:
        buffers = {
            name: np.empty((_BLOCK_ROWS, *column.shape[1:]), column.dtype)
            for name, column in self._columns.items()
        }
        return _SavedRows(np.empty(_BLOCK_ROWS, np.int64), buffers)

    def read(self, name: str, lane: int, start: int, stop: int) -> Column:
        """Return rows [start, stop) of one lane as of the snapshot. Do not modify the result."""
        current = _select_lane(self._columns[name], lane)[start:stop]
        if self._frozen:
            return current
        values = current.copy()
        if stop - start == self.high_water:
            values[self.free] = 0
            for block in self._blocks:
                saved = _select_lane(block.columns[name], lane)[: block.count]
                values[block.rows[: block.count]] = saved
            return values
        free = self.free[(self.free >= start) & (self.free < stop)]
        values[free - start] = 0
        for block in self._blocks:
            rows = block.rows[: block.count]
            within = (rows >= start) & (rows < stop)
            saved = _select_lane(block.columns[name], lane)[: block.count]
            values[rows[within] - start] = saved[within]
        return values


def _select_lane(column: Column, lane: int) -> Column:
    """Return `column[:, lane]`, or the column itself if it is one-dimensional."""
    return column if column.ndim == 1 else column[:, lane]
