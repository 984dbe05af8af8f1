"""Measure and check queue order, fair share and preemption, from the event log alone."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from statistics import fmean
from typing import TYPE_CHECKING, Final

from raftalloc.cli.commands.demo.contention import ARCHIVE, TEAM_WEIGHTS, WAREHOUSE
from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, MEDIUM

if TYPE_CHECKING:
    from raftalloc.cli.commands.demo.log import Log, ParsedEvent

PRIORITY_NAMES: Final = {CRITICAL: "CRITICAL", HIGH: "HIGH", MEDIUM: "MEDIUM", LOW: "LOW"}
SHARE_TOLERANCE: Final = 0.1
SHARE_SAMPLES_MIN: Final = 100
"""In a shorter run, the order of the first arrivals outweighs the scheduler."""


@dataclass(frozen=True, slots=True)
class TeamShare:
    """A team's fraction of what both teams held, at the grants for which both waited."""

    weight: int
    share: float
    is_fair: bool | None
    """None if there were too few such grants."""


@dataclass(frozen=True, slots=True)
class Preemption:
    """The priority and agent of each side, and the preemptor's wait."""

    victim: str
    preemptor: str
    waited_ms: int


@dataclass(frozen=True, slots=True)
class Scheduling:
    """The results for the scarce resources. Field names are public JSON keys."""

    mean_wait_ms: dict[str, int] = field(default_factory=dict)
    out_of_order: int = 0
    """Grants made while a higher priority waited."""
    teams: dict[str, TeamShare] = field(default_factory=dict)
    preemption: Preemption | None = None

    @property
    def passed(self) -> bool:
        is_fair = all(team.is_fair is not False for team in self.teams.values())
        return is_fair and not self.out_of_order and self.preemption is not None


def check_scheduling(log: Log) -> Scheduling:
    warehouse = _Warehouse()
    for event in log:
        warehouse.apply(event)
    return Scheduling(
        mean_wait_ms={
            name: round(fmean(waits))
            for priority, name in PRIORITY_NAMES.items()
            if (waits := warehouse.waits_ms[priority])
        },
        out_of_order=warehouse.out_of_order,
        teams={team: warehouse.share_of(team) for team in TEAM_WEIGHTS},
        preemption=_find_preemption(log),
    )


class _Warehouse:
    """Replays the queue and the holders of the warehouse."""

    def __init__(self) -> None:
        self.waits_ms: dict[int, list[int]] = defaultdict(list)
        self.out_of_order = 0
        self._pending: dict[int, ParsedEvent] = {}
        self._holders: dict[int, str] = {}
        self._sampled_holdings: Counter[str] = Counter()
        self._samples = 0

    def apply(self, event: ParsedEvent) -> None:
        match event.type:
            case "Queued" if WAREHOUSE in event.get_amounts("demand"):
                self._pending[event.get_int("request_id")] = event
            case "Granted" if WAREHOUSE in event.get_amounts("demand"):
                self._grant(event)
            case "Withdrawn":
                self._pending.pop(event.get_int("request_id"), None)
            case "Ended":
                self._holders.pop(event.get_int("allocation_id"), None)

    def share_of(self, team: str) -> TeamShare:
        total = sum(self._sampled_holdings[each] for each in TEAM_WEIGHTS)
        share = self._sampled_holdings[team] / max(total, 1)
        fair_share = TEAM_WEIGHTS[team] / sum(TEAM_WEIGHTS.values())
        is_fair = abs(share - fair_share) <= SHARE_TOLERANCE
        is_judged = self._samples >= SHARE_SAMPLES_MIN
        return TeamShare(TEAM_WEIGHTS[team], round(share, 3), is_fair if is_judged else None)

    def _grant(self, grant: ParsedEvent) -> None:
        self._holders[grant.get_int("allocation_id")] = grant.get_str("agent_type")
        self.waits_ms[_priority(grant)].append(grant.get_int("waited_ms"))
        self.out_of_order += any(
            _priority(each) > _priority(grant) for each in self._pending.values()
        )
        waiting_teams = {each.get_str("agent_type") for each in self._pending.values()}
        if waiting_teams.issuperset(TEAM_WEIGHTS):
            self._samples += 1
            self._sampled_holdings.update(self._holders.values())
        self._pending.pop(grant.get_int("request_id"), None)


def _find_preemption(log: Log) -> Preemption | None:
    """Return the archive's preemption, if its holder got notice and then made way for the preemptor."""
    grants = [e for e in log if e.type == "Granted" and ARCHIVE in e.get_amounts("demand")]
    if len(grants) != 2:
        return None
    victim, preemptor = grants
    victim_id = victim.get_int("allocation_id")
    before = log[: log.index(preemptor)]
    history = [each.detail for each in before if each.detail.get("allocation_id") == victim_id]
    has_notice = any(each.get("preemptor") == preemptor.get_int("request_id") for each in history)
    was_preempted = any(each.get("reason") == "PREEMPTED" for each in history)
    if not (has_notice and was_preempted):
        return None
    return Preemption(_describe(victim), _describe(preemptor), preemptor.get_int("waited_ms"))


def _priority(event: ParsedEvent) -> int:
    return event.get_int("priority")


def _describe(grant: ParsedEvent) -> str:
    return f"{PRIORITY_NAMES[_priority(grant)]} {grant.get_str('agent_id')}"
