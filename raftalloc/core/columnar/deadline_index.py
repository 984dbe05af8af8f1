"""Find a table's earliest deadline from per-block lower bounds, with no per-row heap.

An earlier deadline lowers its block's bound. Removing or postponing a row leaves the bound stale. A
stale block is rescanned only when its bound is the earliest, which happens about once per row
lifetime regardless of churn.

The fast-path kernel calls `add_deadline` and `remove_deadline`, so they must stay within numba's
subset of Python.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np

from raftalloc.core.columnar.columns import Column

ROWS: Final = 1024
BLOCKS_MAX: Final = 16
"""Maximum number of blocks that one `rows_due` call scans."""
NEVER: Final = (1 << 63) - 1


class Due:
    """Lazily maintained lower bounds on the deadlines of a table's rows.

    Attributes:
        bounds_ms: Lower bound on the deadlines in each block.
        first_ids: Per block, the lowest id due at the bound; 0 if the block needs a rescan.
        earliest_ms: Lower bound over all blocks, shape (1,).
    """

    __slots__ = ("_cells", "_deadlines_of", "firsts", "ids", "least_ms", "times_ms")

    def __init__(self, deadlines_of: Callable[[Column], Column]) -> None:
        """Create an index. `get_deadlines` maps rows to deadlines in ms, 0 for none."""
        self._deadlines_of = deadlines_of
        self.least_ms: Column = np.full(1, NEVER, np.int64)
        self.times_ms, self.firsts, self.ids = np.zeros((3, 0), np.int64)
        self.look_at(self.ids)

    def clear(self) -> None:
        """Remove all deadlines."""
        self.least_ms[:], self.times_ms[:], self.firsts[:] = NEVER, NEVER, 0

    def look_at(self, ids: Column) -> None:
        """Switch to a reallocated, possibly longer, id column."""
        more = -(-len(ids) // ROWS) - len(self.times_ms)
        self.ids = ids
        self.times_ms = np.append(self.times_ms, np.full(more, NEVER, np.int64))
        self.firsts = np.append(self.firsts, np.zeros(more, np.int64))
        self._cells = self.times_ms.data, self.firsts.data, self.least_ms.data

    def note(self, row: int, at_ms: int) -> None:
        """Replace a row's deadline; 0 means none."""
        forget(row, self.ids.item(row), self._cells[1])
        if at_ms:
            note(row, at_ms, *self._cells)

    def forget(self, row: int) -> None:
        """Remove a row's deadline. Call this before clearing its id."""
        forget(row, self.ids.item(row), self._cells[1])

    def put_off(self, rows: Column) -> None:
        """Record that the deadlines of these rows moved later or did not change."""
        blocks = rows // ROWS
        self.firsts[blocks[self.firsts[blocks] == self.ids[rows]]] = 0

    def note_all(self, rows: Column) -> None:
        """Rescan the blocks of rows whose deadlines may have changed in either direction."""
        if len(rows):
            self._look_into(np.unique(rows // ROWS))
            self.least_ms[0] = self.times_ms.min()

    def first(self, now_ms: int = 0) -> tuple[int, int] | None:
        """Return the smallest (deadline, id), also rescanning stale blocks due by `now_ms`."""
        while True:
            first_ms = self.least_ms[0] = self.times_ms.min(initial=NEVER)
            if first_ms == NEVER:
                return None
            unsure = np.flatnonzero((self.times_ms <= max(first_ms, now_ms)) & (self.firsts == 0))
            if not len(unsure):
                return int(first_ms), int(self.firsts[self.times_ms == first_ms].min())
            self._look_into(unsure)

    def rows_due(self, by_ms: int) -> Column:
        """Return the rows due by `by_ms`, ordered by deadline and id.

        If more than `SCAN_BLOCKS_MAX` blocks are due, return only a prefix of that order.
        """
        self.first(by_ms)  # Rescans every stale block that is due.
        blocks = np.flatnonzero(self.times_ms <= by_ms)
        blocks = blocks[np.lexsort((self.firsts[blocks], self.times_ms[blocks]))]
        rows = (blocks[:BLOCKS_MAX, None] * ROWS + np.arange(ROWS)).reshape(-1)
        rows = rows[rows < len(self.ids)]
        times_ms, ids, before = self._deadlines_of(rows), self.ids[rows], NEVER
        if len(blocks) > BLOCKS_MAX:  # Stop at the first deadline of the unscanned blocks.
            by_ms, before = self.times_ms[blocks[BLOCKS_MAX]], self.firsts[blocks[BLOCKS_MAX]]
        due = (times_ms > 0) & ((times_ms < by_ms) | ((times_ms == by_ms) & (ids < before)))
        found: Column = rows[due][np.lexsort((ids[due], times_ms[due]))]
        return found

    def _look_into(self, blocks: Column) -> None:
        """Recompute the earliest deadline and id of each block."""
        rows = blocks[:, None] * ROWS + np.arange(ROWS)
        rows = np.minimum(rows, len(self.ids) - 1)  # Pad a partial block with its last row.
        times_ms = self._deadlines_of(rows)
        times_ms[times_ms == 0] = NEVER
        first_ms = times_ms.min(axis=1)
        ids = np.where(times_ms == first_ms[:, None], self.ids[rows], NEVER).min(axis=1)
        self.times_ms[blocks], self.firsts[blocks] = first_ms, ids


def note(row: int, at_ms: int, times_ms: Any, firsts: Any, least_ms: Any) -> None:
    """Lower the bounds to cover a row that is due at `at_ms`."""
    block = row // ROWS
    if at_ms <= times_ms[block]:
        times_ms[block] = at_ms
        firsts[block] = 0
        least_ms[0] = min(least_ms[0], at_ms)


def forget(row: int, ident: int, firsts: Any) -> None:
    """Mark the row's block as stale if the row held its earliest deadline."""
    block = row // ROWS
    if firsts[block] == ident:
        firsts[block] = 0
