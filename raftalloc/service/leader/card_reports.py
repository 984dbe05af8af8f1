"""Choose the reports of GPUs that reach the log.

A report is logged at once if it starts a watch, frees a withheld card or first names its process. The
others only keep a watch valid, and follow the pace of load reports. Everything is compared with the
state, so a new leader continues after one round.
"""

from itertools import islice
from typing import TYPE_CHECKING

from raftalloc.core.decide.cards import build_watch
from raftalloc.service.leader import heartbeats

if TYPE_CHECKING:
    from raftalloc.core.model.fleet.cards import CardsWatched, ReportCards
    from raftalloc.core.state.root import State


class CardReports:
    """The latest report of each node that waits to be logged."""

    def __init__(self) -> None:
        self._urgent: dict[str, ReportCards] = {}
        self._routine: dict[str, ReportCards] = {}
        self._next_flush_at = 0.0

    def clear(self) -> None:
        """Drop pending reports on a term change. The next heartbeats repeat them."""
        self._urgent.clear()
        self._routine.clear()

    def record(self, state: State, report: ReportCards, now_ms: int) -> bool:
        """Queue a report if it is worth logging, and return whether it is urgent."""
        self._urgent.pop(report.node_id, None)
        self._routine.pop(report.node_id, None)
        watch = build_watch(state, report)
        if watch is None:
            return False
        logged = state.fleet.card_watches.get(state.fleet.row(report.node_id))
        if logged is None or _outline(watch) != _outline(logged):
            self._urgent[report.node_id] = report
            return True
        age_ms = now_ms - (logged.until_ms - report.valid_ms)
        is_renamed = _processes(watch) != _processes(logged)
        if age_ms > (heartbeats.NODE_INTERVAL_MS if is_renamed else report.valid_ms // 2):
            self._routine[report.node_id] = report
        return False

    def pop_due(self, now: float) -> list[ReportCards]:
        """Remove and return the reports for one entry."""
        due = _pop_oldest(self._urgent)
        if self._routine and now >= self._next_flush_at:
            self._next_flush_at = now + heartbeats.FLUSH_INTERVAL_SECONDS
            due += _pop_oldest(self._routine)
        return due


def _outline(watch: CardsWatched) -> tuple[int, list[tuple[int, bool]]]:
    return watch.devices, [(card.device, bool(card.process)) for card in watch.withheld]


def _processes(watch: CardsWatched) -> list[str]:
    return [card.process for card in watch.withheld]


def _pop_oldest(reports: dict[str, ReportCards]) -> list[ReportCards]:
    return [reports.pop(each) for each in list(islice(reports, heartbeats.REPORTS_MAX))]
