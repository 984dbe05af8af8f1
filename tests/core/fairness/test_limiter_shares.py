"""Teams share rate and concurrency limits by weighted max-min fairness."""

from dataclasses import replace

import pytest

from raftalloc import Priority
from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.model.commands import DeleteQuota, SwitchRules
from tests.core.fairness.limiters import Contest, Team, measure_shares

A, B = Team("a"), Team("b")
DEPARTMENT = Team("d", workers=0)
CHILDREN = [Team(name, parent="d") for name in "xyz"]
DIFFERENCES = {
    "priority": [replace(A, priority=Priority.HIGH, workers=30), replace(B, weight=4, agents=12)],
    "weight": [replace(A, weight=4, workers=24), B],
    "weight_against_agents": [replace(A, weight=4, workers=24), replace(B, agents=12)],
    "agents": [replace(A, agents=12), B],
    "backlog": [replace(A, agents=100, workers=100), replace(B, agents=12)],
    "workflows": [replace(A, workflows=12), B],
    "no_quota": [replace(A, weight=None, agents=12), B, Team("c", None), Team("e", 2)],
    "call_length": [replace(A, call_s=5, workers=60), B],
    "unrelated_work": [replace(A, other_cores=90, agents=3), B],
    "child_quotas": [DEPARTMENT, *CHILDREN, B],
    "nested_weights": [replace(DEPARTMENT, weight=4), Team("x", 3, "d"), CHILDREN[1], B],
    "departments_own_agents": [Team("d", 4, agents=12), CHILDREN[0], B],
    "unused_share": [replace(A, agents=12), B, Team("c", 4, workers=1, period_s=1)],
}
QUICK = ("priority", "weight_against_agents", "call_length", "child_quotas")
UNITS = ("requests", "concurrency")
LIMITS = [("requests", "10/s"), ("concurrency", 10)]


def water_fill(capacity, claims):
    """Divide a capacity among {name: (weight, demand)} by progressive filling."""
    shares = {}
    weights = sum(weight for weight, _ in claims.values())
    for name, (weight, demand) in sorted(claims.items(), key=lambda each: each[1][1] / each[1][0]):
        shares[name] = min(demand, capacity * weight / weights)
        capacity -= shares[name]
        weights -= weight
    return shares


def fair_shares(unit, capacity, teams):
    """Fill by priority, then by department, and then within each department."""

    def demand(team):
        size = {"requests": 1, "tokens": team.tokens, "concurrency": team.call_s}[unit]
        return team.workers * size / max(team.call_s, team.period_s) / capacity

    def members(top):
        children = {
            each.name: (each.weight, demand(each)) for each in teams if each.parent == top.name
        }
        return {top.name: (1, demand(top)), **children}

    shares = {}
    for priority in sorted({team.priority for team in teams}, reverse=True):
        tops = [team for team in teams if team.priority == priority and not team.parent]
        claims = {
            top.name: (top.weight or 1, sum(d for _, d in members(top).values())) for top in tops
        }
        totals = water_fill(1 - sum(shares.values()), claims)
        for top in tops:
            shares |= water_fill(totals[top.name], members(top))
    return shares


def assert_fair(unit, capacity, teams, **options):
    expected = pytest.approx(fair_shares(unit, capacity, teams), abs=0.05)
    assert measure_shares(unit, capacity, teams, **options) == expected


def assert_holds(contest, unit, **expected):
    held = contest.held(unit, 8)
    assert {name: held[name] for name in expected} == pytest.approx(expected, abs=0.5)


@pytest.mark.parametrize("unit", UNITS)
@pytest.mark.parametrize(
    "difference",
    [pytest.param(name, marks=() if name in QUICK else pytest.mark.heavy) for name in DIFFERENCES],
)
def test_shares_are_weighted_max_min_fair(unit, difference):
    assert_fair(unit, 10, DIFFERENCES[difference])


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("unit", "capacity"), [("requests", 2), ("requests", 200), ("concurrency", 50)]
)
@pytest.mark.parametrize("difference", DIFFERENCES)
def test_shares_are_fair_under_small_and_large_limits(unit, capacity, difference):
    scale = max(1, capacity // 10)
    teams = [replace(team, workers=team.workers * scale) for team in DIFFERENCES[difference]]
    assert_fair(unit, capacity, teams, seconds=60 if scale == 1 else 10)


@pytest.mark.slow
@pytest.mark.parametrize("slots", [1, 2, 3])
def test_long_calls_gain_nothing_of_few_slots(slots):
    assert_fair("concurrency", slots, [replace(A, call_s=5, agents=12), B], seconds=60)


@pytest.mark.heavy
@pytest.mark.parametrize("calls", [{"tokens": 400}, {"tokens": 100, "estimate": 1_000}])
def test_tokens_are_shared_by_actual_use(calls):
    teams = [replace(A, agents=12, **calls), replace(B, tokens=100)]
    contest = Contest(teams, tokens="1000/s", burst={"tokens": 10_000})
    held = contest.held("tokens", 30, warm_up_s=10)
    assert held == pytest.approx({"a": 500, "b": 500}, abs=50)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("unit", "loose"), [("requests", {"concurrency": 60}), ("concurrency", {"requests": "100/s"})]
)
def test_the_scarcer_of_a_rate_and_slots_is_shared(unit, loose):
    assert_fair(unit, 10, DIFFERENCES["call_length"], **loose)


@pytest.mark.slow
@pytest.mark.parametrize(("unit", "size"), LIMITS)
class TestChanges:
    def test_idleness_earns_no_credit(self, unit, size):
        contest = Contest([A, replace(B, workers=1, period_s=5)], **{unit: size})
        contest.cluster.run(15)
        contest.add(B)
        assert_holds(contest, unit, a=5, b=5)

    def test_raising_the_rules_reorders_the_waiters(self, unit, size):
        contest = Contest([replace(A, agents=24, workers=24), B], rules=7, **{unit: size})
        assert contest.held(unit, 3)["a"] > 8
        contest.submit(SwitchRules(8))
        assert_holds(contest, unit, a=5, b=5)

    def test_a_raised_weight_applies_to_sleepers(self, unit, size):
        contest = Contest([replace(A, weight=0.001), B], **{unit: size})
        contest.cluster.run(3)
        contest.set_quota("a", 4)
        assert_holds(contest, unit, a=8, b=2)

    def test_shares_follow_a_moved_or_deleted_quota(self, unit, size):
        contest = Contest([replace(DEPARTMENT, weight=4), replace(A, agents=12), B], **{unit: size})
        contest.cluster.run(2)
        contest.set_quota("a", parent="d")
        assert_holds(contest, unit, a=8, b=2)
        contest.submit(DeleteQuota("a"))
        assert_holds(contest, unit, a=5, b=5)

    def test_a_departments_own_limit_is_shared_by_weight(self, unit, size):
        teams = [DEPARTMENT, Team("x", 4, "d"), Team("y", 1, "d", agents=12), replace(B, workers=2)]
        contest = Contest(teams, requests="1000/s")
        contest.cluster.set_limit(quota="d", **{unit: size})
        assert_holds(contest, unit, x=8, y=2)

    def test_shares_survive_a_failover(self, unit, size):
        contest = Contest(DIFFERENCES["weight_against_agents"], **{unit: size})
        contest.cluster.run(2)
        contest.cluster.fail_over(1)
        assert_holds(contest, unit, a=8, b=2)

    def test_a_restored_replica_decides_alike(self, unit, size):
        steady, restored = (
            Contest(DIFFERENCES["nested_weights"], **{unit: size}).cluster for _ in range(2)
        )
        for _ in range(4):
            restored.state = decode_state(encode_state(restored.state))
            steady.run(1)
            restored.run(1)
        assert encode_state(restored.state) == encode_state(steady.state)
