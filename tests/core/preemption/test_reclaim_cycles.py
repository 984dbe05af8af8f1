"""Reclaim terminates on random quota trees, even if every victim is requeued."""

from dataclasses import replace

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import (
    Allocate,
    ApplyQuotas,
    Command,
    SetQueue,
)
from raftalloc.core.model.events import Granted, Preempting, Queued
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.state.root import RULES_VERSION
from tests.core.support.commands import allocate, node, vector
from tests.core.support.harness import DAY, HOUR, Harness
from tests.marks import campaign
from tools.support.choices import RandomSource, SeededRandom

CORE, GB = 1000, 1024
SEARCH_INTERVAL_MS = 15_002
ROUNDS_MAX = 60
FAIR = SetQueue(preemption=commands.LOWER_PRIORITY, reclaim=commands.RECLAIM_FAIR)


def run_until_stable(seed: int, *, with_subpriorities: bool = False) -> Harness:
    """Submit random requests, then tick until two victim searches change nothing."""
    rng = SeededRandom(seed)
    harness = Harness(*_random_setup(rng), now_ms=1001, replicas=None)
    names = [name for name in harness.state.quotas.names if len(name) == 1]
    for _ in range(rng.choice(range(3, 8))):
        request = _request(rng, rng.choice(names))
        if with_subpriorities:
            request = replace(request, terms=_terms(rng.choice((None, 0, 1, 2))))
        harness.submit_at(harness.now_ms + 1, request)
    idle_rounds = 0
    for _ in range(ROUNDS_MAX):
        harness.submit_at(harness.now_ms + SEARCH_INTERVAL_MS, commands.Tick())
        idle_rounds = 0 if harness.last_events(Granted, Preempting) else idle_rounds + 1
        if idle_rounds == 2:
            return harness
    raise AssertionError(f"seed {seed} keeps preempting")


def assert_no_cycle(harness: Harness) -> int:
    """Check that no victim preempts its preemptor, and return the number of victims."""
    original, pairs = {}, set()
    for entry, records in harness.history:
        if isinstance(entry.envelopes[0].command, Allocate):
            pairs.clear()  # A new request can change the largest borrower.
        for record in records:
            match event := record.event:
                case Queued():
                    original[event.request_id] = original.get(event.again_of, event.request_id)
                case Granted():
                    original.setdefault(event.allocation_id, event.request_id)
                case Preempting():
                    preemptor, victim = original[event.preemptor], original[event.allocation_id]
                    assert (victim, preemptor) not in pairs, event
                    pairs.add((preemptor, victim))
    return len(harness.events(Preempting))


def _random_setup(rng: RandomSource) -> list[Command]:
    """Return queue settings, a quota tree, and a node about as large as the nominal quotas."""
    nominal = {
        name: (rng.choice(range(5)), rng.choice(range(5)))
        for name in "abcd"[: rng.choice((2, 3, 4))]
    }
    closed = rng.choice((True, True, False))
    tree = [QuotaNode("root", "", allowance=QuotaSpec(vector({"cpu": 0, "memory": 0})))] * closed
    has_team = rng.choice((True, False))
    if has_team:
        tree.append(_quota(rng, "team", "root", rng.choice(range(4)), 0))
    for name, (cpu, memory) in nominal.items():
        parent = "team" if has_team and rng.choice((True, False)) else "root"
        tree.append(_quota(rng, name, parent, cpu, memory))
    spare = rng.choice((0, 0, 1, 3))
    cpu, memory = (max(1, sum(each)) for each in zip(*nominal.values(), strict=True))
    settings = SetQueue(
        order=rng.choice(commands.ORDERS),
        ageing_ms=0,
        backfill=rng.choice(commands.BACKFILLS),
        preemption=rng.choice(commands.PREEMPTIONS),
        reclaim=rng.choice((commands.RECLAIM_NOMINAL, *[commands.RECLAIM_FAIR] * 3)),
        grace_ms=0,
        min_run_ms=0,
        per_hour=0,
    )
    fleet = node("n1", cpu=(cpu + spare) * CORE, memory=memory * GB)
    return [settings, fleet, ApplyQuotas(tuple(tree))]


def _quota(rng: RandomSource, name: str, parent: str, cpu: int, memory: int) -> QuotaNode:
    weight = rng.choice((1000, 1000, 1000, 2000, 500, 0))
    nominal = vector({"cpu": cpu * CORE, "memory": memory * GB})
    return QuotaNode(name, parent, weight=weight, allowance=QuotaSpec(nominal))


def _request(rng: RandomSource, name: str) -> Allocate:
    demand = {"cpu": rng.choice(range(1, 7)) * CORE}
    if rng.choice((True, False, False)):
        demand["memory"] = rng.choice(range(1, 5)) * GB
    priority = rng.choice((2, 2, 2, 1, 3))
    return Allocate(name, name, "w", priority, vector(demand), wait_ms=10**12, requeue=True)


def _terms(subpriority: int | None) -> PlacementSpec:
    return PlacementSpec(has_subpriority=subpriority is not None, subpriority=subpriority or 0)


def _job(team, subpriority, cpu=1):
    return allocate(team, cpu=cpu, terms=_terms(subpriority), wait_ms=DAY, requeue=True)


def _victims_of_one_more_job(running, *, rules=RULES_VERSION):
    """Fill a node with `(team, subpriority)` jobs, and queue one of subpriority 9 for `high`."""
    jobs = [_job(*each) for each in running]
    harness = Harness(FAIR, node("n", cpu=len(jobs)), *jobs, rules=rules)
    harness.submit(_job("high", 9))
    harness.advance(HOUR)
    return harness.values(Preempting, "agent_id")


@pytest.mark.parametrize(
    "running",
    [
        [("high", 9), ("low", 0)],
        [*[("high", 9)] * 2, *[("plain", None)] * 2, ("low", 0)],
    ],
    ids=["two_teams", "three_teams"],
)
def test_subpriority_takes_nothing_that_fair_reclaim_would_take_back(running):
    assert _victims_of_one_more_job(running) == []
    assert len(_victims_of_one_more_job(running, rules=5)) > 20


def test_subpriority_takes_nothing_if_the_victim_would_reclaim_a_smaller_job():
    running = _job("high", 2, cpu=1), _job("low", 0, cpu=3)
    harness = Harness(FAIR, node("n", cpu=6), *running, _job("high", 1, cpu=3))
    harness.advance(HOUR)
    assert harness.events(Preempting) == []


def test_subpriority_decides_between_equal_shares():
    assert _victims_of_one_more_job([("low", 0)]) == ["low"]


def test_larger_borrower_preempts_its_own_lower_subpriority():
    assert _victims_of_one_more_job([("high", 5), ("low", 0)]) == ["high"]


def test_smaller_borrower_starts_before_a_higher_subpriority():
    harness = Harness(FAIR, node("n", cpu=1), _job("high", 9), _job("low", 0), _job("high", 9))
    harness.submit(node("new", cpu=1))
    harness.advance(HOUR)
    assert harness.values(Granted, "agent_id") == ["high", "low"]


@pytest.mark.parametrize(
    "seed",
    [15_159, 22_441, 23_822, 3_691],
    ids=["two_teams", "three_teams", "lender_becomes_borrower", "ring"],
)
def test_former_cycle_terminates(seed):
    assert_no_cycle(run_until_stable(seed))


@pytest.mark.heavy
@pytest.mark.parametrize("with_subpriorities", [False, True])
def test_no_victim_preempts_its_preemptor(with_subpriorities):
    victims = [
        assert_no_cycle(run_until_stable(seed, with_subpriorities=with_subpriorities))
        for seed in range(campaign(short=150, long=10_000))
    ]
    assert sum(map(bool, victims)) > 20
    assert sum(victims) > 30
