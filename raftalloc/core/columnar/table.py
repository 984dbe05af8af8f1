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

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np

from raftalloc.core.columnar.columns import Column, unpack_column

_ROWS_MIN = 64
_ROWS_FEW = 1 << 15
_ROWS_MANY = 1 << 23
"""Capacity to jump to beyond `_ROWS_SMALL`. At 32 MB or more per column, the C allocator uses mmap
instead of the heap.
"""
_STAGGER_BYTES = 3 * 64
"""Page offset between columns, so that a row's values do not compete for one cache set."""
ROWS_MAX = 1 << 26
"""A snapshot that declares more rows is corrupt."""
_BLOCK: int = 4096
"""Saved rows per block. Fixed-size blocks let a snapshot grow without copying."""


class Table:
    """Named columns, accessed as `columns[name][row]`.

    Do not hold a column across `add`, which may reallocate it.

    Attributes:
        high_water: First row that was never used. Stop scans here: millions may follow.
        free_stack: Free rows, valid up to `free_count`. The last is reused first.
    """

    __slots__ = (
        "_stills",
        "appended",
        "columns",
        "free_count",
        "high",
        "latest_free",
        "narrow",
        "widths",
    )

    def __init__(
        self, widths: Mapping[str, int], appended: Sequence[str] = (), narrow: Sequence[str] = ()
    ) -> None:
        """Create an empty table.

        Args:
            widths: Values per row, by column name. Width 1 gives a one-dimensional column.
            optional: Columns that older formats lack. Snapshots omit them when all zero.
            narrow: Columns stored as int32: row, kind and string indices, never amounts or times.
        """
        self.widths = dict(widths)
        self.appended = tuple(appended)
        self.narrow = tuple(narrow)
        self.high = self.free_count = 0
        self.latest_free: Column = np.zeros(0, np.int32)
        self._stills: list[Still] = []
        self.columns: dict[str, Column] = {
            name: np.zeros(
                0 if width == 1 else (0, width), np.int32 if name in narrow else np.int64
            )
            for name, width in self.widths.items()
        }
        self._make_room(_ROWS_MIN)

    @property
    def free(self) -> Column:
        """The free rows, with the next to be reused last. Do not modify."""
        return self.latest_free[: self.free_count]

    def add(self) -> int:
        """Allocate a zeroed row and return its index."""
        if self.free_count:
            self.free_count -= 1
            return self.latest_free.item(self.free_count)
        self._make_room(self.high + 1)
        self.high += 1
        return self.high - 1

    def remove(self, row: int, places: int) -> None:
        """Free a row, zeroing it with `clear` so that equal states encode to equal bytes."""
        self.clear(row, self.columns, places)
        self.latest_free[self.free_count] = row
        self.free_count += 1

    def clear(self, row: int, names: Sequence[str] | Mapping[str, Any], places: int) -> None:
        """Zero a row in the named columns; in wide columns, only the first `used_width` values."""
        self.keep(row)
        for name in names:
            column = self.columns[name]
            if column.ndim == 1:
                if column.item(row):
                    column[row] = 0
            else:
                column[row, :places] = 0

    def make_room(self, more: int) -> None:
        """Ensure capacity for `extra` rows above the high-water mark."""
        self._make_room(self.high + more)

    def count(self) -> int:
        """Return the number of live rows."""
        return self.high - self.free_count

    def rows_allocated(self) -> int:
        """Return the number of rows that fit without growing."""
        return len(self.latest_free)

    def _make_room(self, rows: int) -> None:
        allocated = self.rows_allocated()
        if rows <= allocated:
            return
        while allocated < rows:
            allocated = max(2 * allocated, _ROWS_MIN)
        self._grow(allocated if allocated <= _ROWS_FEW else max(allocated, _ROWS_MANY))

    def _grow(self, rows: int) -> None:
        for place, (name, column) in enumerate(self.columns.items(), 1):
            self.columns[name] = grown(column, rows, place * _STAGGER_BYTES)
        self.latest_free = grown(self.latest_free, rows)

    def still(self, *, stands: bool = False) -> Still:
        """Take a snapshot that stays valid until `release_snapshot`.

        Pass `frozen` to skip copy-on-write if the table will not change while it is read.
        """
        still = Still(self.columns, self.high, np.array(self.free, np.int64), stands=stands)
        if not stands:
            self._stills.append(still)
        return still

    def let_go(self, still: Still) -> None:
        """Stop maintaining a snapshot. Idempotent."""
        self._stills = [each for each in self._stills if each is not still]

    @property
    def is_read(self) -> bool:
        """Whether any copy-on-write snapshot is open."""
        return bool(self._stills)

    def keep(self, rows: Column | int) -> None:
        """Save live rows in all open snapshots. Call this before modifying them."""
        for still in self._stills:
            still.keep(np.atleast_1d(np.asarray(rows, np.int64)))

    def restore(self, high: int, free: Any, columns: Mapping[str, Sequence[Any]]) -> None:
        """Load an encoded table, raising ValueError if it is malformed.

        Columns that an older format lacks stay zero.
        """
        if not columns or not 0 <= high <= ROWS_MAX or not 0 <= free[0] <= high:
            raise ValueError(f"invalid header for a table of {high} rows")  # Before allocating.
        found = {name: [_unpacked(each, high) for each in rows] for name, rows in columns.items()}
        if any(len(rows) != self.widths[name] for name, rows in found.items()):
            raise ValueError("column widths do not match the table schema")
        self._make_room(high)
        self.high, self.free_count = high, free[0]
        self.latest_free[: free[0]] = _checked(unpack_column(free[1], free[0]), 0, high)
        for name, rows in found.items():
            for place, numbers in enumerate(rows):
                column = self.columns[name] if len(rows) == 1 else self.columns[name][:, place]
                if numbers.any():
                    is_narrow = name in self.narrow
                    column[:high] = _checked(numbers, -1, 1 << 31) if is_narrow else numbers


def _unpacked(packed: Any, count: int) -> Column:
    """Decode like `unpack_column`, broadcasting constant columns."""
    if type(packed) is int and count:
        return np.broadcast_to(unpack_column(packed, 1), count)
    return unpack_column(packed, count)


def _checked(numbers: Column, first: int, end: int) -> Column:
    """Return `numbers`, or raise ValueError if any lies outside [first, end)."""
    if len(numbers) and not first <= numbers.min() <= numbers.max() < end:
        raise ValueError(f"table values out of range: {numbers.min()}..{numbers.max()}")
    return numbers


def grown(column: Column, rows: int, offset: int = 0) -> Column:
    """Return a copy extended to `rows` rows, without writing to all-zero lanes.

    The copy starts `offset` bytes into its allocation.
    """
    shape, unused = (rows, *column.shape[1:]), offset // column.itemsize
    longer = np.zeros(unused + prod(shape), column.dtype)[unused:].reshape(shape, order="F")
    if column.ndim == 1:
        if column.any():
            longer[: len(column)] = column
        return longer
    for place in np.flatnonzero(column.any(axis=0)).tolist():
        longer[: len(column), place] = column[:, place]
    return longer


@dataclass(slots=True, eq=False)
class _Block:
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


class Still:
    """Copy-on-write view of a table at one point in time.

    It shares the table's column mapping, and so sees columns that are reallocated later.
    """

    __slots__ = ("_blocks", "_columns", "_known", "_stands", "free", "high")

    def __init__(
        self, columns: Mapping[str, Column], high: int, free: Column, *, stands: bool
    ) -> None:
        """Cover the rows below `high_water`. `frozen` means that the table will not change."""
        self._stands = stands
        self.high = high
        self.free = free
        self._columns = columns
        self._known = np.zeros(high, np.bool_)
        self._known[free] = True
        self._blocks: list[_Block] = []

    def keep(self, rows: Column) -> None:
        """Save the current values of those rows that have not been saved yet."""
        rows = rows[rows < self.high]
        rows = rows[~self._known[rows]]
        self._known[rows] = True
        while len(rows):
            if not self._blocks or self._blocks[-1].count == _BLOCK:
                self._blocks.append(self._block())
            block = self._blocks[-1]
            room = _BLOCK - block.count
            block.add(rows[:room], self._columns)
            rows = rows[room:]

    def _block(self) -> _Block:
        room = {
            name: np.empty((_BLOCK, *column.shape[1:]), column.dtype)
            for name, column in self._columns.items()
        }
        return _Block(np.empty(_BLOCK, np.int64), room)

    def read(self, name: str, place: int, start: int, stop: int) -> Column:
        """Return rows [start, stop) of one lane as of the snapshot. Do not modify the result."""
        now = _numbers(self._columns[name], place)[start:stop]
        if self._stands:
            return now
        found = now.copy()
        if stop - start == self.high:
            found[self.free] = 0
            for block in self._blocks:
                before = _numbers(block.columns[name], place)[: block.count]
                found[block.rows[: block.count]] = before
            return found
        free = self.free[(self.free >= start) & (self.free < stop)]
        found[free - start] = 0
        for block in self._blocks:
            rows = block.rows[: block.count]
            within = (rows >= start) & (rows < stop)
            before = _numbers(block.columns[name], place)[: block.count]
            found[rows[within] - start] = before[within]
        return found


def _numbers(column: Column, place: int) -> Column:
    """Return `column[:, lane]`, or the column itself if it is one-dimensional."""
    return column if column.ndim == 1 else column[:, place]
