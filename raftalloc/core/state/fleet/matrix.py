"""The capacity matrix: one row per node or provider and one column per resource kind.

`capacity`, `used`, `held` (by open reservations) and `free` are (rows, kinds) int64 arrays. They
are column-major because placement scans a few whole columns. Each O(1) charge maintains `free =
capacity - used - held`, which is negative if capacity was lowered below usage.

`score`, of shape (rows,), is the weighted sum of free capacity by which `best_fit` ranks nodes.
Negative free capacity counts as zero: it is not bounded by the fleet's size, so its product with a
weight could overflow. Fleet-wide sums use Python ints to avoid overflow.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from raftalloc.core.columnar.columns import Column

WEIGHT_UNIT = 1 << 48
"""A kind's weight is `WEIGHT_UNIT // fleet capacity`. The whole fleet then scores 2^48 per kind,
and under 2^55 for 64 kinds.
"""
_ROWS_MIN = 64
_KINDS_MIN = 16


class Matrix:
    """Capacity and usage arrays. `Fleet` assigns the rows and `Kinds` the columns."""

    __slots__ = (
        "_cells",
        "capacity",
        "free",
        "held",
        "row_versions",
        "score",
        "used",
        "version",
        "weights",
    )

    def __init__(self) -> None:
        self.capacity = _zeros(_ROWS_MIN, _KINDS_MIN)
        self.used = _zeros(_ROWS_MIN, _KINDS_MIN)
        self.held = _zeros(_ROWS_MIN, _KINDS_MIN)
        self.free = _zeros(_ROWS_MIN, _KINDS_MIN)
        self.score = np.zeros(_ROWS_MIN, np.int64)
        self.weights = np.zeros(_KINDS_MIN, np.int64)
        # Derived: `version` counts the changes to single rows, and `row_versions` has its value at
        # each row's last change, so that caches update only those rows. New weights do not count.
        self.row_versions = np.zeros(_ROWS_MIN, np.int64)
        self.version = 0
        self._rebind_views()

    def _rebind_views(self) -> None:
        """Create the memoryviews through which `change` writes. Call this after replacing an array."""
        arrays = self.used, self.held, self.free, self.score, self.weights, self.row_versions
        self._cells: list[Any] = [array.data for array in arrays]

    def ensure_size(self, rows: int, kinds: int) -> None:
        """Grow by doubling until (rows, kinds) fit."""
        old_rows, old_kinds = self.capacity.shape
        if rows <= old_rows and kinds <= old_kinds:
            return
        new_rows = old_rows
        new_kinds = old_kinds
        while new_rows < rows:
            new_rows *= 2
        while new_kinds < kinds:
            new_kinds *= 2
        for name in ("capacity", "used", "held", "free"):
            grown = _zeros(new_rows, new_kinds)
            grown[:old_rows, :old_kinds] = getattr(self, name)
            setattr(self, name, grown)
        self.score = np.concatenate([self.score, np.zeros(new_rows - old_rows, np.int64)])
        self.row_versions = np.concatenate(
            [self.row_versions, np.zeros(new_rows - old_rows, np.int64)]
        )
        self.weights = np.concatenate([self.weights, np.zeros(new_kinds - old_kinds, np.int64)])
        self._rebind_views()

    def set_capacity(self, row: int, capacity: Mapping[int, int]) -> None:
        """Replace a row's capacity; `capacity` maps columns to amounts."""
        self.capacity[row] = 0
        for kind, amount in capacity.items():
            self.capacity[row, kind] = amount
        self._recompute_row(row)

    def change(self, row: int, kind: int, *, used: int = 0, held: int = 0) -> None:
        """Add signed deltas to one cell's used and held amounts, updating `free` and `score`.

        This is a hot path. Scalar Python arithmetic is faster here than NumPy row operations.
        """
        used_cells, held_cells, free, score, weights, row_versions = self._cells
        cell = row, kind
        used_cells[cell] = new_used = used_cells[cell] + used
        assert new_used >= 0, "negative usage"
        if held:
            held_cells[cell] = new_held = held_cells[cell] + held
            assert new_held >= 0, "negative held capacity"
        old_free = free[cell]
        free[cell] = new_free = old_free - used - held
        # The score counts only positive free capacity.
        gained = (new_free if new_free > 0 else 0) - (old_free if old_free > 0 else 0)
        score[row] += gained * weights[kind]
        self.version += 1
        row_versions[row] = self.version

    def set_weights(self, weights: Mapping[int, int]) -> None:
        """Replace the weights and recompute every score."""
        self.weights[:] = 0
        for kind, weight in weights.items():
            self.weights[kind] = weight
        self.score = score_rows(self.free, self.weights)
        self._rebind_views()

    def clear_weight(self, kind: int) -> None:
        """Reset the weight of a column that has no capacity, and so is part of no score."""
        self.weights[kind] = 0

    def recompute_all(self) -> None:
        """Recompute `free` and `score` after a restore."""
        self.free = np.asfortranarray(self.capacity - self.used - self.held)
        self.score = score_rows(self.free, self.weights)
        self._rebind_views()

    def _recompute_row(self, row: int) -> None:
        self.free[row] = self.capacity[row] - self.used[row] - self.held[row]
        self.score[row] = weighted_score(self.free[row], self.weights)
        self.version += 1
        self.row_versions[row] = self.version


def weighted_score(free: Column, weights: Column) -> Column:
    """Sum the non-negative free capacity by weight: (..., kinds), (kinds,) -> (...)."""
    score: Column = (np.maximum(free, 0) * weights).sum(axis=-1)
    return score


def score_rows(free: Column, weights: Column) -> Column:
    """Score a column-major (rows, kinds) array, skipping columns with zero weight."""
    scores = np.zeros(len(free), np.int64)
    for kind in weights.nonzero()[0].tolist():
        scores += np.maximum(free[:, kind], 0) * weights[kind]
    return scores


def exact_sum(amounts: Column) -> int:
    """Sum non-negative amounts, adding high and low bits separately to avoid overflow."""
    if not len(amounts) or amounts.item(amounts.argmax()) * len(amounts) < 1 << 63:
        return int(amounts.sum())
    # Split in the middle of the 50 bits of `AMOUNT_MAX`, which leaves ample room in both sums.
    low_mask = (1 << 25) - 1
    return (int((amounts >> 25).sum()) << 25) + int((amounts & low_mask).sum())


def _zeros(rows: int, kinds: int) -> Column:
    return np.zeros((rows, kinds), np.int64, order="F")
