"""Keep the nodes' reports of idle GPUs in the leader's memory, and end work that exceeds a timeout.

Each reporter counts how long its cards have been idle, so no report is logged, and a new leader knows
everything again after one round. The leader never extrapolates: without reports, no time passes.
"""

from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from raftalloc.core.model.commands import Terminate
from raftalloc.core.model.resources.card_identity import identify_cards
from raftalloc.core.query.idle_gpus import UNKNOWN, CardReadings, find_overdue
from raftalloc.values.times import format_duration

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.events import NodeRegistered
    from raftalloc.core.model.fleet.cards import CardFill
    from raftalloc.core.state.root import State

REPORT_TTL_MS: Final = 30_000
SCAN_INTERVAL_MS: Final = 5_000
RESUME_MS: Final = 30_000
"""How long work gets after an election or a stall, which may itself have kept the work waiting."""


class CardReport(NamedTuple):
    """A node's idle times by device number, and its readings of memory. The fields are those of `NodeUse`."""

    idle_ms: Sequence[int]
    uuids: str = ""
    age_ms: int = 0
    fills: tuple[CardFill, ...] = ()

    def describes(self, node: NodeRegistered | None) -> bool:
        """Return False if the node is gone, or its cards have been renumbered since the reporter looked."""
        return node is not None and self.uuids in ("", _join_uuids(node))


class GpuActivity:
    """The latest report of each fleet row. Times are those of the cluster clock."""

    def __init__(self) -> None:
        self._idle_ms: Column = np.zeros((0, 0), np.int64)
        self._at_ms: Column = np.zeros(0, np.int64)
        self._next_scan_ms = 0

    def restart(self, now_ms: int) -> None:
        """Forget all reports after an election or a stall."""
        self._at_ms[:] = 0
        self._next_scan_ms = now_ms + RESUME_MS

    def record(self, state: State, node_id: str, report: CardReport, now_ms: int) -> None:
        """Keep a report, unless the node's cards have been renumbered since its reporter looked."""
        row = state.fleet.row(node_id)
        if not report.describes(state.fleet.find(node_id)):
            return
        idle_ms = report.idle_ms
        rows, width = self._idle_ms.shape
        if row >= rows or len(idle_ms) > width:
            more_rows = 2 * row + 1 - rows if row >= rows else 0
            padding = (0, more_rows), (0, max(len(idle_ms) - width, 0))
            self._idle_ms = np.pad(self._idle_ms, padding, constant_values=UNKNOWN)
            self._at_ms = np.pad(self._at_ms, (0, more_rows))
        self._idle_ms[row] = [*idle_ms, *[UNKNOWN] * (width - len(idle_ms))]
        self._at_ms[row] = now_ms - report.age_ms

    def readings(self, now_ms: int) -> CardReadings:
        return CardReadings(self._idle_ms, self._at_ms * (self._at_ms > now_ms - REPORT_TTL_MS))

    def due_ends(self, state: State, now_ms: int) -> list[Terminate]:
        """Return the notices for idle work, at most once in each `SCAN_INTERVAL_MS`."""
        if now_ms < self._next_scan_ms:
            return []
        self._next_scan_ms = now_ms + SCAN_INTERVAL_MS
        overdue = find_overdue(state, self.readings(now_ms))
        return [
            Terminate(each, f"its GPUs were idle for {format_duration(timeout_ms)}", is_idle=True)
            for each, timeout_ms in overdue.items()
        ]


def _join_uuids(node: NodeRegistered) -> str:
    return ",".join(card.uuid for card in identify_cards(node))
