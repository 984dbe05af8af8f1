"""Reference model of measured node load and drain retries."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from raftalloc.core.model.commands import MeasureNode
from raftalloc.core.model.events import NodeMeasured
from raftalloc.core.model.fleet.drains import DrainTried


@dataclass
class Report:
    """A load report, and the load beyond the node's grants when it arrived."""

    event: NodeMeasured
    beyond: dict[str, int]


class NodeLoad:
    """The part of `World` that tracks measured load."""

    now_ms: int
    rows: dict[str, Any]
    live: dict[int, Any]
    weights: dict[str, int]
    reports: dict[str, Report]
    drains: dict[str, DrainTried]

    def free(self, row_id: str, kind: str, at_ms: int | None = None) -> int:
        raise NotImplementedError

    def granted(self, row_id: str, kind: str) -> int:
        """Sum a row's live allocations, without undrawn reservations."""
        found = [(live.grant.suppliers, live.grant.demand) for live in self.live.values()]
        pairs = [pair for each in found for pair in zip(*each, strict=True)]
        return sum(amount for row, (k, amount) in pairs if (row, k) == (row_id, kind))

    def score(self, row_id: str, moments: Iterable[int | None], *, busy: bool = False) -> int:
        """Return the weighted free capacity, with `busy` less the measured extra load."""
        score = 0
        for kind in self.rows[row_id].capacity:
            free = min(self.free(row_id, kind, at_ms) for at_ms in moments)
            free -= self.extra_load(row_id, kind) if busy else 0
            score += self.weights.get(kind, 0) * max(0, free)
        return score

    def extra_load(self, row_id: str, kind: str) -> int:
        report = self.reports.get(row_id)
        return report.beyond.get(kind, 0) if report else 0

    def apply_node_event(self, event: NodeMeasured | DrainTried) -> None:
        if isinstance(event, NodeMeasured):
            return self.apply_load_report(event)
        return self.apply_drain_attempt(event)

    def apply_load_report(self, event: NodeMeasured) -> None:
        self.reports.pop(event.node_id, None)
        if not event.shares:
            return
        capacity, beyond = self.rows[event.node_id].capacity, {}
        for kind, share in event.shares:
            more = capacity[kind] * share // 1000 - self.granted(event.node_id, kind)
            if more > 0:
                beyond[kind] = more
        self.reports[event.node_id] = Report(event, beyond)

    def apply_drain_attempt(self, event: DrainTried) -> None:
        self.drains.pop(event.node_id, None)
        if event.retry_ms:
            self.drains[event.node_id] = event

    def check_load_event(self, event: NodeMeasured, command: object) -> None:
        """The event must repeat a report, or clear one that expired or was withdrawn."""
        row = self.rows[event.node_id]
        assert not row.event.provider
        if not isinstance(command, MeasureNode):
            assert not event.shares
            assert self.reports[event.node_id].event.until_ms <= self.now_ms, (
                "the report expired early"
            )
            return
        reported = tuple(pair for pair in command.shares if row.capacity.get(pair[0]))
        assert command.node_id == event.node_id
        if event.shares:
            assert event.shares == reported
            assert event.until_ms == self.now_ms + command.valid_ms
        else:
            assert not reported or not command.valid_ms
            assert event.node_id in self.reports, "there was no report to clear"
