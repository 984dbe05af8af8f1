"""Measure what backlogged teams hold of something scarce. Tasks have pod names and no durations."""

from collections import Counter
from dataclasses import dataclass
from heapq import heappop, heappush
from random import Random  # noqa: TID251 - seeded

from raftalloc.core.invariants import check
from raftalloc.core.model import commands
from raftalloc.core.model.events import Ended, Granted
from raftalloc.core.model.records import REJECTED
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from tests.core.support.commands import allocate, node, provider, quota, quota_with
from tests.core.support.harness import DAY, MINUTE, Harness

CARD = 1_000
CORES = 200
_MS_PER_CALL_SECOND = 3 * MINUTE
"""Tasks last much longer than calls, so that they outlast the minimum run time."""
_POSTGRES = PlacementSpec(providers=("pg",))


@dataclass(frozen=True)
class Scarcity:
    """A set-up beside a large node, with room for `slots` tasks.

    Attributes:
        elsewhere: Work of the same kind that is not in the tasks' way.
        parent: The quota above all teams.
    """

    setup: tuple
    task: dict
    elsewhere: dict | None = None
    slots: int = 10
    parent: str = ""


SCARCITIES = {
    "database": Scarcity((provider("pg", db_connections=10),), {"db_connections": 1}),
    "one_slot": Scarcity((provider("pg", db_connections=1),), {"db_connections": 1}, slots=1),
    "subtype": Scarcity(
        (provider("pg", db_connections__pg=10), provider("redis", db_connections__redis=1_000)),
        {"db_connections__pg": 1},
        {"db_connections__redis": 25},
    ),
    "named_provider": Scarcity(
        (provider("pg", db_connections=10), provider("redis", db_connections=1_000)),
        {"db_connections": 1, "terms": _POSTGRES},
        {"db_connections": 25, "terms": PlacementSpec(providers=("redis",))},
    ),
    "gpus": Scarcity((node("fast", ("H100",) * 10, cpu=10),), {"gpu": CARD}),
    "one_gpu": Scarcity((node("box", ("H100",), cpu=CORES),), {"gpu": CARD}, slots=1),
    "gpu_model": Scarcity(
        (node("fast", ("H100",) * 10, cpu=64), node("old", ("T4",) * 32, cpu=1)),
        {"gpu": CARD, "gpu_models": ("H100",)},
        {"gpu": 16 * CARD, "gpu_models": ("T4",)},
    ),
    "two_models_on_a_node": Scarcity(
        (node("mixed", ("H100", "T4") * 10, cpu=64),),
        {"gpu": CARD, "gpu_models": ("H100",)},
        {"gpu": 8 * CARD, "gpu_models": ("T4",)},
    ),
    "department": Scarcity(
        (provider("pg", db_connections=1_000), quota("org", db_connections=10)),
        {"db_connections": 1},
        parent="org",
    ),
    "borrowing_limit": Scarcity(
        (
            provider("pg", db_connections=1_000),
            quota_with("org", borrowing=(("db_connections", 10),)),
        ),
        {"db_connections": 1},
        parent="org",
    ),
    "cores": Scarcity((), {"cpu": 20}),
}


def measure_shares(scarcity, teams, settings):
    """Return the fraction of the slots that each team held, or of a single slot's grants."""
    contest = Contest(scarcity, teams, settings)
    contest.run(tasks=2 * scarcity.slots)
    shares = contest.run(tasks=48)
    return {team.name: shares[team.name] for team in teams}


class Contest:
    """Workers that each run one task after another. A preempted one starts again."""

    def __init__(self, scarcity, teams, settings):
        self.harness = Harness(settings, node("box", cpu=CORES), *scarcity.setup, replicas=None)
        self._scarcity = scarcity
        self._rng = Random(0)
        self._workers = {}  # The team and the request, by workflow.
        self._running = {}
        self._agenda = []  # A heap of (time, workflow, allocation to release or 0 to submit).
        self._seen = 0
        for team in teams:
            self._add_team(team)
        for number in range(max(team.workers for team in teams)):
            for team in teams:
                if number < team.workers:
                    self._add_worker(team, number)

    def run(self, tasks):
        harness = self.harness
        held_ms = Counter()
        start_ms = harness.now_ms
        finished = Counter()
        while finished.total() < tasks:
            self._follow_events()
            at_ms, workflow, allocation_id = heappop(self._agenda)
            for grant in self._running.values():
                held_ms[grant.agent_type] += at_ms - harness.now_ms
            harness.fire_timers(at_ms)
            harness.now_ms = at_ms
            if not allocation_id:
                harness.submit(self._workers[workflow][1])
            elif grant := self._running.get(allocation_id):
                harness.submit(commands.Release(allocation_id, grant.token, grant.agent_id))
                finished[grant.agent_type] += 1
        assert check(harness.state) == []
        if self._scarcity.slots == 1:
            return Counter({name: count / tasks for name, count in finished.items()})
        whole_ms = self._scarcity.slots * (harness.now_ms - start_ms)
        return Counter({name: ms / whole_ms for name, ms in held_ms.items()})

    def _submit(self, command):
        outcome = self.harness.submit(command)
        assert outcome.status != REJECTED, outcome

    def _add_team(self, team):
        parent = team.parent or self._scarcity.parent
        if team.weight is not None or parent:
            weight = (team.weight or 1) * commands.WEIGHT_ONE
            self._submit(commands.SetQuota(team.name, parent, (), weight))
        if team.other_cores:
            self._add_other_work(team)

    def _add_other_work(self, team):
        """Give a team's first agent cores, an API that a third team waits for, and `elsewhere`."""
        others = [{"cpu": team.other_cores}]
        if "cpu" not in self._scarcity.task:
            others += filter(None, [{"api_quota": 100}, self._scarcity.elsewhere])
        self._submit(provider("api", api_quota=100))
        for work in others:
            self._submit(allocate(_pod(team, 0), agent_type=team.name, protected=True, **work))
        self._submit(allocate("mail", api_quota=10, wait_ms=DAY))

    def _add_worker(self, team, number):
        workflow = f"{team.name}-{number}"
        request = allocate(
            _pod(team, number % team.agents),
            agent_type=team.name,
            workflow_id=workflow,
            priority=int(team.priority),
            wait_ms=DAY,
            **{"cpu": 1} | self._scarcity.task,
        )
        self._workers[workflow] = team, request
        self._submit(request)

    def _follow_events(self):
        now_ms = self.harness.now_ms
        for event in self.harness.log[self._seen :]:
            if not (isinstance(event, Granted | Ended) and event.workflow_id in self._workers):
                continue
            team, _ = self._workers[event.workflow_id]
            if isinstance(event, Granted):
                self._running[event.allocation_id] = event
                seconds = team.call_s * self._rng.uniform(0.5, 1.5)
            else:
                del self._running[event.allocation_id]
                seconds = max(team.period_s - team.call_s, 0)
            allocation_id = event.allocation_id if isinstance(event, Granted) else 0
            at_ms = now_ms + int(seconds * _MS_PER_CALL_SECOND)
            heappush(self._agenda, (at_ms, event.workflow_id, allocation_id))
        self._seen = len(self.harness.log)


def _pod(team, number):
    return f"{team.name}-7d9f8b6c5-{number:05}"
