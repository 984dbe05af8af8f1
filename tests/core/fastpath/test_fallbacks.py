"""A feature sends only the commands that it concerns to the slow path, with the same results."""

from collections import Counter
from dataclasses import replace

import pytest

from raftalloc.core.fastpath import eligibility
from raftalloc.core.machine import ApplyResult
from raftalloc.core.model import commands
from raftalloc.core.model.commands import Command, Constraint
from raftalloc.core.model.events import Granted, Preempting, Promised
from raftalloc.core.model.quotas.periods import DAY
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.scheduling.placement_spec import (
    Affinity,
    Alternative,
    PlacementSpec,
    Spread,
)
from raftalloc.core.state.root import RULES_VERSION
from tests.core.fastpath.support import events_of
from tests.core.support.commands import allocate, node, provider, quota, vector
from tests.core.support.harness import Harness
from tests.core.support.replicas import AllReplicas, FastPathReplica
from tools.support.choices import RandomSource, SeededRandom

HOUR_MS = 3_600_000
WAITS = {"wait_ms": HOUR_MS}
IN_EAST = (Constraint("zone", commands.IN, ("east",)),)
PREEMPTION = commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0)


def _send(harness: Harness, *batch: Command) -> ApplyResult:
    return harness.apply(harness.now_ms, batch)


def _releases(harness: Harness, agent: str) -> list[Command]:
    return [_release(grant) for grant in harness.live_grants() if grant.agent_id == agent]


def _release(grant: Granted) -> Command:
    return commands.Release(grant.allocation_id, grant.token, grant.agent_id)


def _spec(name: str, limits: int = 0, **spec) -> Command:
    quota_node = QuotaNode(
        name, "", vector({"cpu": limits} if limits else {}), -1, QuotaSpec(**spec)
    )
    return commands.ApplyQuotas((quota_node,))


def _apart(agent_type: str) -> PlacementSpec:
    return PlacementSpec(affinity=(Affinity("", ("agent_type", agent_type), anti=True),))


_FULL = allocate("a", cpu=100, duration_ms=HOUR_MS, constraints=IN_EAST, priority=commands.LOW)
_SOFT = {"nominal": vector({"cpu": 1}), "borrowing": vector({"cpu": 1}), "soft": True}
FEATURES: dict[str, list[Command]] = {
    "victim": [PREEMPTION, _FULL, allocate("b", cpu=100, priority=commands.HIGH, **WAITS)],
    "burst": [_spec("a", 2, burst=2000, burst_ms=HOUR_MS), allocate("a", cpu=3)],
    "overrun": [
        commands.SetQueue(reclaim=commands.RECLAIM_NOMINAL), allocate("a", cpu=3), quota("a", cpu=1),
    ],
    "soft borrowing": [_spec("a", **_SOFT), allocate("a", cpu=3)],
    "delegation": [
        _spec("a", budgets=(Budget("cpu", 10**9, DAY),)),
        commands.DelegateBudget("token", "a", "a", vector({"cpu": 10**6}), HOUR_MS),
        allocate("a", cpu=1, duration_ms=1000, terms=PlacementSpec(budget="token")),
    ],
    "topology rule": [allocate("a", cpu=1, count=3, terms=_apart("a"), **WAITS)],
    "constraint": [_FULL, allocate("b", cpu=1, constraints=IN_EAST, **WAITS)],
    "provider": [
        provider("p", api_quota=1), allocate("a", api_quota=1),
        allocate("b", cpu=1, api_quota=1, **WAITS),
    ],
    "alternative": [
        _FULL,
        allocate("b", cpu=100, terms=PlacementSpec(alternatives=(Alternative((("cpu", 99),)),)), **WAITS),
    ],
    "more waiting than planned": [
        _FULL, *(allocate(f"b{n % 3}", cpu=100 - n, **WAITS) for n in range(12)),
    ],
    "waiting behind a plan": [
        replace(_FULL, demand=vector({"cpu": 10})), allocate("b", cpu=100, **WAITS),
        allocate("c", cpu=70, **WAITS),
    ],
    "no plan possible": [
        replace(_FULL, duration_ms=0), allocate("a", cpu=1, duration_ms=HOUR_MS),
        allocate("b", cpu=100, **WAITS),
    ],
    "many planned nodes": [
        *(node(f"d{n}", disk=1) for n in range(80)),
        allocate("a", disk=1, count=80, duration_ms=HOUR_MS),
        allocate("b", disk=1, count=80, gang=True, **WAITS),
    ],
    "many buckets": [_FULL, *(allocate("b", cpu=100, memory=n + 1, **WAITS) for n in range(520))],
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("feature", FEATURES)
def test_other_tenants_and_nodes_stay_on_the_fast_path(feature):
    harness = Harness(now_ms=1)
    east = node("east", cpu=100, memory=1000, attributes=(("zone", "east"),))
    _send(harness, east, node("west", cpu=60), allocate("other", cpu=1, duration_ms=HOUR_MS))
    _send(harness, *_releases(harness, "other"))
    outcomes = _send(harness, *FEATURES[feature]).outcomes
    assert all(each.rejection is None or each.subject for each in outcomes), "nothing is rejected"
    # The first grant makes the plans, and the first release finds what blocks each request.
    request = allocate("other", cpu=1, constraints=(), priority=commands.LOW)
    _send(harness, request, request)
    _send(harness, _releases(harness, "other")[0])
    assert all(each.status == GRANTED for each in _send(harness, *[request] * 10).outcomes)
    assert harness.replicas.last_batched == 10
    _send(harness, *_releases(harness, "other")[:10])
    assert harness.replicas.last_batched == 10


def test_batch_stops_at_the_first_node_that_an_unplanned_request_could_use():
    harness = Harness(now_ms=1)
    _send(harness, node("east", cpu=100), allocate("a", cpu=10, duration_ms=HOUR_MS))
    _send(harness, node("west", cpu=12), allocate("b", cpu=100, **WAITS))
    request = allocate("other", cpu=1, priority=commands.LOW)
    _send(harness, request)

    grants = events_of(_send(harness, *[request] * 14), Granted)
    assert [grant.node_id for grant in grants] == ["west"] * 11
    assert harness.replicas.last_batched == 13, "only the request that makes the plan is slow"


def test_short_grant_cannot_use_claimed_capacity():
    harness = Harness(now_ms=1)
    _send(harness, PREEMPTION, node("n1", cpu=10), allocate("a", cpu=5), node("n2", cpu=7))
    urgent = allocate("b", cpu=8, priority=commands.HIGH, **WAITS)
    assert events_of(_send(harness, urgent), Preempting)
    grants = events_of(_send(harness, *[allocate("a", cpu=3, duration_ms=1)] * 2), Granted)
    assert [grant.node_id for grant in grants] == ["n2", "n2"]
    assert harness.replicas.last_batched == 2


def test_the_quota_of_a_claim_is_kept_for_it():
    harness = Harness(now_ms=1)
    _send(harness, PREEMPTION, quota("b", cpu=10), node("n1", cpu=8), allocate("a", cpu=8))
    _send(harness, node("n2", cpu=7), allocate("b", cpu=8, priority=commands.HIGH, **WAITS))
    assert len(events_of(_send(harness, *[allocate("b", cpu=1)] * 4), Granted)) == 2


def test_a_head_that_shares_move_into_the_backfill_depth_gets_a_plan():
    harness = Harness(now_ms=1)
    fleet = node("n1", cpu=10), node("n2", memory=100), allocate("x", cpu=1, duration_ms=HOUR_MS)
    _send(harness, commands.SetQueue(depth=1), *fleet, *[allocate("b", memory=1)] * 3)
    _send(harness, *(allocate(name, cpu=10, duration_ms=1, **WAITS) for name in "ab"))
    passing = allocate("x", cpu=1, duration_ms=HOUR_MS // 2, priority=commands.LOW)
    assert len(events_of(_send(harness, passing), Promised)) == 1
    urgent = allocate("a", memory=1, priority=commands.HIGH)
    assert not events_of(_send(harness, urgent, passing, urgent, passing), Promised)
    assert events_of(_send(harness, urgent, passing, urgent, passing), Promised)


# Random histories

TENANTS = ("t0", "t1", "t2", "t3", "t4")


def _request(rng: RandomSource, **fields) -> Command:
    amounts = {"cpu": rng.choice((1, 1, 2, 3))}
    amounts |= rng.choice(({}, {}, {}, {"memory": 2}, {"api_quota": 1}, {"gpu": 500}))
    defaults = {
        "priority": rng.choice((commands.LOW, commands.LOW, commands.MEDIUM)),
        "duration_ms": rng.choice((0, 2_000, 60_000, *[200_000] * 3, 400_000)),
    }
    return allocate(rng.choice(TENANTS), **(amounts | defaults | fields))


def _waiter(rng: RandomSource) -> Command:
    label = "agent_type", rng.choice(TENANTS)
    terms = (
        *[PlacementSpec()] * 5,
        _apart(label[1]),
        PlacementSpec(spread=(Spread("zone", label),)),
        PlacementSpec(affinity=(Affinity("", label),)),
        PlacementSpec(alternatives=(Alternative((("memory", rng.choice((14, 16))),)),)),
    )
    return _request(
        rng, cpu=rng.choice((3, 9, 14, 17, 20, 20)), priority=rng.choice(commands.PRIORITIES),
        count=rng.choice((1, 1, 1, 3)), gang=rng.choice((True, False)), terms=rng.choice(terms),
        constraints=rng.choice(((), (), IN_EAST)), requeue=rng.choice((True, False)),
        wait_ms=rng.choice((20_000, 50_000)),
    )  # fmt: skip


def _quota_rule(rng: RandomSource) -> Command:
    name, amount = rng.choice((*TENANTS, "team")), rng.choice((12, 24, 40))
    cpu = vector({"cpu": amount})
    return rng.choice(
        (
            quota(name, cpu=amount),
            quota(rng.choice(TENANTS), "team"),
            _spec(name, amount, burst=2000, burst_ms=20_000),
            _spec(name, nominal=cpu),
            _spec("root", nominal=vector({"cpu": 90})),
            _spec(name, nominal=cpu, borrowing=vector({"cpu": 2}), soft=rng.choice((True, False))),
            _spec(name, allocations_max=amount // 2),
            _spec(name, agent_limits=cpu),
        )
    )


def _settings(rng: RandomSource) -> Command:
    return commands.SetQueue(
        order=rng.choice((*commands.ORDERS, *[commands.PRIORITY_WITH_FAIRSHARE] * 4)),
        ageing_ms=rng.choice((0, HOUR_MS, 10_000)),
        backfill=rng.choice((*commands.BACKFILLS, *[commands.CONSERVATIVE] * 3)),
        depth=rng.choice((1, 2, 4)),
        preemption=rng.choice((commands.NO_PREEMPTION, *[commands.LOWER_PRIORITY] * 2)),
        min_run_ms=0,
        half_life_ms=rng.choice((0, 0, 0, 600_000)),
        past_weight=rng.choice((0, 1000)),
        reclaim=rng.choice((*[commands.NO_RECLAIM] * 3, commands.RECLAIM_FAIR)),
    )


def _booking(rng: RandomSource, now_ms: int) -> Command:
    demand, start_ms = vector({"cpu": rng.choice((4, 10))}), now_ms + rng.choice((9_000, 60_000))
    return commands.Reserve("t0", "t0", "", commands.HIGH, demand, start_ms, 30_000)


def run_history(seed: int, rules: int = RULES_VERSION, steps: int = 30) -> Counter[str]:
    """Return how many commands were batched beside plans and beside claims."""
    replicas = AllReplicas if rules > 1 else FastPathReplica
    harness = Harness(rules=rules, now_ms=1, replicas=replicas)
    rng, counts = SeededRandom(seed), Counter[str]()
    zones = (("zone", "east"),), (("zone", "west"),)
    fleet = [node(f"n{n}", ("T4",), cpu=20, memory=16, attributes=zones[n % 2]) for n in range(5)]
    _send(harness, *fleet, provider("p", api_quota=9), quota("team"), _settings(rng))
    _send(harness, *(_request(rng) for _ in range(60)))
    _send(harness, *map(_release, harness.live_grants()[::3]))
    for _ in range(steps):
        harness.now_ms += rng.choice((0, 1, 500, 3_000, 8_000))
        rare = _quota_rule(rng), _settings(rng), _booking(rng, harness.now_ms)
        _send(harness, rng.choice((*[_waiter(rng)] * 5, *rare, *[commands.Tick()] * 4)))
        live, batch = harness.live_grants(), []
        is_full = harness.state.fleet.matrix.used[:, harness.state.kinds.column("cpu")].sum() > 70
        release_percent = rng.choice((50, 100) if is_full else (0, 40)) if live else 0
        for _ in range(rng.choice((3, 6, 12))):
            is_release = rng.choice(range(100)) < release_percent
            batch.append(_release(rng.choice(live)) if is_release else _request(rng))
        plans = harness.state.planned_starts
        beside = "claims" if plans.claims else "plans" if plans.by_id else "nothing"
        _send(harness, *batch)
        counts[beside] += harness.replicas.last_batched
    return counts


# Some histories never enable preemption, so each case has seeds that do.
@pytest.mark.heavy
@pytest.mark.parametrize("seeds", [(0, 1), (2, 9, 12, 13), (7, 11)])
def test_random_histories_agree_on_both_paths_and_after_a_restore(seeds, monkeypatch):
    monkeypatch.setattr(eligibility, "BACKOFF_MAX", 0)  # Offer every command to the guards.
    counts = sum(map(run_history, seeds), Counter())
    assert counts["plans"] > 20
    assert counts["claims"] > 20
