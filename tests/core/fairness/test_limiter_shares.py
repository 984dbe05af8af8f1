"""Rate and concurrency limits stay fair at other sizes than in `test_shares`, and through changes."""

from dataclasses import replace

import pytest

from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.model.commands import DeleteQuota, SwitchRules
from tests.core.fairness.limiters import Contest, measure_shares
from tests.core.fairness.teams import DEPARTMENT, DIFFERENCES, A, B, Team, fair_shares

LIMITS = [("requests", "10/s"), ("concurrency", 10)]


def assert_fair(unit, capacity, teams, **options):
    expected = pytest.approx(fair_shares(unit, capacity, teams), abs=0.05)
    assert measure_shares(unit, capacity, teams, **options) == expected


def assert_holds(contest, unit, **expected):
    held = contest.held(unit, 8)
    assert {name: held[name] for name in expected} == pytest.approx(expected, abs=0.5)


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
