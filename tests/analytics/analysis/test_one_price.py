"""Every report gives the same usage the same cost, and the same team, as a budget does."""

from dataclasses import replace

import pytest

from raftalloc.analytics.analysis import cost, invoices
from raftalloc.analytics.analysis.history import View
from raftalloc.analytics.analysis.past_spending import read_spending
from raftalloc.analytics.analysis.projection import BudgetBalance
from raftalloc.analytics.analysis.spending import read_patterns, read_recent_calls
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1.analytics_pb2 import CostRequest
from raftalloc.core.model.throttling.throttle import (
    AcquirePermit,
    LimitSpec,
    SetRateLimit,
    SettlePermit,
)
from tests.analytics.analysis.recorded import EPOCH_MS, HOUR, RecordedLog
from tests.core.support.budgets import set_prices, set_quota, spent
from tests.core.support.commands import allocate, node, reserve
from tests.core.throttle.harness import NAME, caller, rate
from tests.core.throttle.harness import cost as amounts

LIMIT = SetRateLimit(NAME, "", LimitSpec((rate(1000),)))
SET_PRICES = set_prices({"cpu": 1}, {NAME: {"input_tokens": 2.5, "output_tokens": 10}})
PRICES = RecordedLog(SET_PRICES).state.prices
CACHED = {"input_tokens": 10_000, "cache_read_tokens": 90_000, "output_tokens": 1_000}
NANOS = 10**9


def call(agent_type, usage):
    payer = replace(caller(), agent_id=f"{agent_type}_1", agent_type=agent_type)
    permit = AcquirePermit(payer, agent_type, amounts(1, tokens=9), hold_ms=60_000)
    return permit, SettlePermit(NAME, agent_type, has_usage=True, usage=amounts(**usage))


def read(log):
    log.fold.review()
    return Reader(log.fold, log.state.now_ms)


def earlier_spending(log, quotas, at_ms=0):
    reader = read(log)
    found = read_spending(reader, PRICES, "cost", (), quotas, EPOCH_MS, at_ms or reader.now_ms)
    return {name: amount / NANOS for name, amount in found.items()}


def test_cached_tokens_without_a_price_cost_the_same_everywhere():
    log = RecordedLog(LIMIT, SET_PRICES, set_quota("acme", budgets={"cost": "50/month"}))
    log.at(1, *call("acme", CACHED))
    log.at(2)
    request = CostRequest(by="team", from_ms=EPOCH_MS, line_step_ms=HOUR * 1000)
    report = cost.analyze(read(log), View(), request, PRICES)
    (line,) = invoices.itemize(read(log), View(), request, PRICES).lines
    (metric,) = invoices.read_month(read(log), EPOCH_MS, log.state.now_ms, PRICES).values()
    costs = [*spent(log.state, "acme"), report.total, line.cost, metric.cost]
    assert [*costs, earlier_spending(log, ["acme"])["acme"]] == pytest.approx([0.26] * 5)
    assert not any((report.unpriced, report.groups[0].incomplete, line.incomplete))
    assert "cache_read_tokens" in report.warnings[0]


def test_undrawn_capacity_counts_in_the_pattern_and_the_past_of_cost_budgets_only():
    quota = set_quota("a", budgets={"cost": "5000/month", "cpu": "5000h/month"})
    log = RecordedLog(node("n", cpu=8_000), SET_PRICES, quota)
    (booked,) = log.at(0, reserve("a", cpu=4_000, start_ms=0, duration_ms=0))
    log.at(0, allocate("a", cpu=1_000, reservation_id=booked.subject))
    log.at(48 * HOUR)
    state = log.state
    accounts = state.budgets.stored(state.quotas.row("a"))
    budgets = [BudgetBalance.of("a", each, state.now_ms) for each in accounts]
    for budget, pattern in zip(budgets, read_patterns(read(log), budgets, PRICES), strict=True):
        assert pattern.rates == pytest.approx([budget.rate] * 24)
    assert sorted(spent(state, "a")) == [48, 192]
    assert earlier_spending(log, ["a"]) == {"a": 192}


def test_projection_prices_each_teams_own_tokens():
    quotas = [set_quota(name, budgets={"cost": "50/month"}) for name in ("a", "b")]
    log = RecordedLog(LIMIT, SET_PRICES, *quotas)
    log.at(1, *call("a", {"cache_read_tokens": 1000}), *call("b", {"output_tokens": 1000}))
    state = log.state
    budgets = [
        BudgetBalance.of(name, *state.budgets.stored(state.quotas.row(name)), state.now_ms)
        for name in ("a", "b")
    ]
    cached, output = read_recent_calls(read(log), budgets, PRICES)
    assert output[1] == pytest.approx(4 * cached[1])
    assert cached[1] > 0


@pytest.mark.parametrize(
    ("parent", "teams"), [("root", {"early": 3}), ("org", {"early": 2, "org": 1})]
)
def test_row_filter_and_new_budget_agree_on_a_late_quota(parent, teams):
    log = RecordedLog(SET_PRICES, node("n", cpu=1000), set_quota("org"))
    log.at(0, allocate("early_1", agent_type="early", cpu=1000))
    log.at(2 * HOUR, set_quota("early", parent=parent))
    log.at(3 * HOUR)
    request = CostRequest(by="team", from_ms=EPOCH_MS)
    report = cost.analyze(read(log), View(), request, PRICES)
    assert {each.group: each.total for each in report.groups} == pytest.approx(teams)
    assert report.total == pytest.approx(3)
    filtered = {
        name: cost.analyze(read(log), View(name, 2, False), request, PRICES).total
        for name in ("early", "org")
    }
    assert filtered == pytest.approx({"early": 3, "org": teams.get("org", 0)})
    assert earlier_spending(log, filtered) == pytest.approx(filtered)


def test_bill_metrics_merge_the_types_under_default():
    log = RecordedLog(LIMIT, SET_PRICES)
    log.at(1, *call("a", CACHED), *call("b", CACHED))
    lines = invoices.read_month(read(log), EPOCH_MS, log.state.now_ms, PRICES)
    assert {key[:2]: line.cost for key, line in lines.items()} == {
        ("default", "default"): pytest.approx(0.52)
    }


def test_earlier_spending_ends_with_the_calls_of_its_last_millisecond():
    log = RecordedLog(
        LIMIT, SET_PRICES, node("n", cpu=1000), allocate("a_1", agent_type="a", cpu=1000)
    )
    log.at(HOUR, *call("a", CACHED))
    log.at(2 * HOUR, *call("b", CACHED))
    at_ms = EPOCH_MS + HOUR * 1000
    assert earlier_spending(log, ["root"], at_ms) == {"root": 1.26}
    just_before = earlier_spending(log, ["b"], log.state.now_ms - 1)
    assert just_before == {"b": 0}
