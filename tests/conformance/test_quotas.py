"""The quota tree compared with Kueue.

site/content/en/docs/concepts/cluster_queue.md and cohort.md: nominal quota, borrowing limit and lending limit
for two teams in one cohort.

keps/79-hierarchical-cohorts: T(x) >= -borrowingLimit(x) after every admission, release and change. The
reference model computes T from the KEP, and available quota as in pkg/cache/scheduler/resource_node.go.

A cohort's root corresponds to a root with a nominal quota (0 if the teams own everything), or to a quota with a
borrowing limit of 0.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.core.model.commands import ApplyQuotas, Release
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.state.quotas.lending import NO_LIMIT, UNSET, Lending
from raftalloc.core.state.quotas.tree import ROOT
from tests.core.oracle.quota_spec import Forest
from tests.core.support.commands import allocate, node, provider, vector
from tests.core.support.harness import Harness
from tests.marks import campaign

GI = 1024
Rules = dict[str, dict[str, int]]


def team(name: str, parent: str = ROOT, **rules: dict[str, int]) -> QuotaNode:
    """Build a quota with a nominal amount, borrowing limit or lending limit."""
    nominal, borrowing, lending = (
        vector(rules.get(n, {})) for n in ("nominal", "borrowing", "lending")
    )
    return QuotaNode(name, parent, allowance=QuotaSpec(nominal, borrowing, lending))


def two_teams(a: Rules, b: Rules) -> Harness:
    """Create team-a (9 CPU, 36 Gi) and team-b (12 CPU, 48 Gi) on a fleet with spare capacity."""
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=90_000, memory=400 * GI))
    tree = (
        team(ROOT, "", nominal={"cpu": 0, "memory": 0}),
        team("a", ROOT, nominal={"cpu": 9000, "memory": 36 * GI}, **a),
        team("b", ROOT, nominal={"cpu": 12_000, "memory": 48 * GI}, **b),
    )
    harness.submit_at(1000, ApplyQuotas(tree))
    return harness


def may_use(harness: Harness, agent: str, kind: str, unit: int) -> int:
    """Count the units granted one at a time, up to 100."""
    return harness.submit(allocate(agent, count=100, **{kind: unit})).count


@pytest.mark.parametrize(
    ("kind", "unit", "units"),
    [("cpu", 1000, 21), pytest.param("memory", GI, 84, marks=pytest.mark.slow)],
)
def test_kueue_team_borrows_idle_quota(kind, unit, units):
    assert may_use(two_teams({}, {}), "a", kind, unit) == units


def test_kueue_borrowing_limit_caps_usage():
    assert may_use(two_teams({"borrowing": {"cpu": 1000}}, {}), "a", "cpu", 1000) == 10


def test_kueue_lending_limit_caps_borrowing():
    assert may_use(two_teams({}, {"lending": {"cpu": 1000}}), "a", "cpu", 1000) == 10


def test_kueue_lender_can_use_its_whole_quota():
    assert may_use(two_teams({}, {"lending": {"cpu": 1000}}), "b", "cpu", 1000) == 21


@pytest.mark.slow
def test_kueue_zero_borrowing_limit_closes_a_subtree():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=90_000))
    cohort = team("cohort", borrowing={"cpu": 0})
    teams = (
        team("a", "cohort", nominal={"cpu": 9000}),
        team("b", "cohort", nominal={"cpu": 12_000}),
    )
    harness.submit_at(1000, ApplyQuotas((cohort, *teams)))
    assert may_use(harness, "a", "cpu", 1000) == 21
    assert may_use(harness, "elsewhere", "cpu", 1000) == 69, (
        "root is open: only the fleet bounds it"
    )


def test_kueue_borrowing_applies_to_provider_kinds():
    harness = Harness(oracle=True)
    harness.submit_at(1000, provider("openai", api_quota__openai=90_000))
    kind = "api_quota.openai"
    tree = [team(ROOT, "", nominal={kind: 0})]
    tree += [team("a", nominal={kind: 9000}), team("b", nominal={kind: 12_000})]
    harness.submit_at(1000, ApplyQuotas(tuple(tree)))
    assert may_use(harness, "a", "api_quota__openai", 1000) == 21


def test_released_quota_can_be_borrowed():
    harness = two_teams({}, {})
    first = harness.submit_at(1500, allocate("b", cpu=12_000))
    assert may_use(harness, "a", "cpu", 1000) == 9
    harness.submit_at(3000, Release(first.subject, first.token, "b"))
    assert may_use(harness, "a", "cpu", 1000) == 12


PARENTS = [-1, 0, 0, 1, 1, 2, 3]
AMOUNT = st.one_of(st.none(), st.integers(0, 12))
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("charge"), st.integers(0, 6), st.integers(1, 9)),
        st.tuples(st.just("release"), st.integers(0, 6), st.integers(1, 9)),
        st.tuples(st.just("rule"), st.integers(0, 6), st.tuples(AMOUNT, AMOUNT, AMOUNT)),
        st.tuples(st.just("move"), st.integers(1, 6), st.integers(0, 6)),
    ),
    max_size=30,
)


class ModelPair:
    """The production arrays paired with the reference model."""

    def __init__(self, rules: list[tuple[int | None, int | None, int | None]]) -> None:
        self.naive = Forest(list(PARENTS))
        self.lending = Lending(len(PARENTS), 2)
        for row, given_rules in enumerate(rules):
            self.rule(row, given_rules)

    def chain(self, row: int) -> list[int]:
        return [row] if row == 0 else [row, *self.chain(self.naive.parents[row])]

    def rule(self, row: int, rules: tuple[int | None, int | None, int | None]) -> None:
        quota = self.naive.nodes[row]
        quota.nominal, quota.borrowing, quota.lending = rules
        maps = [{} if each is None else {1: each} for each in rules]
        self.lending.configure(self.chain(row), *maps)

    def charge(self, row: int, amount: int) -> None:
        self.naive.nodes[row].own += amount
        self.lending.charge(self.chain(row), 1, amount)

    def move(self, row: int, parent: int) -> None:
        old = self.naive.parents[row]
        self.lending.add_subtree(row, self.chain(old), -1)
        self.naive.nodes[old].children.remove(row)
        self.naive.parents[row] = parent
        self.naive.nodes[parent].children.append(row)
        self.lending.add_subtree(row, self.chain(parent), +1)

    def assert_equal(self) -> None:
        for row in range(len(PARENTS)):
            naive, lending = self.naive, self.lending
            assert lending.quota[row, 1] == naive.quota(row)
            assert lending.private[row, 1] == naive.local(row)
            assert lending.load[row, 1] == naive.usage(row)
            found = lending.available(self.chain(row), 1)
            assert min(found.amount, 10_000) == min(naive.available(row)[0], 10_000)
            if found.amount < NO_LIMIT:
                assert found.row == naive.available(row)[1]
                bounds = list(lending.bounds(self.chain(row), 1))
                assert min(bound.amount for bound in bounds) == found.amount
                assert found in bounds


@settings(max_examples=campaign(short=80, long=300), deadline=None)
@given(st.lists(st.tuples(AMOUNT, AMOUNT, AMOUNT), min_size=7, max_size=7), STEPS)
@pytest.mark.slow
def test_kueue_available_charges_respect_borrowing_limits(rules, steps):
    pair = ModelPair(rules)
    for action, row, value in steps:
        illegal_before = pair.naive.illegal()
        match action:
            case "charge":
                if pair.lending.available(pair.chain(row), 1).amount < value:
                    continue
                pair.charge(row, value)
                assert set(pair.naive.illegal()) <= set(illegal_before), (
                    "a charge exceeded a borrowing limit"
                )
            case "release":
                pair.charge(row, -min(value, pair.naive.nodes[row].own))
                assert set(pair.naive.illegal()) <= set(illegal_before)
            case "rule":
                pair.rule(row, value)
            case "move":
                if row not in pair.chain(value):
                    pair.move(row, value)
        pair.assert_equal()
    assert UNSET not in pair.lending.load


@pytest.mark.slow
@settings(max_examples=campaign(short=80, long=200), deadline=None)
@given(st.lists(st.tuples(AMOUNT, AMOUNT, AMOUNT), min_size=7, max_size=7), st.integers(0, 6))
def test_kueue_available_amount_is_exact(rules, row):
    pair = ModelPair(rules)
    amount = pair.lending.available(pair.chain(row), 1).amount
    if not 0 <= amount < NO_LIMIT:
        return
    pair.charge(row, amount)
    assert pair.naive.illegal() == []
    pair.charge(row, 1)
    assert pair.naive.illegal() != []
