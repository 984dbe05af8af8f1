"""What nodes measure of their own use: records, and what the fleet keeps of them.

A node reports for each kind that it can tell what share of its capacity is in use, in thousandths, whoever uses it. It
changes no capacity and admits nobody: policies that even the load out (`spread`, `worst_fit`) count what a node was
busy with BEYOND what was granted there as if it were taken. So the load of a node is the greater of what was granted
and what was measured, plus what was granted since. It counts until `until_ms`; then it is as if nothing had been said.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.core.model.events import NodeMeasured
from raftalloc.core.state.matrix import Column

if TYPE_CHECKING:
    from collections.abc import Mapping

FULL: Final = 1000
"""All of a kind is in use."""


class Measures:
    """By row the report that counts.

    Derived from them: `beyond`, (rows, kinds) int64, as wide as the matrix was; `columns`, in which it is not all 0.
    """

    __slots__ = ("_beyond", "_rows_of", "by_row")

    def __init__(self) -> None:
        """Nobody has reported."""
        self.by_row: dict[int, NodeMeasured] = {}
        self._beyond: Column = np.zeros((0, 0), np.int64)
        self._rows_of: dict[int, int] = {}

    @property
    def columns(self) -> list[int]:
        """Kinds of which some node is busy with more than what was granted."""
        return list(self._rows_of)

    def until_ms(self, row: int) -> int:
        """When what a row reported ceases to count; 0: it has not."""
        event = self.by_row.get(row)
        return event.until_ms if event else 0

    def keep(
        self, row: int, event: NodeMeasured, beyond: Mapping[int, int], shape: tuple[int, int]
    ) -> None:
        """The latest report of a row. beyond: by column, each above 0; shape: of the matrix."""
        self.forget(row)
        self.by_row[row] = event
        self._fit(shape)
        for column, amount in beyond.items():
            self._beyond[row, column] = amount
            self._rows_of[column] = self._rows_of.get(column, 0) + 1

    def forget(self, row: int) -> None:
        """Nothing counts of a row any more."""
        if self.by_row.pop(row, None) is None:
            return
        for column in np.flatnonzero(self._beyond[row]).tolist():
            self._beyond[row, column] = 0
            self._rows_of[column] -= 1
            if not self._rows_of[column]:
                del self._rows_of[column]

    def beyond(self, shape: tuple[int, int]) -> Column:
        """What each row is busy with beyond what was granted. shape: of the matrix. Not to be written to."""
        self._fit(shape)
        return self._beyond

    def _fit(self, shape: tuple[int, int]) -> None:
        have = self._beyond.shape
        if have != shape:
            grown = np.zeros(shape, np.int64, order="F")
            grown[: have[0], : have[1]] = self._beyond
            self._beyond = grown
