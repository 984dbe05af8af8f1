"""Find a table's earliest deadline from per-block lower bounds, with no per-row heap.

An earlier deadline lowers its block's bound. Removing or postponing a row leaves the bound stale. A
stale block is rescanned only when its bound is the earliest, which happens about once per row
lifetime regardless of churn.

The fast-path kernel calls `add_deadline` and `remove_deadline`, so they must stay within numba's
subset of Python.
"""

from typing import Any, Final

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.jit import JitLoop, OutputColumn

BLOCK_ROWS: Final = 1024
SCAN_BLOCKS_MAX: Final = 16
"""Maximum number of blocks that one `rows_due` call scans."""
NEVER: Final = (1 << 63) - 1
Times = tuple[Column, Column, Column, Column]
"""Contiguous columns of times in ms. A row's deadline is the earliest that is not 0."""
_NO_TIMES: Final[Times] = (np.zeros(0, np.int64),) * 4


class DeadlineIndex:
    """Lazily maintained lower bounds on the deadlines of a table's rows.

    Attributes:
        bounds_ms: Lower bound on the deadlines in each block.
        first_ids: Per block, the lowest id due at the bound; 0 if the block needs a rescan.
        earliest_ms: Lower bound over all blocks, shape (1,).
    """

    __slots__ = ("_times", "_views", "bounds_ms", "earliest_ms", "first_ids", "ids")

    def __init__(self) -> None:
        self.earliest_ms: Column = np.full(1, NEVER, np.int64)
        self.bounds_ms, self.first_ids, self.ids = np.zeros((3, 0), np.int64)
        self.rebind(self.ids, _NO_TIMES)

    def clear(self) -> None:
        """Remove all deadlines."""
        self.earliest_ms[:] = NEVER
        self.bounds_ms[:] = NEVER
        self.first_ids[:] = 0

    def rebind(self, ids: Column, times: Times) -> None:
        """Switch to reallocated, possibly longer, columns."""
        new_blocks = -(-len(ids) // BLOCK_ROWS) - len(self.bounds_ms)
        self.ids = ids
        self._times = times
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
            blocks = np.unique(rows // BLOCK_ROWS)
            _rescan(blocks, self.ids, self._times, self.bounds_ms, self.first_ids)
            self.earliest_ms[0] = self.bounds_ms.min()

    def earliest(self, now_ms: int = 0) -> tuple[int, int] | None:
        """Return the smallest (deadline, id), also rescanning stale blocks due by `now_ms`."""
        first = find_earliest.run(now_ms, self.ids, self._times, self.bounds_ms, self.first_ids)
        self.earliest_ms[0] = first[0]
        return first if first[0] < NEVER else None

    def has_due(self, by_ms: int, count: int) -> bool:
        """Return whether at least `count` rows are due. This is much cheaper than `rows_due`."""
        return count_due.run(by_ms, count, self._times, self.bounds_ms) == count

    def rows_due(self, by_ms: int) -> Column:
        """Return the rows due by `by_ms`, ordered by deadline and id.

        If more than `SCAN_BLOCKS_MAX` blocks are due, return only a prefix of that order.
        """
        self.earliest(by_ms)  # Rescans every stale block that is due.
        blocks = np.flatnonzero(self.bounds_ms <= by_ms)
        blocks = blocks[np.lexsort((self.first_ids[blocks], self.bounds_ms[blocks]))]
        rows = (blocks[:SCAN_BLOCKS_MAX, None] * BLOCK_ROWS + np.arange(BLOCK_ROWS)).reshape(-1)
        rows = rows[rows < len(self.ids)]
        times_ms = _deadlines(rows, self._times)
        ids = self.ids[rows]
        id_limit = NEVER
        if len(blocks) > SCAN_BLOCKS_MAX:  # Stop at the first deadline of the unscanned blocks.
            by_ms = self.bounds_ms[blocks[SCAN_BLOCKS_MAX]]
            id_limit = self.first_ids[blocks[SCAN_BLOCKS_MAX]]
        due = (times_ms < by_ms) | ((times_ms == by_ms) & (ids < id_limit))
        found: Column = rows[due][np.lexsort((ids[due], times_ms[due]))]
        return found


def _deadlines(rows: Column | slice, times: Times) -> Column:
    """Return each row's deadline, or `NEVER`."""
    found = np.array([column[rows] for column in times])
    found[found <= 0] = NEVER
    earliest: Column = found.min(axis=0)
    return earliest


def _rescan(
    blocks: Column, ids: Column, times: Times, bounds_ms: Column, first_ids: Column
) -> None:
    """Recompute the earliest deadline and id of each block."""
    for block in blocks.tolist():
        rows = slice(block * BLOCK_ROWS, (block + 1) * BLOCK_ROWS)
        times_ms = _deadlines(rows, times)
        bounds_ms[block] = first_ms = times_ms.min()
        first_ids[block] = ids[rows][times_ms == first_ms].min()


def _find_earliest(
    now_ms: int, ids: Column, times: Times, bounds_ms: OutputColumn, first_ids: OutputColumn
) -> tuple[int, int]:
    is_exact = False
    first = (NEVER, NEVER)
    while not is_exact:
        is_exact = True
        first = (NEVER, NEVER)
        for block in range(len(bounds_ms)):
            if bounds_ms[block] < NEVER and (bounds_ms[block], first_ids[block]) < first:
                first = bounds_ms[block], first_ids[block]
        for block in range(len(bounds_ms) if first[1] == 0 or first[0] <= now_ms else 0):
            if bounds_ms[block] <= max(first[0], now_ms) and first_ids[block] == 0:
                is_exact = False
                least = (NEVER, NEVER)
                for row in range(block * BLOCK_ROWS, min((block + 1) * BLOCK_ROWS, len(ids))):
                    for at_ms in (times[0][row], times[1][row], times[2][row], times[3][row]):
                        if at_ms > 0 and (at_ms, ids[row]) < least:
                            least = at_ms, ids[row]
                bounds_ms[block], first_ids[block] = least
    return first


def _find_earliest_numpy(
    now_ms: int, ids: Column, times: Times, bounds_ms: OutputColumn, first_ids: OutputColumn
) -> tuple[int, int]:
    while (first_ms := int(bounds_ms.min(initial=NEVER))) < NEVER:
        (stale,) = ((bounds_ms <= max(first_ms, now_ms)) & (first_ids == 0)).nonzero()
        if not len(stale):
            return first_ms, int(first_ids[bounds_ms == first_ms].min())
        _rescan(stale, ids, times, bounds_ms, first_ids)
    return NEVER, NEVER


find_earliest = JitLoop(_find_earliest, _find_earliest_numpy, {"Times": _NO_TIMES})
"""Return the smallest (deadline, id), or `NEVER` twice. See `DeadlineIndex.earliest`."""


def _count_due(by_ms: int, limit: int, times: Times, bounds_ms: Column) -> int:
    count = 0
    for block in range(len(bounds_ms)):
        if bounds_ms[block] > by_ms:
            continue
        for row in range(block * BLOCK_ROWS, min((block + 1) * BLOCK_ROWS, len(times[0]))):
            is_due = False
            for at_ms in (times[0][row], times[1][row], times[2][row], times[3][row]):
                is_due |= 0 < at_ms <= by_ms
            count += is_due
            if count == limit:
                return count
    return count


count_due = JitLoop(_count_due, samples={"Times": _NO_TIMES})
"""Count the rows that are due, up to `limit`."""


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
