"""Choose the reports of GPUs that reach the log.

A report is logged at once if it starts a watch, changes what is withheld, or changes what counts against
a grant. A changed reading otherwise matters only once a grant follows it. It waits here until then, and
is logged at the pace of load reports if the card has room, so that a new leader has it too.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, Final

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


class CardReports:
    """The reports that wait to be logged."""

    def __init__(self) -> None:
        self._urgent: dict[str, list[ReportCards]] = {}
        self._routine: dict[str, list[ReportCards]] = {}
        self._unlogged: dict[str, ReportCards] = {}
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
        previous = self._unlogged.pop(node_id, None)
        if not state.rules.added_card_memory:
            cards = (CardFill(each.device, each.units, each.process) for each in report.cards)
            report = replace(report, cards=tuple(cards))
        watch = build_watch(state, report)
        if watch is None:
            return False
        row = state.fleet.row(node_id)
        logged = state.fleet.card_watches.get(row)
        if logged is None:
            return self._hurry(report)
        if state.rules.added_card_memory:
            uses = add_uses(state, logged, list_gpu_rows(state, node_id))
            logged = replace(logged, uses=tuple(uses))
        # A registration drops the readings of the numbers that now name other cards.
        is_same_cards = len(watch.readings) == len(logged.readings)
        if previous and is_same_cards and previous.read_ms < _last_start_ms(logged):
            return self._hurry(previous, report)
        if not is_same_cards or _outline(watch) != _outline(logged):
            return self._hurry(report)
        changed = _changed_devices(logged, watch)
        if changed:
            self._unlogged[node_id] = report
        has_room = any(state.fleet.device_used.item(row, each) < DEVICE_UNITS for each in changed)
        is_news = has_room or _processes(watch) != _processes(logged)
        age_ms = now_ms - (logged.until_ms - report.valid_ms)
        if age_ms > (heartbeats.NODE_INTERVAL_MS if is_news else report.valid_ms // 2):
            self._routine[node_id] = [report]
        return False

    def pop_due(self, now: float) -> list[ReportCards]:
        """Remove and return the reports for one entry."""
        due = _pop_oldest(self._urgent)
        if self._routine and now >= self._next_flush_at:
            self._next_flush_at = now + heartbeats.FLUSH_INTERVAL_SECONDS
            due += _pop_oldest(self._routine)
        return due

    def _hurry(self, *reports: ReportCards) -> bool:
        queued = self._urgent.setdefault(reports[0].node_id, [])
        queued += reports
        del queued[_URGENT_PER_NODE_MAX - 1 : -1]
        return True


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
