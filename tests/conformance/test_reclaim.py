"""Reclaim compared with Kueue and YuniKorn.

Kueue, TestFairPreemptions in pkg/scheduler/preemption/preemption_fair_test.go at ff69552e79: teams in one
cohort own 3 CPU each, and each team's first listed workload is evicted first. Kueue tries two strategies by
default; raftalloc uses only the first, LessThanOrEqualToFinalShare. The eviction cycles are kueue#14543 and a
similar case found by search.

yunikorn-site: docs/user_guide/preemption.md and quota_preemption.md.
"""

from collections.abc import Mapping

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import MEDIUM, ApplyQuotas, SetQueue
from raftalloc.core.model.events import Granted, Preempting
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.query import views
from raftalloc.core.state.quotas.tree import ROOT
from tests.core.support.commands import allocate, node, not_none, vector
from tests.core.support.harness import Harness

FAIR = SetQueue(
    reclaim=commands.RECLAIM_FAIR, grace_ms=0, min_run_ms=0, order=commands.PRIORITY, per_hour=0
)
CORE = 1000
Running = Mapping[str, tuple[int, ...]]


def team(name: str, cpu: int = 0, parent: str = ROOT, weight: int = 1000) -> QuotaNode:
    """Build a team with a nominal quota."""
    return QuotaNode(name, parent, weight=weight, allowance=QuotaSpec(vector({"cpu": cpu * CORE})))


class Cohort(Harness):
    """A closed quota tree on a fleet with spare capacity. Each team's first listed allocation is its newest."""

    def __init__(
        self, *teams: QuotaNode, running: Running, cpu: int = 0, protected: str = ""
    ) -> None:
        super().__init__(oracle=True)
        self.submit_at(1000, FAIR, node("n1", cpu=100 * CORE))
        self.submit_at(1000, ApplyQuotas((team(ROOT, cpu, ""), *teams)))
        for at in reversed(range(max(map(len, running.values())))):
            batch = [
                allocate(name, cpu=sizes[at] * CORE, protected=name == protected)
                for name, sizes in running.items()
                if at < len(sizes)
            ]
            assert all(outcome.token for outcome in self.apply(2000 - at, batch).outcomes)

    def victims(self, agent: str, cpu: int, priority: int = MEDIUM) -> dict[str, list[int]]:
        """Return the sizes of a request's victims, by team."""
        self.submit_at(3000, allocate(agent, cpu=cpu * CORE, priority=priority, wait_ms=90_000))
        grants = {grant.allocation_id: grant for grant in self.events(Granted)}
        found: dict[str, list[int]] = {}
        for event in self.last_events(Preempting):
            grant = grants[event.allocation_id]
            found.setdefault(grant.agent_type, []).append(dict(grant.demand)["cpu"] // CORE)
        return {name: sorted(sizes) for name, sizes in sorted(found.items())}


def three_teams(running: Running, **weights: int) -> Cohort:
    teams = (team(name, 3, weight=weights.get(name, 1000)) for name in "abc")
    return Cohort(*teams, running=running)


ONES = {"a": (1, 1, 1), "b": (1,) * 5, "c": (1,)}
CASES: dict[str, tuple[Running, tuple[str, int], dict[str, list[int]]]] = {
    "lender_reclaims": (ONES, ("c", 1), {"b": [1]}),
    "smaller_borrower_preempts_larger": (ONES, ("a", 1), {"b": [1]}),
    "no_borrowers": ({"a": (1,) * 3, "b": (1,) * 3, "c": (1,) * 3}, ("c", 1), {}),
    "shares_would_only_swap": ({"a": (1,) * 3, "b": (1,) * 5}, ("a", 2), {}),
    "lender_reclaims_one_large_allocation": ({"b": (9,)}, ("a", 2), {"b": [9]}),
    "preemptor_would_borrow_more": ({"a": (2,), "b": (7,)}, ("a", 5), {}),
    "idle_preemptor_would_borrow_more": ({"b": (2, 2, 3)}, ("a", 6), {}),
}


@pytest.mark.parametrize("case", CASES)
def test_kueue_fair_preemption(case):
    running, demand, expected = CASES[case]
    assert three_teams(running).victims(*demand) == expected


def test_kueue_victims_keep_their_nominal_quota():
    """Kueue evicts a's 3-CPU workload, leaving it 1 of its nominal 3. Here each team loses only what it borrowed."""
    assert three_teams({"a": (3, 1), "b": (2, 3)}).victims("c", 3) == {"a": [1], "b": [2]}


def test_kueue_double_weight_borrows_twice_as_much():
    running = {"a": (1,) * 3, "b": (1,) * 6}
    assert three_teams(running, a=2000).victims("a", 2) == {"b": [1, 1]}


@pytest.mark.slow
def test_kueue_zero_weight_keeps_only_nominal_quota():
    running = {"a": (1,) * 3, "b": (1,) * 6}
    assert three_teams(running, b=0).victims("a", 3) == {"b": [1, 1, 1]}
    assert three_teams(running, b=0).victims("a", 4) == {}


@pytest.mark.slow
def test_kueue_hierarchical_reclaim():
    """Start order stands in for the five priorities in Kueue's test."""
    harness = Cohort(
        team("left", 5, weight=2000),
        team("a", 1, "left", 2000),
        team("b", 1, "left"),
        team("c", 1),
        team("right", 5),
        team("d", 1, "right"),
        team("e", 1, "right", 990),
        running=dict.fromkeys("bcde", (1,) * 5),
        cpu=5,
    )
    assert harness.victims("a", 5) == {"b": [1, 1], "c": [1, 1], "e": [1]}


def test_kueue_victim_cannot_reclaim_from_its_preemptor():
    """Kueue evicts both of a's workloads for b's 4 CPU. Then a reclaims 1 CPU from b, and the cycle repeats."""
    harness = Cohort(team("a", 1), team("b", 3), running={"a": (3, 1)})
    assert harness.victims("b", 4) == {}


def test_kueue_no_eviction_cycle_above_nominal_quota():
    """Kueue evicts both workloads of c, which has no nominal quota, then a's 5 CPU for c's 1 CPU."""
    harness = Cohort(team("a", 3), team("b", 2), team("c", 0), running={"c": (3, 1)})
    assert harness.victims("a", 5) == {}


def final_usage(
    harness: Cohort, demand: dict[str, int], reclaim: int = commands.RECLAIM_NOMINAL
) -> dict[str, int]:
    """Submit single-core requests and return each team's usage once it is stable."""
    harness.submit_at(2500, SetQueue(reclaim=reclaim))
    for agent, count in demand.items():
        harness.submit_at(3000, allocate(agent, cpu=CORE, count=count, wait_ms=10**9))
    for at in range(1, 12):
        harness.submit_at(3000 + 15_000 * at, commands.Tick())
    held = {name: 0 for name in harness.world.quotas if name not in (ROOT, "default")}
    for live in harness.world.live.values():
        held[live.grant.agent_type] += dict(live.grant.demand)["cpu"] // CORE
    return held


@pytest.mark.slow
def test_yunikorn_reclaim_stops_at_nominal_quota():
    harness = Cohort(team("a", 5), team("b", 5), running={"a": (1,) * 10, "b": (1,) * 2}, cpu=2)
    assert final_usage(harness, {"b": 8}) == {"a": 7, "b": 5}


@pytest.mark.slow
def test_yunikorn_fair_reclaim_splits_the_surplus():
    harness = Cohort(team("a", 5), team("b", 5), running={"a": (1,) * 10, "b": (1,) * 2}, cpu=2)
    assert final_usage(harness, {"b": 8}, commands.RECLAIM_FAIR) == {"a": 6, "b": 6}


@pytest.mark.slow
def test_yunikorn_protected_allocations_are_not_reclaimed():
    running = {"a": (1,) * 8, "b": (1,) * 8}
    harness = Cohort(*(team(name, 3) for name in "abc"), running=running, cpu=7, protected="b")
    assert final_usage(harness, {"c": 3}) == {"a": 5, "b": 8, "c": 3}


@pytest.mark.slow
def test_yunikorn_nominal_quota_is_reclaimed_at_any_priority():
    """In YuniKorn a queue cannot reclaim from one of higher priority, which gives 6 / 12 / 0."""
    harness = Cohort(*(team(name, 6) for name in "abc"), running={"b": (1,) * 18})
    harness.submit_at(2600, allocate("c", cpu=CORE, count=6, wait_ms=10**9, priority=commands.LOW))
    assert final_usage(harness, {"a": 6}) == {"a": 6, "b": 6, "c": 6}


@pytest.mark.slow
def test_yunikorn_reclaims_from_both_borrowers():
    tenants = {"a": (1,) * 15, "b": (1,) * 15}
    harness = Cohort(*(team(name, 10) for name in ("a", "b", "system")), running=tenants)
    assert final_usage(harness, {"system": 15}) == {"a": 10, "b": 10, "system": 10}


def test_yunikorn_lowered_limit_preempts_after_the_grace_period():
    def team_of(cores: int) -> ApplyQuotas:
        limits = vector({"cpu": cores * CORE})
        return ApplyQuotas(
            (QuotaNode("a", ROOT, limits=limits, allowance=QuotaSpec(grace_ms=60_000)),)
        )

    def holds(cores: int) -> bool:
        return not_none(views.quota(harness.state, "a")).used == vector({"cpu": cores * CORE})

    harness = Harness(oracle=True)
    queue = SetQueue(reclaim=commands.RECLAIM_NOMINAL, grace_ms=0, min_run_ms=0, per_hour=0)
    harness.submit_at(1000, queue, node("n1", cpu=100 * CORE), team_of(100))
    harness.submit_at(1000, allocate("a", cpu=10 * CORE, count=8))
    harness.submit_at(2000, team_of(50))
    harness.submit_at(61_999, commands.Tick())
    assert holds(80)
    harness.submit_at(62_000, commands.Tick())
    assert holds(50)
