"""Measured load reported by nodes.

A report gives each kind's utilization in thousandths, including usage outside any allocation. It
never affects capacity or admission. Load-balancing policies (`spread`, `worst_fit`) treat the
excess over allocated amounts as used, so a node's load is max(allocated, measured) at report time
plus later grants. A report expires at `until_ms`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.core.model.events import NodeMeasured
from raftalloc.core.state.matrix import Column

if TYPE_CHECKING:
    from collections.abc import Mapping

FULL: Final = 1000
"""100% utilization, in thousandths."""


class Measures:
    """The current report of each fleet row, and a derived (rows, kinds) array of excess load."""

    __slots__ = ("_beyond", "_rows_of", "by_row")

    def __init__(self) -> None:
        self.by_row: dict[int, NodeMeasured] = {}
        self._beyond: Column = np.zeros((0, 0), np.int64)
        self._rows_of: dict[int, int] = {}

    @property
    def columns(self) -> list[int]:
        """The kind columns in which some node has excess load."""
        return list(self._rows_of)

    def until_ms(self, row: int) -> int:
        """Return the expiry time of a row's report, or 0 if it has none."""
        event = self.by_row.get(row)
        return event.until_ms if event else 0

    def keep(
        self, row: int, event: NodeMeasured, beyond: Mapping[int, int], shape: tuple[int, int]
    ) -> None:
        """Replace a row's report.

        `excess` has positive amounts by column. `shape` is the shape of the capacity matrix.
        """
        self.forget(row)
        self.by_row[row] = event
        self._fit(shape)
        for column, amount in beyond.items():
            self._beyond[row, column] = amount
            self._rows_of[column] = self._rows_of.get(column, 0) + 1

    def forget(self, row: int) -> None:
        if self.by_row.pop(row, None) is None:
            return
        for column in np.flatnonzero(self._beyond[row]).tolist():
            self._beyond[row, column] = 0
            self._rows_of[column] -= 1
            if not self._rows_of[column]:
                del self._rows_of[column]

    def beyond(self, shape: tuple[int, int]) -> Column:
        """Return the excess load, sized to the capacity matrix. Callers must not modify it."""
        self._fit(shape)
        return self._beyond

    def _fit(self, shape: tuple[int, int]) -> None:
        have = self._beyond.shape
        if have != shape:
            grown = np.zeros(shape, np.int64, order="F")
            grown[: have[0], : have[1]] = self._beyond
            self._beyond = grown
