"""Choose the reports of GPUs that reach the log.

A report is logged at once if it starts a watch, changes what is withheld, or changes what counts against
a grant. A changed reading otherwise matters only once a grant follows it. It waits here until then, and
is logged at the pace of load reports if the card has room, so that a new leader has it too.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.core.decide.cards import build_watch
from raftalloc.core.model.fleet.card_memory import differs
from raftalloc.core.model.fleet.cards import CardFill
from raftalloc.core.model.quantities import DEVICE_UNITS
from raftalloc.core.state.card_uses import add_uses, list_gpu_rows
from raftalloc.service.leader import heartbeats

if TYPE_CHECKING:
    from raftalloc.core.model.fleet.cards import CardsWatched, ReportCards
    from raftalloc.core.state.root import State

ITEMS_MAX: Final = 4_000
"""The cards and processes in the urgent reports of one entry, and in its routine ones."""
_URGENT_PER_NODE_MAX: Final = 4


class _Unlogged(NamedTuple):
    """A report that was not urgent, and how it compares with the logged `watch`."""

    report: ReportCards
    watch: CardsWatched
    is_changed: bool
    is_news: bool


class CardReports:
    """The reports that wait to be logged."""

    def __init__(self) -> None:
        self._urgent: dict[str, list[ReportCards]] = {}
        self._routine: dict[str, list[ReportCards]] = {}
        self._unlogged: dict[str, _Unlogged] = {}
        self._next_flush_at = 0.0

    def clear(self) -> None:
        """Drop pending reports on a term change. The next heartbeats repeat them."""
        self._urgent.clear()
        self._routine.clear()
        self._unlogged.clear()

    def forget(self, node_id: str) -> None:
        """Drop the reports of a node that was removed."""
        for reports in self._urgent, self._routine, self._unlogged:
            reports.pop(node_id, None)

    def record(self, state: State, report: ReportCards, now_ms: int) -> bool:
        """Queue a report if it is worth logging, and return whether it is urgent."""
        node_id = report.node_id
        self._routine.pop(node_id, None)
        if not state.rules.added_card_memory:
            cards = (CardFill(each.device, each.units, each.process) for each in report.cards)
            report = replace(report, cards=tuple(cards))
        logged = state.fleet.card_watches.get(state.fleet.row(node_id))
        last = self._unlogged.pop(node_id, None)
        if last and last.watch is logged and _is_repeated(state, last, report):
            return self._defer(last._replace(report=report), now_ms)
        watch = build_watch(state, report)
        if watch is None:
            return False
        # A registration drops the readings of the numbers that now name other cards.
        if logged is None or len(watch.readings) != len(logged.readings):
            return self._hurry(report)
        rows = list_gpu_rows(state, node_id) if state.rules.added_card_memory else []
        expected = replace(logged, uses=tuple(add_uses(state, logged, rows)))
        if last and last.is_changed and last.report.read_ms < _last_start_ms(expected):
            return self._hurry(last.report, report)
        if _outline(watch) != _outline(expected):
            return self._hurry(report)
        changed = _changed_devices(logged, watch)
        used = state.fleet.device_used[state.fleet.row(node_id)]
        has_room = any(used[device] < DEVICE_UNITS for device in changed)
        is_news = has_room or _processes(watch) != _processes(logged)
        return self._defer(_Unlogged(report, logged, bool(changed), is_news), now_ms)

    def pop_due(self, now: float) -> list[ReportCards]:
        """Remove and return the reports for one entry."""
        due = _pop_oldest(self._urgent)
        if self._routine and now >= self._next_flush_at:
            self._next_flush_at = now + heartbeats.FLUSH_INTERVAL_SECONDS
            due += _pop_oldest(self._routine)
        return due

    def _defer(self, unlogged: _Unlogged, now_ms: int) -> bool:
        report = unlogged.report
        self._unlogged[report.node_id] = unlogged
        age_ms = now_ms - (unlogged.watch.until_ms - report.valid_ms)
        if age_ms > (heartbeats.NODE_INTERVAL_MS if unlogged.is_news else report.valid_ms // 2):
            self._routine[report.node_id] = [report]
        return False

    def _hurry(self, *reports: ReportCards) -> bool:
        queued = self._urgent.setdefault(reports[0].node_id, [])
        queued += reports
        del queued[_URGENT_PER_NODE_MAX - 1 : -1]
        return True


def _is_repeated(state: State, last: _Unlogged, report: ReportCards) -> bool:
    """Return whether a report must compare as the last one did, which saves most of a heartbeat's cost."""
    is_settled = all(use.is_closed for use in last.watch.uses if use.ended_ms)
    if last.watch.withheld or not is_settled or last.report.cards != report.cards:
        return False
    table = state.allocations
    return all(
        max(table.get(row, "granted_ms"), table.get(row, "devices_changed_ms"))
        < last.report.read_ms
        for row in table.supplier_index.rows(state.fleet.row(report.node_id))
        if table.get(row, "devices")
    )


def _last_start_ms(watch: CardsWatched) -> int:
    lost = (grant.use for card in watch.withheld for grant in card.lost)
    return max((use.started_ms for use in (*watch.uses, *lost)), default=0)


def _outline(watch: CardsWatched) -> object:
    cards = [(card.device, card.units, bool(card.process), card.lost) for card in watch.withheld]
    return watch.devices, cards, watch.uses


def _changed_devices(logged: CardsWatched, watch: CardsWatched) -> list[int]:
    pairs = zip(logged.readings, watch.readings, strict=True)
    return [new.device for old, new in pairs if differs(old.processes, new.processes)]


def _processes(watch: CardsWatched) -> list[str]:
    return [card.process for card in watch.withheld]


def _pop_oldest(reports: dict[str, list[ReportCards]]) -> list[ReportCards]:
    due: list[ReportCards] = []
    items = 0
    while reports and items < ITEMS_MAX and len(due) < heartbeats.REPORTS_MAX:
        for report in reports.pop(next(iter(reports))):
            due.append(report)
            items += sum(len(card.processes) or 1 for card in report.cards)
    return due
