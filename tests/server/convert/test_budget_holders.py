"""A budget's figures are those that admission uses, and its holders add up to its commitment."""

import pytest

from raftalloc.core.access.scope import Scope
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.model.commands import DelegateBudget
from raftalloc.core.model.records import GRANTED
from raftalloc.core.query.budget_figures import budget_figures
from raftalloc.server.convert.budget_holders import HOLDERS_LISTED_MAX, BudgetHolders
from tests.core.quota.support import HOUR
from tests.core.support.budgets import set_prices, set_quota
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

NANOS = 10**9


def start(*price_changes, **settings):
    harness = Harness()
    prices = set_prices({"cpu": 1}, None, *price_changes)
    harness.submit_at(0, node("box", cpu=10**6), prices, set_quota("a", **settings))
    return harness


def read(harness, workflow="", view=None):
    state = harness.state
    row = state.quotas.row("a")
    (account,) = state.budgets.stored(row, workflow)
    holders = BudgetHolders(state, row, view, state.now_ms).largest(row, account, workflow)
    return budget_figures(state, row, account, state.now_ms, workflow), *holders


@pytest.mark.parametrize("changes", [(), ((5 * HOUR, {"cpu": 3}, {}),)], ids=["flat", "rising"])
@pytest.mark.parametrize("period", ["day", "month", "6h", "30d"])
@pytest.mark.parametrize(("kind", "size"), [("cost", "9000"), ("cpu", "9000h")])
def test_holders_add_up_to_the_commitment(kind, size, period, changes):
    harness = start(*changes, budgets={kind: f"{size}/{period}"})
    jobs = [allocate(cpu=1000, duration_ms=hours * HOUR) for hours in (2, 4, 9, 40)]
    harness.submit_at(1000, *jobs, allocate(cpu=1000), allocate(cpu=5000, duration_ms=3 * HOUR))
    harness.submit_at(HOUR, allocate(cpu=1000, duration_ms=HOUR))
    figures, holders, more = read(harness)
    amounts = [each.committed for each in holders]
    assert (len(holders), more) == (6, 0)
    assert amounts == sorted(amounts, reverse=True)
    assert sum(amounts) == pytest.approx(figures.committed, abs=len(holders))


def test_the_largest_of_many_are_listed():
    harness = start(budgets={"cost": "9000/month"})
    sizes = [(each * 37) % 101 + 1 for each in range(101)]
    harness.submit_at(1, *(allocate(cpu=each * 10, duration_ms=HOUR) for each in sizes))
    _, holders, more = read(harness)
    assert [round(100 * each.committed / NANOS) for each in holders] == list(range(101, 91, -1))
    assert more == len(sizes) - HOLDERS_LISTED_MAX


def test_a_workflow_budget_lists_only_its_workflow():
    harness = start(workflow_budgets={"cost": "50"})
    names = "x", "y", ""
    harness.submit_at(1, *(allocate(cpu=1000, duration_ms=HOUR, workflow_id=n) for n in names))
    for name in names:
        figures, holders, more = read(harness, name or "(none)")
        assert ([each.workflow_id for each in holders], more) == ([name], 0)
        assert figures.available == 49 * NANOS


def test_a_holder_that_the_caller_may_not_see_is_only_counted():
    harness = start(budgets={"cost": "50/month"})
    harness.submit_at(1, allocate(cpu=1000, duration_ms=HOUR))
    assert read(harness, view=TenantView(harness.state, Scope(("b",)), "bob"))[1:] == ([], 1)


@pytest.mark.parametrize(("hours", "is_granted"), [(3.99, True), (4.01, False)])
def test_a_request_fits_if_it_is_within_the_available_amount(hours, is_granted):
    harness = start(budgets={"cost": "10/month"})
    harness.submit_at(1, allocate(cpu=1000, duration_ms=6 * HOUR))
    assert read(harness)[0].available == 4 * NANOS
    harness.submit_at(HOUR, allocate(cpu=1000, duration_ms=round(hours * HOUR)))
    assert (harness.result.outcomes[0].status == GRANTED) == is_granted


def test_a_delegated_amount_is_not_available():
    harness = start(budgets={"cpu": "10h/day"})
    harness.submit_at(1, DelegateBudget("token", "a", "a", (("cpu", 3 * HOUR),), 20 * HOUR))
    harness.submit_at(1, allocate(cpu=1000, duration_ms=2 * HOUR))
    figures = read(harness)[0]
    assert (figures.committed, figures.delegated) == (2 * HOUR, 3 * HOUR)
    assert figures.available == 5 * HOUR
