"""Which of a table's rows is due first, without a heap of them all: of each block of rows, no time before its first.

A row that is due earlier than its block lowers the block's time; one that goes, or is due later, leaves it as it is. So
a block is looked at again when its time is the first of all and may be out of date: about once in the time that its
rows live, however many come and go. Nothing is kept for a single row.

`note` and `forget` are written in the part of Python that numba compiles, for `kernel`; see `lookup`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np

from raftalloc.core.columnar.columns import Column

ROWS: Final = 1024
"""Of one block."""
BLOCKS_MAX: Final = 16
"""So many are looked through at once for all that is due."""
NEVER: Final = (1 << 63) - 1


class Due:
    """times_ms: by block; nothing in it is due before. firsts: the id of what is due then, the lowest; 0: not known.

    least_ms: (1,); nothing at all is due before.
    """

    __slots__ = ("_cells", "_deadlines_of", "firsts", "ids", "least_ms", "times_ms")

    def __init__(self, deadlines_of: Callable[[Column], Column]) -> None:
        """`deadlines_of` tells when rows are due, 0 where they never are."""
        self._deadlines_of = deadlines_of
        self.least_ms: Column = np.full(1, NEVER, np.int64)
        self.times_ms, self.firsts, self.ids = np.zeros((3, 0), np.int64)
        self.look_at(self.ids)

    def clear(self) -> None:
        """Nothing is due."""
        self.least_ms[:], self.times_ms[:], self.firsts[:] = NEVER, NEVER, 0

    def look_at(self, ids: Column) -> None:
        """The column of the ids, which is another array now, and perhaps longer."""
        more = -(-len(ids) // ROWS) - len(self.times_ms)
        self.ids = ids
        self.times_ms = np.append(self.times_ms, np.full(more, NEVER, np.int64))
        self.firsts = np.append(self.firsts, np.zeros(more, np.int64))
        self._cells = self.times_ms.data, self.firsts.data, self.least_ms.data

    def note(self, row: int, at_ms: int) -> None:
        """A row is due at a time, and not when it was; 0: never."""
        forget(row, self.ids.item(row), self._cells[1])
        if at_ms:
            note(row, at_ms, *self._cells)

    def forget(self, row: int) -> None:
        """A row goes; its id is still there."""
        forget(row, self.ids.item(row), self._cells[1])

    def put_off(self, rows: Column) -> None:
        """Many rows are due later than they were, or at the same time."""
        blocks = rows // ROWS
        self.firsts[blocks[self.firsts[blocks] == self.ids[rows]]] = 0

    def note_all(self, rows: Column) -> None:
        """When these are due may have changed."""
        if len(rows):
            self._look_into(np.unique(rows // ROWS))
            self.least_ms[0] = self.times_ms.min()

    def first(self, now_ms: int = 0) -> tuple[int, int] | None:
        """What is due first: time and id; of several the lowest id. now_ms: so late it is already."""
        while True:
            first_ms = self.least_ms[0] = self.times_ms.min(initial=NEVER)
            if first_ms == NEVER:
                return None
            unsure = np.flatnonzero((self.times_ms <= max(first_ms, now_ms)) & (self.firsts == 0))
            if not len(unsure):
                return int(first_ms), int(self.firsts[self.times_ms == first_ms].min())
            self._look_into(unsure)

    def rows_due(self, by_ms: int) -> Column:
        """The rows that are due first, by then, in order of time and id: all, or as many as the first blocks tell."""
        self.first(by_ms)  # now the first of each of these blocks is known
        blocks = np.flatnonzero(self.times_ms <= by_ms)
        blocks = blocks[np.lexsort((self.firsts[blocks], self.times_ms[blocks]))]
        rows = (blocks[:BLOCKS_MAX, None] * ROWS + np.arange(ROWS)).reshape(-1)
        rows = rows[rows < len(self.ids)]
        times_ms, ids, before = self._deadlines_of(rows), self.ids[rows], NEVER
        if len(blocks) > BLOCKS_MAX:  # up to the first of those that are not looked at
            by_ms, before = self.times_ms[blocks[BLOCKS_MAX]], self.firsts[blocks[BLOCKS_MAX]]
        due = (times_ms > 0) & ((times_ms < by_ms) | ((times_ms == by_ms) & (ids < before)))
        found: Column = rows[due][np.lexsort((ids[due], times_ms[due]))]
        return found

    def _look_into(self, blocks: Column) -> None:
        """Find the first of each of these."""
        rows = blocks[:, None] * ROWS + np.arange(ROWS)
        rows = np.minimum(rows, len(self.ids) - 1)  # some of the last block twice
        times_ms = self._deadlines_of(rows)
        times_ms[times_ms == 0] = NEVER
        first_ms = times_ms.min(axis=1)
        ids = np.where(times_ms == first_ms[:, None], self.ids[rows], NEVER).min(axis=1)
        self.times_ms[blocks], self.firsts[blocks] = first_ms, ids


def note(row: int, at_ms: int, times_ms: Any, firsts: Any, least_ms: Any) -> None:
    """A row is due then."""
    block = row // ROWS
    if at_ms <= times_ms[block]:
        times_ms[block] = at_ms
        firsts[block] = 0
        least_ms[0] = min(least_ms[0], at_ms)


def forget(row: int, ident: int, firsts: Any) -> None:
    """A row with this id is not due when it was."""
    block = row // ROWS
    if firsts[block] == ident:
        firsts[block] = 0
