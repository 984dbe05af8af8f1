"""What nodes measure of their own use, and drains that try again, as naively as the rest of the second allocator."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from raftalloc.core.model.commands import MeasureNode
from raftalloc.core.model.drains import DrainTried
from raftalloc.core.model.events import NodeMeasured


@dataclass
class Report:
    """What counts of a node, and what it is busy with beyond what was granted there when it said so."""

    event: NodeMeasured
    beyond: dict[str, int]


class Busy:
    """What of a World is measured."""

    now_ms: int
    rows: dict[str, Any]
    live: dict[int, Any]
    weights: dict[str, int]
    reports: dict[str, Report]
    drains: dict[str, DrainTried]

    def free(self, row_id: str, kind: str, at_ms: int | None = None) -> int:
        raise NotImplementedError

    def granted(self, row_id: str, kind: str) -> int:
        """What live allocations hold of a row; what an open window keeps back is not in use."""
        found = [(live.grant.suppliers, live.grant.demand) for live in self.live.values()]
        pairs = [pair for each in found for pair in zip(*each, strict=True)]
        return sum(amount for row, (k, amount) in pairs if (row, k) == (row_id, kind))

    def score(self, row_id: str, moments: Iterable[int | None], *, busy: bool = False) -> int:
        """Sum over kinds of weight x free (none is free where more is used than there is)."""
        score = 0
        for kind in self.rows[row_id].capacity:
            free = min(self.free(row_id, kind, at_ms) for at_ms in moments)
            free -= self.is_busy_with(row_id, kind) if busy else 0
            score += self.weights.get(kind, 0) * max(0, free)
        return score

    def is_busy_with(self, row_id: str, kind: str) -> int:
        """Beyond what is granted."""
        report = self.reports.get(row_id)
        return report.beyond.get(kind, 0) if report else 0

    def take_of_node(self, event: NodeMeasured | DrainTried) -> None:
        if isinstance(event, NodeMeasured):
            return self.take_measured(event)
        return self.take_drain(event)

    def take_measured(self, event: NodeMeasured) -> None:
        self.reports.pop(event.node_id, None)
        if not event.shares:
            return
        capacity, beyond = self.rows[event.node_id].capacity, {}
        for kind, share in event.shares:
            more = capacity[kind] * share // 1000 - self.granted(event.node_id, kind)
            if more > 0:
                beyond[kind] = more
        self.reports[event.node_id] = Report(event, beyond)

    def take_drain(self, event: DrainTried) -> None:
        self.drains.pop(event.node_id, None)
        if event.retry_ms:
            self.drains[event.node_id] = event

    def measured_rightly(self, event: NodeMeasured, command: object) -> None:
        """It is what the node said, of what it has; or its time is over, or it took it back."""
        row = self.rows[event.node_id]
        assert not row.event.provider
        if not isinstance(command, MeasureNode):
            assert not event.shares
            assert self.reports[event.node_id].event.until_ms <= self.now_ms, "it has not faded"
            return
        said = tuple(pair for pair in command.shares if row.capacity.get(pair[0]))
        assert command.node_id == event.node_id
        if event.shares:
            assert event.shares == said
            assert event.until_ms == self.now_ms + command.valid_ms
        else:
            assert not said or not command.valid_ms
            assert event.node_id in self.reports, "nothing counted before"
