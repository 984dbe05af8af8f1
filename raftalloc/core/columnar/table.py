"""A struct of arrays: columns of integers over rows that come and go.

A freed row is used again, the latest freed first. Rows and free list are part of the state. Columns are numpy arrays of
shape (rows,) or (rows, width); those of several numbers a row lie place by place. Nothing is written to a row before it
is used, and no zero where a zero stands: the system finds memory only for what is written to. So beyond some thousand
rows there is room for millions at once, and nobody waits while a large table grows.

A table as it was at one moment, while it goes on changing: what a row was is kept before it changes.

Copying a million rows at once would hold up everybody. So nothing is copied at that moment but the list of free rows;
columns are read later, a slice at a time, from the table itself, and what changed since is put right. Whoever changes a
row in use says so first (`Table.keep`). A row that was free then was all zero, whatever it holds by now.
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
"""Room beyond _ROWS_FEW: 32 MB and more a column, which C libraries map instead of cutting it from their heap."""
_STAGGER_BYTES = 3 * 64
"""So much later in its page does each column begin: else all numbers of a row compete for one set of the cache."""
ROWS_MAX = 1 << 26
"""What says more is damaged."""


class Table:
    """Columns by name. `self.columns[name][row]`; keep no reference to a column across `add`, which may replace it.

    Rows from `high` on were never used. Look at no others: there may be millions of them.

    latest_free[:free_count]: rows that are free; the last of them is used next.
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
        """`widths`: column name -> how many numbers a row has in it (1: a flat column).

        appended: columns that an older format does not have, not written down where they are all 0. narrow: those of
        numbers that fit 4 bytes: of rows, kinds and names, never of amounts or times.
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
        """Rows that are free, the one that is used next last; not to be written to."""
        return self.latest_free[: self.free_count]

    def add(self) -> int:
        """A row, all zero."""
        if self.free_count:
            self.free_count -= 1
            return self.latest_free.item(self.free_count)
        self._make_room(self.high + 1)
        self.high += 1
        return self.high - 1

    def remove(self, row: int, places: int) -> None:
        """Give a row back, zeroed, so that equal states are equal bytes. places: as in `clear`."""
        self.clear(row, self.columns, places)
        self.latest_free[self.free_count] = row
        self.free_count += 1

    def clear(self, row: int, names: Sequence[str] | Mapping[str, Any], places: int) -> None:
        """Write zeros into these columns. places: of several numbers a row uses only the first so many."""
        self.keep(row)
        for name in names:
            column = self.columns[name]
            if column.ndim == 1:
                if column.item(row):
                    column[row] = 0
            else:
                column[row, :places] = 0

    def make_room(self, more: int) -> None:
        """Grow until `more` rows fit behind those that were ever used."""
        self._make_room(self.high + more)

    def count(self) -> int:
        """Rows in use."""
        return self.high - self.free_count

    def rows_allocated(self) -> int:
        """Rows that fit before the next growth."""
        return len(self.latest_free)

    def _make_room(self, rows: int) -> None:
        """For so many in all."""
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
        """What it is now, for who reads it little by little, until `let_go`. stands: or at once."""
        still = Still(self.columns, self.high, np.array(self.free, np.int64), stands=stands)
        if not stands:
            self._stills.append(still)
        return still

    def let_go(self, still: Still) -> None:
        """Nobody reads it any more. May be called twice."""
        self._stills = [each for each in self._stills if each is not still]

    @property
    def is_read(self) -> bool:
        """Whether somebody still reads what it was."""
        return bool(self._stills)

    def keep(self, rows: Column | int) -> None:
        """To be called before rows in use are changed: somebody may still read what they are."""
        for still in self._stills:
            still.keep(np.atleast_1d(np.asarray(rows, np.int64)))

    def restore(self, high: int, free: Any, columns: Mapping[str, Sequence[Any]]) -> None:
        """From what `writing` made of one; a column that is missing (an older format) stays zero. Raises ValueError."""
        if not columns or not 0 <= high <= ROWS_MAX or not 0 <= free[0] <= high:
            raise ValueError(f"a table of {high} rows")  # before room is made for them
        found = {name: [_unpacked(each, high) for each in rows] for name, rows in columns.items()}
        if any(len(rows) != self.widths[name] for name, rows in found.items()):
            raise ValueError("columns of another width")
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
    """As `unpack_column`; one number that stands for all takes no room."""
    if type(packed) is int and count:
        return np.broadcast_to(unpack_column(packed, 1), count)
    return unpack_column(packed, count)


def _checked(numbers: Column, first: int, end: int) -> Column:
    """What is within these bounds."""
    if len(numbers) and not first <= numbers.min() <= numbers.max() < end:
        raise ValueError(f"a table that speaks of {numbers.min()} .. {numbers.max()}")
    return numbers


def grown(column: Column, rows: int, offset: int = 0) -> Column:
    """A column of so many rows that begins as this one; places of which all are 0 are left alone.

    offset: bytes before it that are not used.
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


_BLOCK: int = 4096
"""Rows that are kept together: room for more is made without moving those that are there."""


@dataclass(slots=True, eq=False)
class _Block:
    """Rows, and what they were; the first `count` are filled."""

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
    """What columns were when this was made. `columns` answers what they are now: a table that grows replaces them."""

    __slots__ = ("_blocks", "_columns", "_known", "_stands", "free", "high")

    def __init__(
        self, columns: Mapping[str, Column], high: int, free: Column, *, stands: bool
    ) -> None:
        """Over rows below `high`, of which these are free. stands: nothing changes until all is read."""
        self._stands = stands
        self.high = high
        self.free = free
        self._columns = columns
        self._known = np.zeros(high, np.bool_)
        self._known[free] = True
        self._blocks: list[_Block] = []

    def keep(self, rows: Column) -> None:
        """These are about to change: note what they are, unless they changed before."""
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
        """One number of each of these rows, as it was; not to be written to. place: which of those that a row has."""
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
    """One number of each row."""
    return column if column.ndim == 1 else column[:, place]
