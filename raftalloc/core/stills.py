"""A table as it was at one moment, while it goes on changing: what a row was is kept before it changes.

Copying a million rows at once would hold up everybody. So nothing is copied at that moment but the list of free rows;
columns are read later, a slice at a time, from the table itself, and what changed since is put right. Whoever changes a
row in use says so first (`Table.keep`). A row that was free then was all zero, whatever it holds by now.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from raftalloc.core.columns import Column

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
