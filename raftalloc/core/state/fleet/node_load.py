"""Measured load reported by nodes.

A report gives each kind's utilization in thousandths, including usage outside any allocation. These
values are called `shares`, and are unrelated to fair shares. A report never affects capacity, and
expires at `until_ms`.

Load-balancing policies (`spread`, `worst_fit`) treat excess load, measured at report time, as used.
For example, a node that reports 6 busy cores with 4 allocated has an excess of 2. After a grant of
1 more core, it counts as using 7.

A node whose CPU or memory use exceeds a configured threshold is throttled: it accepts only critical
or reserved work (see `placement.pressure`). Reports and settings only schedule that transition. It
fires as a timer, so that a new threshold for a large fleet is applied in bounded steps.
"""

from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import NodeMeasured, QueueSet
from raftalloc.core.model.quantities import Vector
from raftalloc.core.state.allocations.table import unpack_devices

if TYPE_CHECKING:
    from collections.abc import Mapping

FULL_UTILIZATION: Final = 1000
"""100% utilization, in thousandths."""
RESUME_PERCENT: Final = 90
"""Hysteresis: throttling ends when use falls to this percentage of the threshold."""


def resume_level(percent: int) -> int:
    """Return the utilization, in thousandths, at which a threshold stops throttling a node.

    For example, a threshold of 80% gives 720.
    """
    # Both `percent` and `RESUME_PERCENT` are percentages.
    return percent * FULL_UTILIZATION * RESUME_PERCENT // (100 * 100)


def exceeded_thresholds(settings: QueueSet, shares: Mapping[str, int], current: Vector) -> Vector:
    """Return the `(kind, percent)` thresholds that throttle a node with this utilization.

    `shares` is its utilization by kind, in thousandths. `current` has the thresholds that throttle it
    now. Only they get hysteresis, so a changed threshold is compared afresh. A threshold of 0 is off.
    """
    exceeded = []
    for kind, percent in (("cpu", settings.cpu_threshold), ("memory", settings.memory_threshold)):
        limit = percent * FULL_UTILIZATION // 100
        if (kind, percent) in current:
            limit = resume_level(percent)
        if percent and shares.get(kind, 0) > limit:
            exceeded.append((kind, percent))
    return tuple(exceeded)


class LoadReports:
    """The current report of each fleet row, and a derived (rows, kinds) array of excess load."""

    __slots__ = ("_excess", "_row_counts", "busy_devices", "by_row")

    def __init__(self) -> None:
        self.by_row: dict[int, NodeMeasured] = {}
        self.busy_devices: dict[int, list[int]] = {}
        """The GPUs in use without an allocation, for the rows that have any."""
        self._excess: Column = np.zeros((0, 0), np.int64)
        self._row_counts: dict[int, int] = {}  # By column: the rows that have excess load.

    @property
    def columns(self) -> list[int]:
        """The kind columns in which some node has excess load."""
        return list(self._row_counts)

    def shares(self, row: int) -> Vector:
        """Return a row's reported utilization, which is empty if it has no report."""
        event = self.by_row.get(row)
        return event.shares if event else ()

    def until_ms(self, row: int) -> int:
        """Return the expiry time of a row's report, or 0 if it has none."""
        event = self.by_row.get(row)
        return event.until_ms if event else 0

    def record(
        self, row: int, event: NodeMeasured, excess: Mapping[int, int], shape: tuple[int, int]
    ) -> None:
        """Replace a row's report.

        `excess` has positive amounts by column. `shape` is the shape of the capacity matrix.
        """
        self.discard(row)
        self.by_row[row] = event
        if event.busy_devices:
            self.busy_devices[row] = unpack_devices(event.busy_devices)
        self._resize(shape)
        for column, amount in excess.items():
            self._excess[row, column] = amount
            self._row_counts[column] = self._row_counts.get(column, 0) + 1

    def discard(self, row: int) -> None:
        """Drop a row's report and its excess load, if it has a report."""
        if self.by_row.pop(row, None) is None:
            return
        self.busy_devices.pop(row, None)
        for column in np.flatnonzero(self._excess[row]).tolist():
            self._excess[row, column] = 0
            self._row_counts[column] -= 1
            if not self._row_counts[column]:
                del self._row_counts[column]

    def excess(self, shape: tuple[int, int]) -> Column:
        """Return the excess load, sized to the capacity matrix. Callers must not modify it."""
        self._resize(shape)
        return self._excess

    def _resize(self, shape: tuple[int, int]) -> None:
        """Catch up with the capacity matrix, which may have grown since the last call."""
        old_shape = self._excess.shape
        if old_shape != shape:
            grown = np.zeros(shape, np.int64, order="F")
            grown[: old_shape[0], : old_shape[1]] = self._excess
            self._excess = grown
