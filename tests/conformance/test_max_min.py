"""Exact max-min fairness for divisible resources.

The cases are from Doorman's doc/algorithms.md (FAIR_SHARE). Doorman's code stops after two rounds and so
differs in the five-client cases. HTCondor's group quotas scale down proportionally when slots are scarce, but
never up.
"""

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.fairshare.entitlement import entitlements, water_fill
from raftalloc.core.model import commands
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from tests.core.support.commands import allocate, node, provider, quota
from tests.core.support.harness import Harness

PUBLISHED = {
    "doorman_one_unsatisfied": (120, [(1000, 1), (50, 1), (10, 1)], ["60", "50", "10"]),
    "doorman_two_unsatisfied": (120, [(1000, 1), (60, 1), (10, 1)], ["55", "55", "10"]),
    "doorman_weighted": (1000, [(2000, 10), (500, 10), (700, 30)], ["200", "200", "600"]),
    "doorman_overgrant_24": (100, [(5, 1), (22, 1), (24, 1), (30, 1), (100, 1)], ["5", "22", "24", "49/2", "49/2"]),
    "doorman_overgrant_25": (100, [(1, 1), (21, 1), (25, 1), (50, 1), (100, 1)], ["1", "21", "25", "53/2", "53/2"]),
    "no_weight": (100, [(30, 1), (60, 0), (60, 0)], ["30", "35", "35"]),
}  # fmt: skip


@pytest.mark.parametrize("case", PUBLISHED)
def test_published_shares_match_exactly(case):
    capacity, wants, expected = PUBLISHED[case]
    assert fair_shares(capacity, wants) == [Fraction(share) for share in expected]


wants = st.lists(st.tuples(st.integers(0, 1000), st.integers(1, 5)), min_size=1, max_size=8)


def fair_shares(capacity: int, demands: list[tuple[int, int]]) -> list[Fraction]:
    return [Fraction(*share) for share in water_fill(capacity, demands)]


@given(st.integers(0, 3000), wants)
def test_shares_are_pareto_efficient(capacity, demands):
    shares = fair_shares(capacity, demands)
    assert sum(shares) == min(capacity, sum(amount for amount, _ in demands))
    assert all(0 <= share <= amount for share, (amount, _) in zip(shares, demands, strict=True))


@given(st.integers(0, 3000), wants)
def test_each_user_gets_at_least_its_weighted_split(capacity, demands):
    """Sharing incentive."""
    total = sum(weight for _, weight in demands)
    for share, (amount, weight) in zip(fair_shares(capacity, demands), demands, strict=True):
        assert share >= min(amount, capacity * Fraction(weight, total))


@given(st.integers(0, 3000), wants)
def test_shares_are_envy_free(capacity, demands):
    """Weighted envy-freeness: an unsatisfied user has the largest share per unit of weight."""
    shares = fair_shares(capacity, demands)
    levels = [
        share * Fraction(1, weight) for share, (_, weight) in zip(shares, demands, strict=True)
    ]
    for share, level, (amount, _) in zip(shares, levels, demands, strict=True):
        assert share == amount or level == max(levels)


@given(st.integers(0, 3000), wants, st.integers(0, 7), st.integers(0, 2000))
def test_misreporting_demand_gains_nothing(capacity, demands, user, lie):
    """Strategy-proofness."""
    user %= len(demands)
    honest = fair_shares(capacity, demands)[user]
    reported = [*demands[:user], (lie, demands[user][1]), *demands[user + 1 :]]
    assert min(fair_shares(capacity, reported)[user], Fraction(demands[user][0])) <= honest


@pytest.fixture
def harness() -> Harness:
    harness = Harness()
    harness.submit_at(1000, commands.SetQueue(order=commands.FAIR_SHARE, ageing_ms=0))
    return harness


def entitled(harness: Harness, kind: str, *names: str) -> dict[str, int]:
    found = entitlements(harness.state)
    return {name: dict(found[name]).get(kind, 0) for name in names}


def with_nominal(name: str, nominal: int, *, borrowing: int = -1, lending: int = -1) -> QuotaNode:
    borrows, lends = ((("cpu", most),) if most >= 0 else () for most in (borrowing, lending))
    return QuotaNode(name, "", allowance=QuotaSpec((("cpu", nominal),), borrows, lends))


def test_htcondor_group_quotas_scale_down_by_ratio(harness):
    harness.submit_at(1000, node("n1", cpu=15_000))
    harness.submit_at(
        1000,
        commands.ApplyQuotas(
            (with_nominal("physics", nominal=20_000), with_nominal("chemistry", nominal=10_000))
        ),
    )
    for name in ("physics", "chemistry"):
        harness.submit_at(1001, allocate(name, count=100, wait_ms=90_000, cpu=1000))
    assert entitled(harness, "cpu", "physics", "chemistry") == {
        "physics": 10_000,
        "chemistry": 5_000,
    }


def test_htcondor_group_quotas_never_scale_up(harness):
    """Quotas of 20 and 10 use all of 30 slots. With 60 slots, the surplus is split by their equal weights."""
    harness.submit_at(1000, node("n1", cpu=60_000))
    harness.submit_at(
        1000,
        commands.ApplyQuotas(
            (with_nominal("physics", nominal=20_000), with_nominal("chemistry", nominal=10_000))
        ),
    )
    for name in ("physics", "chemistry"):
        harness.submit_at(1001, allocate(name, count=100, wait_ms=90_000, cpu=1000))
    assert entitled(harness, "cpu", "physics", "chemistry") == {
        "physics": 35_000,
        "chemistry": 25_000,
    }


def test_unused_entitlement_passes_to_siblings(harness):
    harness.submit_at(1000, node("n1", cpu=12_000), *[quota(name) for name in "ab"])
    harness.submit_at(1000, quota("a1", "a"), quota("a2", "a"), quota("b1", "b"))
    harness.submit_at(1001, allocate("a1", count=12, wait_ms=90_000, cpu=1000))
    harness.submit_at(1001, allocate("b1", count=12, wait_ms=90_000, cpu=1000))
    assert entitled(harness, "cpu", "root", "a", "a1", "a2", "b", "b1") == {
        "root": 12_000, "a": 6_000, "a1": 6_000, "a2": 0, "b": 6_000, "b1": 6_000,
    }  # fmt: skip
    harness.submit_at(1002, allocate("a2", wait_ms=90_000, cpu=500))
    assert entitled(harness, "cpu", "a1", "a2") == {"a1": 5_500, "a2": 500}


def test_borrowing_and_lending_limits_bound_entitlement(harness):
    harness.submit_at(1000, node("n1", cpu=12_000))
    definitions = (
        with_nominal("a", nominal=4_000, borrowing=1_000),
        with_nominal("b", nominal=4_000),
        with_nominal("c", nominal=4_000, lending=1_000),
    )
    harness.submit_at(1000, commands.ApplyQuotas((*definitions, with_nominal("root", nominal=0))))
    for name in ("a", "b"):
        harness.submit_at(1001, allocate(name, count=20, wait_ms=90_000, cpu=1000))
    # c is idle, but lends only 1 of its 4 cores.
    assert entitled(harness, "cpu", "a", "b", "c") == {"a": 4_500, "b": 4_500, "c": 0}


def test_unconfigured_types_compete_with_teams(harness):
    harness.submit_at(1000, node("n1", cpu=12_000), quota("a"))
    for name in ("a", "u1", "u2"):
        harness.submit_at(1001, allocate(name, count=50, wait_ms=90_000, cpu=1000))
    assert entitled(harness, "cpu", "a", "u1", "u2", "default") == {
        "a": 4_000, "u1": 4_000, "u2": 4_000, "default": 8_000,
    }  # fmt: skip


def test_api_quota_is_divided_exactly(harness):
    harness.submit_at(1000, provider("openai", api_quota=100_000))
    for name, calls in (("a", 5), ("b", 22), ("c", 24), ("d", 30), ("e", 100)):
        harness.submit_at(
            1001, quota(name), allocate(name, count=calls, wait_ms=90_000, api_quota=1000)
        )
    assert list(entitled(harness, "api_quota", *"abcde").values()) == [
        5000,
        22_000,
        24_000,
        24_500,
        24_500,
    ]
