"""Allocations under cost budgets and workflow budgets."""

import pytest

from raftalloc.core.model.commands import Renew, Resize
from raftalloc.core.model.events import BudgetReached, Granted, Preempting, Spared
from raftalloc.core.model.records import GRANTED, QUEUED
from raftalloc.core.model.rejections import describe
from raftalloc.core.state.quotas import budgets
from raftalloc.errors import InvalidRequest
from tests.core.support.budgets import set_prices, set_quota, spent
from tests.core.support.commands import allocate, code_of, node
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

PRICES = {"cpu": {"": 1, "fast": 3}}


def cluster(**settings):
    return Harness(
        node("n1", cpu=64_000, memory=1024),
        set_prices(PRICES),
        set_quota("org", **settings),
        set_quota("a", parent="org"),
        now_ms=DAY,
    )


def test_cost_follows_the_class_and_price_of_each_moment():
    harness = cluster(budgets={"cost": "100/month"}, workflow_budgets={"cost": 100})
    harness.submit(allocate(cpu=2000, memory=512))
    harness.advance(HOUR)
    harness.submit(node("n1", cpu=64_000, memory=1024, attributes=(("class", "FAST"),)))
    harness.advance(HOUR)
    harness.submit(set_prices({"cpu": 5}, {}, (harness.now_ms + HOUR, {"cpu": 7}, {})))
    assert spent(harness.state, "org") == [2 * (1 + 3)]
    harness.advance(2 * HOUR)
    assert spent(harness.state, "org") == spent(harness.state, "org", "w") == [2 * (1 + 3 + 5 + 7)]


def test_live_allocations_spend_a_new_budget_and_move_with_their_quota():
    harness = cluster()
    harness.submit(allocate(cpu=1000), set_quota("other", budgets={"cost": "9/day"}))
    harness.advance(HOUR)
    harness.submit(set_quota("org", workflow_budgets={"cost": 9, "cpu": "9h"}))
    harness.advance(HOUR)
    harness.submit(set_quota("a", parent="other"))
    harness.advance(2 * HOUR)
    assert (spent(harness.state, "org", "w"), spent(harness.state, "other")) == ([1, 1], [2])


def test_spent_cost_budget_warns_and_refuses_only_priced_requests():
    harness = cluster(budgets={"cost": "4/day"})
    for _ in range(2):
        assert harness.submit(allocate(cpu=2000, duration_ms=HOUR)).status == GRANTED
        harness.advance(HOUR)
    refused = harness.submit(allocate(cpu=1000))
    assert code_of(refused) == "BUDGET_EXCEEDED"
    assert "renews at 1970-01-03" in describe(refused.rejection)
    assert harness.values(BudgetReached, "thousandths") == [800, 950, 1000]
    assert harness.submit(allocate(memory=1)).status == GRANTED


def test_workflow_budget_binds_extensions_and_resizes():
    harness = cluster(workflow_budgets={"cost": 3})
    harness.submit(allocate(cpu=1000, duration_ms=3 * HOUR))
    (grant,) = harness.events(Granted)
    harness.advance(2 * HOUR)
    holder = grant.allocation_id, grant.token, "a"
    assert code_of(harness.submit(Renew(*holder, 2 * HOUR))) == "BUDGET_EXCEEDED"
    assert code_of(harness.submit(Resize(*holder, (("cpu", 3000),)))) == "BUDGET_EXCEEDED"


def test_spent_workflow_holds_up_no_other_and_starts_afresh_after_an_idle_day():
    harness = cluster(workflow_budgets={"cost": 100})
    for workflow in ("w", "w", "x"):
        last = harness.submit(
            allocate(cpu=64_000, duration_ms=HOUR, wait_ms=2 * DAY, workflow_id=workflow)
        )
    assert last.status == QUEUED
    harness.advance(4 * DAY)
    starts = [(at_ms - DAY, each.workflow_id) for at_ms, each in harness.timed_events(Granted)]
    assert starts == [(0, "w"), (HOUR, "x"), (DAY + HOUR, "w")]
    assert not any(harness.state.budgets.workflows.values())


def test_preempting_workflow_budget_takes_only_its_own_priced_allocations():
    harness = cluster(workflow_budgets={"cost": "90,preempt"})
    harness.submit(allocate(cpu=1800), allocate(memory=1), allocate(cpu=100, workflow_id="x"))
    harness.advance(50 * HOUR)
    assert (
        harness.values(Preempting, "allocation_id") == harness.values(Granted, "allocation_id")[:1]
    )
    harness.submit(set_quota("org", workflow_budgets={"cost": "99,preempt"}))
    assert len(harness.last_events(Spared)) == 1


@pytest.mark.slow
def test_batches_are_charged_like_single_requests():
    harness = cluster(budgets={"cost": "104/day"}, workflow_budgets={"cost": 104})
    harness.submit(*(allocate(cpu=1000, duration_ms=2 * HOUR) for _ in range(32)))
    harness.submit(allocate(cpu=1000, duration_ms=2 * HOUR, count=20))
    harness.advance(HOUR)
    harness.release(*harness.values(Granted, "allocation_id")[:16])
    harness.advance(3 * HOUR)
    assert spent(harness.state, "org") == spent(harness.state, "org", "w") == [52 + 36]


def test_full_table_forgets_the_longest_idle_workflow(monkeypatch):
    monkeypatch.setattr(budgets, "WORKFLOWS_MAX", 3)
    harness = cluster(workflow_budgets={"cost": 100})
    harness.submit(allocate(cpu=1000, workflow_id="running"))
    for name in "xyz":
        harness.submit(allocate(cpu=1000, duration_ms=MINUTE, workflow_id=name))
        harness.advance(HOUR)
    assert [name for name in ("running", *"xyz") if not spent(harness.state, "org", name)] == ["x"]


@pytest.mark.parametrize("key", ["budgets", "workflow_budgets"])
@pytest.mark.parametrize(
    "table",
    [
        *(
            {"cost": each}
            for each in (
                "-5/day",
                "0/day",
                "nan/day",
                "1e30/day",
                "1e-10/day",
                "5h/day",
                "",
                -5,
                True,
            )
        ),
        *({"tokens": each} for each in ("1.5/day", "-1/day", "5/day,preempt", "5/never")),
        *({kind: "5/day"} for kind in ("cost.openai", "tokens.", "money", "tokens." + "x" * 300)),
    ],
)
def test_malformed_budget_is_rejected(key, table):
    with pytest.raises(InvalidRequest) as caught:
        set_quota("a", **{key: table})
    assert key in caught.value.field
