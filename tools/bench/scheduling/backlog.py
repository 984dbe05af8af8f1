"""Workloads that keep the queue long, to check that priorities and weights hold however old it is.

Each runs on the state machine alone, in simulated time. Jobs release their resources themselves, and
with `is_timed` they also declare a duration.
"""

import heapq
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random  # noqa: TID251 - seeded
from typing import Final

from raftalloc.core import machine
from raftalloc.core.model import commands
from raftalloc.core.model.commands import Allocate, Command, RegisterNode, Release, SetQueue
from raftalloc.core.model.events import Event, Granted, Preempting
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.state.root import RULES_VERSION, State

SECOND_MS: Final = 1_000
MINUTE_MS: Final = 60 * SECOND_MS
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS


@dataclass(frozen=True)
class Run:
    grant: Granted
    start_ms: int
    end_ms: int


class Simulation:
    """A cluster whose jobs run for `run_ms(grant)`.

    `successor` gives the request that follows a job's start or, with `follows_release`, its release.
    """

    def __init__(
        self,
        *setup: Command,
        run_ms: Callable[[Granted], int],
        successor: Callable[[Granted], Allocate | None] = lambda _: None,
        follows_release: bool = False,
    ) -> None:
        self.state = State.genesis()
        self.runs: list[Run] = []
        self.preemptions = 0
        self._run_ms = run_ms
        self._successor = successor
        self._follows_release = follows_release
        self._releases: list[tuple[int, int, Granted]] = []
        self.submit(
            commands.SwitchRules(RULES_VERSION), *setup, at_ms=1
        )  # A timer at 0 means never.

    def submit(self, *batch: Command, at_ms: int = 0) -> None:
        """Apply commands, by default at the current time."""
        envelopes = tuple(map(commands.CommandEnvelope, batch))
        entry = commands.Entry(at_ms, "bench", envelopes)
        events = [
            each.event for each in machine.apply(self.state, entry, self.state.index + 1).events
        ]
        self.observe(events)
        grants = [event for event in events if isinstance(event, Granted)]
        for grant in grants:
            end_ms = self.state.now_ms + self._run_ms(grant)
            self.runs.append(Run(grant, self.state.now_ms, end_ms))
            heapq.heappush(self._releases, (end_ms, grant.allocation_id, grant))
        if not self._follows_release:
            self._submit_successors(grants)

    def observe(self, events: list[Event]) -> None:
        """Take note of one entry's events."""
        self.preemptions += sum(isinstance(event, Preempting) for event in events)

    def _submit_successors(self, grants: list[Granted]) -> None:
        if successors := list(filter(None, map(self._successor, grants))):
            self.submit(*successors)

    def run_until(self, until_ms: int) -> None:
        """Release jobs and fire timers on time."""
        while self.state.now_ms < until_ms:
            at_ms = min(machine.next_due_ms(self.state) or until_ms, until_ms)
            if self._releases and self._releases[0][0] <= at_ms:
                at_ms, allocation_id, grant = heapq.heappop(self._releases)
                self.submit(Release(allocation_id, grant.token, grant.agent_id), at_ms=at_ms)
                if self._follows_release:
                    self._submit_successors([grant])
            else:
                self.submit(commands.Tick(), at_ms=at_ms)

    def core_hours(self, from_ms: int, until_ms: int) -> dict[str, float]:
        """Return each agent type's use in a period, ignoring preemption."""
        used: Counter[str] = Counter()
        for run in self.runs:
            overlap_ms = max(0, min(run.end_ms, until_ms) - max(run.start_ms, from_ms))
            used[run.grant.agent_type] += overlap_ms * dict(run.grant.demand)["cpu"]
        return {team: amount / 1000 / HOUR_MS for team, amount in used.items()}

    def grants_before(self, agent_type: str, since: int) -> int:
        """Count the grants from number `since` until an agent type's first, or to the end."""
        later = [run.grant.agent_type for run in self.runs[since:]]
        return [*later, agent_type].index(agent_type)


def job(team: str, amount: int = 1_000, kind: str = "cpu", duration_ms: int = 0) -> Allocate:
    """Build a MEDIUM request that waits for a month."""
    demand = ((kind, amount),)
    return Allocate(
        team, team, "bench", commands.MEDIUM, demand, duration_ms=duration_ms, wait_ms=30 * DAY_MS
    )


def cpu_nodes(count: int, cores: int) -> list[Command]:
    return [RegisterNode(f"n{number}", False, (("cpu", 1_000 * cores),)) for number in range(count)]


def low_starts_before_critical(jobs: int, age_ms: int, *, is_timed: bool) -> int:
    """Count the LOW jobs of an old batch that start while a CRITICAL one waits."""
    run_ms = 30 * MINUTE_MS
    low = replace(job("batch", duration_ms=run_ms * is_timed), priority=commands.LOW, count=jobs)
    simulation = Simulation(*cpu_nodes(1, 8), low, run_ms=lambda _: run_ms)
    simulation.run_until(age_ms)
    since = len(simulation.runs)
    critical = job("audit", duration_ms=MINUTE_MS * is_timed)
    simulation.submit(replace(critical, priority=commands.CRITICAL))
    simulation.run_until(age_ms + 2 * run_ms)
    return simulation.grants_before("audit", since)


def grants_before_critical(seed: int, *, is_timed: bool) -> int:
    """Count the grants to looping workers that overtake a request for three of four connections."""
    rng = Random(seed)
    small = job("worker", 1, "db_connections", 2 * SECOND_MS * is_timed)
    simulation = Simulation(
        RegisterNode("db", True, (("db_connections", 4),)),
        run_ms=lambda _: rng.randint(800, 1_200),
        successor=lambda grant: small if grant.agent_type == "worker" else None,
    )
    simulation.submit(*[small] * 3)  # Each start adds another, so four run and three wait.
    simulation.run_until(10 * SECOND_MS)
    since = len(simulation.runs)
    simulation.submit(replace(job("audit", 3, "db_connections"), priority=commands.CRITICAL))
    simulation.run_until(35 * SECOND_MS)
    return simulation.grants_before("audit", since)


def share_error(seed: int, order: int, days: int, *, is_timed: bool) -> float:
    """Return the furthest that a backlogged team's daily share is from max-min fairness, in points."""
    rng = Random(seed)
    nodes, cores = rng.choice(((1, 96), (3, 32), (6, 16)))
    weights = {f"team{number}": rng.randint(1, 5) for number in range(rng.randint(2, 5))}
    sizes = {team: rng.sample((1, 2, 4, 8), rng.randint(1, 2)) for team in weights}
    minutes = {team: rng.choice((30, 60, 120, 240)) for team in weights}

    def next_job(team: str) -> Allocate:
        limit_ms = 2 * minutes[team] * MINUTE_MS
        return job(team, 1_000 * rng.choice(sizes[team]), duration_ms=limit_ms * is_timed)

    quotas = tuple(
        QuotaNode(team, "root", weight=1_000 * weight) for team, weight in weights.items()
    )
    simulation = Simulation(
        *cpu_nodes(nodes, cores),
        commands.ApplyQuotas(quotas),
        SetQueue(order=order),
        run_ms=lambda grant: int(rng.uniform(0.5, 1.5) * minutes[grant.agent_type] * MINUTE_MS),
        successor=lambda grant: next_job(grant.agent_type),
    )
    # The backlog waits before the nodes open, so that the first team to submit does not take them all.
    names = [f"n{number}" for number in range(nodes)]
    backlog = [next_job(team) for team in weights for _ in range(60)]
    simulation.submit(*map(commands.Cordon, names), *backlog)
    simulation.submit(*map(commands.Uncordon, names))
    simulation.run_until(days * DAY_MS)
    # Every team wants more than the fleet, so the max-min fair shares are proportional to the weights.
    fair = {team: weight / sum(weights.values()) for team, weight in weights.items()}
    daily = [simulation.core_hours(day * DAY_MS, (day + 1) * DAY_MS) for day in range(days)]
    return 100 * max(
        abs(used.get(team, 0) / sum(used.values()) - fair[team])
        for used in daily
        for team in weights
    )


def reclaim_preemptions(ageing_ms: int, hours: int, *, is_timed: bool) -> int:
    """Count the preemptions as two backlogged teams with nominal quotas of 4 and 12 cores share 16."""
    rng = Random(1)
    quotas = tuple(
        QuotaNode(
            team, "root", weight=250 * cores, allowance=QuotaSpec(nominal=(("cpu", 1_000 * cores),))
        )
        for team, cores in (("a", 4), ("b", 12))
    )
    simulation = Simulation(
        *cpu_nodes(1, 16),
        commands.ApplyQuotas(quotas),
        SetQueue(reclaim=commands.RECLAIM_NOMINAL, ageing_ms=ageing_ms),
        *(replace(job(team, duration_ms=HOUR_MS * is_timed), count=1_000) for team in "ab"),
        run_ms=lambda _: rng.randint(20 * MINUTE_MS, 40 * MINUTE_MS),
    )
    simulation.run_until(hours * HOUR_MS)
    return simulation.preemptions
