"""The paths agree under cost budgets and workflow budgets. `FastPathReplica` compares their bytes."""

import pytest

from raftalloc.core.encoding.results import EventColumns
from raftalloc.core.invariants import check
from raftalloc.core.model import commands
from raftalloc.core.model.accounting.costs import Price, SetPrices
from raftalloc.core.model.events import BudgetReached, Ended, Granted
from raftalloc.core.model.quotas.periods import COST
from raftalloc.core.model.quotas.periods import DAY as DAILY
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec
from raftalloc.core.model.records import GRANTED, REJECTED
from raftalloc.core.state.quotas import budgets
from tests.core.fastpath.support import events_of
from tests.core.support.budgets import set_prices, set_quota, spent
from tests.core.support.commands import allocate, node
from tests.core.support.harness import DAY, HOUR, Harness
from tests.core.support.replicas import FastPathReplica


def priced_cluster(**settings) -> Harness:
    return Harness(
        node("n1", cpu=4_000),
        node("n2", cpu=64_000, attributes=(("class", "fast"),)),
        set_prices({"cpu": {"": 1, "fast": 3}}),
        set_quota("org", **settings),
        set_quota("a", parent="org"),
        now_ms=DAY,
        replicas=FastPathReplica,
    )


def release_of(grant: Granted) -> commands.Release:
    return commands.Release(grant.allocation_id, grant.token, grant.agent_id)


def test_batch_spends_the_price_of_each_node():
    harness = priced_cluster(budgets={"cost": "100/day"}, workflow_budgets={"cost": 100})
    harness.submit(*(allocate(cpu=1000, workflow_id=name) for name in "wwwwxx"))
    assert harness.replicas.last_batched == 6
    harness.advance(HOUR)
    harness.submit(*map(release_of, harness.events(Granted)[1:5]), allocate(cpu=1000))
    assert harness.replicas.last_batched == 5
    harness.advance(HOUR)
    fast = harness.replicas.fast
    assert spent(fast, "org") == [(4 + 2 * 3) + (2 + 3)]
    assert spent(fast, "org", "x") == [2 * 3 + 3]
    assert check(fast) == []


def test_spent_workflow_is_rejected_within_a_batch():
    harness = priced_cluster(workflow_budgets={"cost": 15})
    harness.submit(allocate(cpu=5000, duration_ms=HOUR))
    harness.advance(HOUR)
    applied = harness.apply(harness.now_ms, [allocate(cpu=1, workflow_id=name) for name in "xwy"])
    assert [each.status for each in applied.outcomes] == [GRANTED, REJECTED, GRANTED]
    assert harness.replicas.last_batched == 3


def test_leases_expire_in_bulk_under_both_kinds_of_budget(monkeypatch):
    harness = priced_cluster(budgets={"cost": "100/day"}, workflow_budgets={"cost": 100})
    harness.submit(*(allocate(cpu=1000, workflow_id=name, lease_ttl_ms=HOUR) for name in "wxyz"))
    batches = []
    monkeypatch.setattr(
        "raftalloc.core.fastpath.expiry.EventColumns",
        lambda *parts: batches.append(EventColumns(*parts)) or batches[-1],
    )
    harness.advance(2 * HOUR)
    assert len(harness.events(Ended)) == len(batches[0]) == 4
    assert spent(harness.replicas.fast, "org") == [4]


HALF_A_UNIT = SetPrices((Price("cpu", "", 1_800_000),), (), "USD")
"""One core costs half a unit-ms per millisecond, which its account's rate rounds down to 0."""


def rounding_cluster(field: str, budget: Budget) -> Harness:
    """Return a cluster with one allocation, whose spending only rounding accounts for."""
    spec = QuotaSpec(**{field: (budget,)})
    harness = Harness(
        node("n", cpu=64_000),
        HALF_A_UNIT,
        commands.ApplyQuotas((QuotaNode("a", "", allowance=spec),)),
        replicas=FastPathReplica,
    )
    harness.submit(allocate(cpu=1000))
    return harness


@pytest.mark.parametrize("field", ["budgets", "workflow_budgets"])
@pytest.mark.parametrize(
    ("begins_with_release", "elapsed_ms", "reached"),
    [
        (False, 9_998, []),
        (True, 9_998, []),
        (False, 10_000, [500]),
        (True, 10_000, [500]),
        (True, 20_000, [1000]),
    ],
)
def test_threshold_that_rounding_crosses_is_reported_between_commands(
    field, begins_with_release, elapsed_ms, reached
):
    harness = rounding_cluster(field, Budget(COST, 10, DAILY, warnings=(500,)))
    first = release_of(harness.events(Granted)[0]) if begins_with_release else allocate(cpu=1000)
    applied = harness.apply(harness.now_ms + elapsed_ms, [first, *[allocate(cpu=1000)] * 4])
    assert [each.thousandths for each in events_of(applied, BudgetReached)] == reached
    assert harness.replicas.last_batched == (4 if reached else 5)


@pytest.mark.parametrize("field", ["budgets", "workflow_budgets"])
def test_request_is_rejected_once_rounding_has_lowered_the_balance(field):
    harness = rounding_cluster(field, Budget(COST, 10, DAILY, warnings=()))
    requests = [allocate(cpu=1000, duration_ms=each) for each in (2_000, 18_000)]
    applied = harness.apply(harness.now_ms + 4_000, requests)
    assert [each.status for each in applied.outcomes] == [GRANTED, REJECTED]


def test_spending_that_only_rounding_accounts_for_exhausts_a_budget():
    harness = rounding_cluster("budgets", Budget(COST, 10, DAILY, warnings=()))
    applied = harness.apply(harness.now_ms + 20_000, [allocate(cpu=1000)] * 4)
    assert [each.status for each in applied.outcomes] == [REJECTED] * 4


@pytest.mark.parametrize("is_waiting", [False, True])
def test_displaced_workflow_lets_its_pending_request_start(monkeypatch, is_waiting):
    monkeypatch.setattr(budgets, "WORKFLOWS_MAX", 2)
    harness = priced_cluster(workflow_budgets={"cost": 15})
    harness.submit(allocate(cpu=5000, duration_ms=HOUR))
    harness.advance(HOUR)
    if is_waiting:
        harness.submit(allocate(cpu=1000, wait_ms=DAY))
    harness.submit(*(allocate(cpu=1000, workflow_id=name) for name in "xyz"))
    assert "".join(harness.values(Granted, "workflow_id")) == ("wxywz" if is_waiting else "wxyz")
