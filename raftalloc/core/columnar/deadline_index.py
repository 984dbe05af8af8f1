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

BLOCK_ROWS: Final = 1024
SCAN_BLOCKS_MAX: Final = 16
"""Maximum number of blocks that one `rows_due` call scans."""
NEVER: Final = (1 << 63) - 1


class DeadlineIndex:
    """Lazily maintained lower bounds on the deadlines of a table's rows.

    Attributes:
        bounds_ms: Lower bound on the deadlines in each block.
        first_ids: Per block, the lowest id due at the bound; 0 if the block needs a rescan.
        earliest_ms: Lower bound over all blocks, shape (1,).
    """

    __slots__ = ("_get_deadlines", "_views", "bounds_ms", "earliest_ms", "first_ids", "ids")

    def __init__(self, get_deadlines: Callable[[Column], Column]) -> None:
        """Create an index. `get_deadlines` maps rows to deadlines in ms, 0 for none."""
        self._get_deadlines = get_deadlines
        self.earliest_ms: Column = np.full(1, NEVER, np.int64)
        self.bounds_ms, self.first_ids, self.ids = np.zeros((3, 0), np.int64)
        self.rebind(self.ids)

    def clear(self) -> None:
        """Remove all deadlines."""
        self.earliest_ms[:], self.bounds_ms[:], self.first_ids[:] = NEVER, NEVER, 0

    def rebind(self, ids: Column) -> None:
        """Switch to a reallocated, possibly longer, id column."""
        new_blocks = -(-len(ids) // BLOCK_ROWS) - len(self.bounds_ms)
        self.ids = ids
        self.bounds_ms = np.append(self.bounds_ms, np.full(new_blocks, NEVER, np.int64))
        self.first_ids = np.append(self.first_ids, np.zeros(new_blocks, np.int64))
        self._views = self.bounds_ms.data, self.first_ids.data, self.earliest_ms.data

    def set_deadline(self, row: int, at_ms: int) -> None:
        """Replace a row's deadline; 0 means none."""
        remove_deadline(row, self.ids.item(row), self._views[1])
        if at_ms:
            add_deadline(row, at_ms, *self._views)

    def remove(self, row: int) -> None:
        """Remove a row's deadline. Call this before clearing its id."""
        remove_deadline(row, self.ids.item(row), self._views[1])

    def postpone(self, rows: Column) -> None:
        """Record that the deadlines of these rows moved later or did not change."""
        blocks = rows // BLOCK_ROWS
        self.first_ids[blocks[self.first_ids[blocks] == self.ids[rows]]] = 0

    def refresh(self, rows: Column) -> None:
        """Rescan the blocks of rows whose deadlines may have changed in either direction."""
        if len(rows):
            self._rescan(np.unique(rows // BLOCK_ROWS))
            self.earliest_ms[0] = self.bounds_ms.min()

    def earliest(self, now_ms: int = 0) -> tuple[int, int] | None:
        """Return the smallest (deadline, id), also rescanning stale blocks due by `now_ms`."""
        while True:
            first_ms = self.earliest_ms[0] = self.bounds_ms.min(initial=NEVER)
            if first_ms == NEVER:
                return None
            stale = np.flatnonzero(
                (self.bounds_ms <= max(first_ms, now_ms)) & (self.first_ids == 0)
            )
            if not len(stale):
                return int(first_ms), int(self.first_ids[self.bounds_ms == first_ms].min())
            self._rescan(stale)

    def rows_due(self, by_ms: int) -> Column:
        """Return the rows due by `by_ms`, ordered by deadline and id.

        If more than `SCAN_BLOCKS_MAX` blocks are due, return only a prefix of that order.
        """
        self.earliest(by_ms)  # Rescans every stale block that is due.
        blocks = np.flatnonzero(self.bounds_ms <= by_ms)
        blocks = blocks[np.lexsort((self.first_ids[blocks], self.bounds_ms[blocks]))]
        rows = (blocks[:SCAN_BLOCKS_MAX, None] * BLOCK_ROWS + np.arange(BLOCK_ROWS)).reshape(-1)
        rows = rows[rows < len(self.ids)]
        times_ms, ids, id_limit = self._get_deadlines(rows), self.ids[rows], NEVER
        if len(blocks) > SCAN_BLOCKS_MAX:  # Stop at the first deadline of the unscanned blocks.
            by_ms, id_limit = (
                self.bounds_ms[blocks[SCAN_BLOCKS_MAX]],
                self.first_ids[blocks[SCAN_BLOCKS_MAX]],
            )
        due = (times_ms > 0) & ((times_ms < by_ms) | ((times_ms == by_ms) & (ids < id_limit)))
        found: Column = rows[due][np.lexsort((ids[due], times_ms[due]))]
        return found

    def _rescan(self, blocks: Column) -> None:
        """Recompute the earliest deadline and id of each block."""
        rows = blocks[:, None] * BLOCK_ROWS + np.arange(BLOCK_ROWS)
        rows = np.minimum(rows, len(self.ids) - 1)  # Pad a partial block with its last row.
        times_ms = self._get_deadlines(rows)
        times_ms[times_ms == 0] = NEVER
        first_ms = times_ms.min(axis=1)
        ids = np.where(times_ms == first_ms[:, None], self.ids[rows], NEVER).min(axis=1)
        self.bounds_ms[blocks], self.first_ids[blocks] = first_ms, ids


def add_deadline(row: int, at_ms: int, bounds_ms: Any, first_ids: Any, earliest_ms: Any) -> None:
    """Lower the bounds to cover a row that is due at `at_ms`."""
    block = row // BLOCK_ROWS
    if at_ms <= bounds_ms[block]:
        bounds_ms[block] = at_ms
        first_ids[block] = 0
        earliest_ms[0] = min(earliest_ms[0], at_ms)


def remove_deadline(row: int, row_id: int, first_ids: Any) -> None:
    """Mark the row's block as stale if the row held its earliest deadline."""
    block = row // BLOCK_ROWS
    if first_ids[block] == row_id:
        first_ids[block] = 0
