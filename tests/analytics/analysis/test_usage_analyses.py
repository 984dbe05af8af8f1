"""Trends, efficiency, forecasts and costs of short logs whose results can be worked out by hand."""

from functools import partial

import numpy as np
import pytest

from raftalloc.analytics.analysis import cost, efficiency, forecast, trends
from raftalloc.analytics.analysis.history import View
from raftalloc.analytics.analysis.projection import BudgetBalance, exhaustion_ms
from raftalloc.api.v1 import analytics_pb2 as pb
from raftalloc.client.model.prices import build_price_list
from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.model.accounting.costs import Price, PricesSet, ReportUse, SetPrices, TokenPrice
from raftalloc.core.model.commands import CRITICAL, LOW, LOWER_PRIORITY, MEDIUM, SetQueue
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.throttling import throttle
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.costs import parse_price_list
from raftalloc.values.zones import list_days
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, EVERYTHING, HOUR, RecordedLog
from tests.core.support.commands import allocate, node, quota, reserve

HOUR_MS = HOUR * 1000


def use(outcome, agent, mean, peak):
    return ReportUse(outcome.subject, outcome.token, agent, 0, (("cpu", mean),), (("cpu", peak),))


def call(agent, permit, **tokens):
    cost = tuple(sorted({"requests": 1, **tokens}.items()))
    return throttle.AcquirePermit(throttle.Caller("llm", agent, agent, MEDIUM), permit, cost)


@pytest.fixture(scope="module")
def morning():
    """Four hours on 32 cores.

    `ml` holds 8 cores and a GPU and uses 1 core. `web` loses 4 cores to preemption after an hour,
    and leaves a reservation of 2 cores unused for an hour.
    """
    limit = throttle.LimitSpec((throttle.Rate("requests", 100, 60_000, 100),))
    log = RecordedLog(
        node("n", ("A100", "A100"), cpu=28_000, attributes=(("class", "big"),)),
        node("small", cpu=4000, attributes=(("zone", "edge"),), network=1000),
        quota("research"),
        quota("ml", "research"),
        quota("web"),
        SetQueue(preemption=LOWER_PRIORITY, grace_ms=0, min_run_ms=0),
        throttle.SetRateLimit("llm", "", limit),
    )
    training, *_ = log.at(
        0,
        allocate("ml", cpu=8000, gpu=1000, workflow_id="train"),
        allocate("web", cpu=4000, network=1000, priority=LOW),
        reserve("web", cpu=2000, start_ms=EPOCH_MS + 2 * HOUR_MS, duration_ms=HOUR_MS),
        call("ml", "a", tokens=3_000_000, input_tokens=2_000_000, output_tokens=1_000_000),
    )
    log.at(HOUR, allocate("ml", network=1000, priority=CRITICAL, wait_ms=1000, duration_ms=HOUR_MS))
    log.at(2 * HOUR, use(training, "ml", 1000, 2048))
    log.at(4 * HOUR)
    return log


def test_trends_give_the_mean_of_each_step(morning):
    response = morning.analyze(trends, pb.TrendsRequest(kind="cpu", by="team", step_ms=HOUR_MS))
    series = {(each.metric, each.group): list(each.values) for each in response.trends}
    assert response.start_ms == EPOCH_MS
    assert series["capacity", ""] == [32] * 4
    assert series["allocated", ""] == [12, 8, 8, 8]
    assert series["reserved", ""] == [0, 0, 2, 0]
    assert (series["allocated", "research"], series["allocated", "web"]) == ([8] * 4, [4, 0, 0, 0])
    assert (series["grants", ""], series["preemptions", ""]) == ([2, 1, 0, 0], [0, 1, 0, 0])


def test_a_partial_step_is_not_diluted_and_small_groups_are_combined():
    log = RecordedLog(node("n", cpu=200_000))
    log.at(0, *(allocate(f"t{size}", cpu=size * 1000) for size in range(1, 13)))
    log.at(90 * 60)
    response = log.analyze(trends, pb.TrendsRequest(by="agent_type", step_ms=HOUR_MS))
    series = {
        each.group: list(each.values) for each in response.trends if each.metric == "allocated"
    }
    assert (series[""], series["(others)"], len(series)) == ([78, 78], [3, 3], 12)


def test_too_many_steps_are_rejected():
    log = RecordedLog(node("n", cpu=1000))
    log.at(2 * DAY)
    with pytest.raises(InvalidRequest, match="2880 steps"):
        log.analyze(trends, pb.TrendsRequest(step_ms=60_000))


def test_efficiency_measures_use_and_waste(morning):
    response = morning.analyze(efficiency, pb.EfficiencyRequest())
    cpu, gpu, _ = response.kinds
    assert (cpu.capacity_hours, cpu.allocated_hours, cpu.reported_hours) == (128, 36, 16)
    assert (cpu.efficiency, cpu.idle_reserved_hours, cpu.preempted_hours) == (1 / 8, 2, 4)
    assert not gpu.HasField("efficiency")
    (size,) = response.sizes
    assert (size.agent_type, size.requested, size.used, size.peak) == ("ml", 8, 1, 2.048)
    assert (size.suggested, size.coverage) == (2.4, 0.5)
    assert size.saving_hours == pytest.approx(2 * (8 - 2.4))


@pytest.mark.parametrize(("limit", "stranded"), [(64_000, 2), (4000, 0)])
def test_idle_gpus_are_stranded_unless_the_request_waits_for_quota(limit, stranded):
    log = RecordedLog(node("n", ("T4",) * 4, cpu=4000), quota("a", cpu=limit))
    log.at(0, allocate(cpu=4000), allocate(cpu=1000, gpu=2000, wait_ms=2 * HOUR_MS))
    log.at(HOUR)
    cpu, gpu = log.analyze(efficiency, pb.EfficiencyRequest()).kinds
    assert (cpu.stranded_hours, gpu.stranded_hours) == (0, stranded)


def price(log, by, rates, tokens, view=EVERYTHING):
    prices = parse_price_list(build_price_list(rates, {"llm": tokens}, "USD"))
    days = partial(list_days, "UTC")
    return log.analyze(cost, pb.CostRequest(by=by), prices, view=view, list_days=days)


RATES = {"cpu": 0.5, "gpu": {"": 1, "big": 3}, "network": 0}


def test_cost_by_team_includes_tokens_and_ranks_savings(morning):
    response = price(morning, "team", RATES, {"input_tokens": 2, "output_tokens": 10})
    costs = [(each.group, each.allocated, each.reserved, each.api) for each in response.groups]
    assert costs == [("research", 16 + 12, 0, 14), ("web", 2, 1, 0)]
    assert (response.total, response.idle) == (45, 45 + 12)
    assert (list(response.unpriced), list(response.warnings)) == ([], [])
    savings = [(each.reason, each.kind, round(each.amount, 6)) for each in response.savings]
    assert savings == [
        ("oversized", "cpu", 5.6),
        ("preemption", "cpu", 2),
        ("idle_reservation", "cpu", 1),
    ]


@pytest.mark.parametrize("by", cost.GROUPINGS)
def test_every_grouping_has_the_same_total(morning, by):
    assert price(morning, by, RATES, {"tokens": 1}).total == 31 + 3


@pytest.mark.parametrize(
    ("tokens", "missing"),
    [
        ({"input_tokens": 2}, []),
        ({"input_tokens": 0, "output_tokens": 0}, []),
        ({"requests": 5}, ["input_tokens", "output_tokens"]),
        ({}, ["input_tokens", "output_tokens", "requests"]),
    ],
)
def test_usage_without_a_price_is_listed(morning, tokens, missing):
    response = price(morning, "team", {"cpu": 1, "network": 0, "gpu": {"other": 1}}, tokens)
    unpriced = [(each.name, each.detail) for each in response.unpriced]
    assert unpriced == [("gpu", "big"), *(("llm", name) for name in missing)]
    assert [each.incomplete for each in response.groups] == [True, False]
    assert "gpu" in response.warnings[0]


def test_contended_capacity_is_not_suggested_as_a_saving():
    log = RecordedLog(node("n", cpu=8000))
    log.at(0, *[allocate(cpu=8000, duration_ms=5000, wait_ms=60_000)] * 6)
    log.at(HOUR)
    assert list(price(log, "team", RATES, {}).savings) == []


def test_prices_survive_a_snapshot():
    prices = SetPrices((Price("cpu", "", 5),), (TokenPrice("llm", "tokens", 7),), "EUR")
    state = RecordedLog(prices).state
    expected = PricesSet(prices.prices, prices.token_prices, "EUR", has_layers=True)
    assert decode_state(encode_state(state)).prices == expected


def test_a_subtree_has_its_children_as_teams_and_no_idle_cost(morning):
    response = price(morning, "team", RATES, {"tokens": 0}, View("research", 2, has_fleet=False))
    assert ([each.group for each in response.groups], response.idle) == (["ml"], 0)
    assert [each.reason for each in response.savings] == ["oversized"]


@pytest.fixture(scope="module")
def growth():
    """Ten days in which the demand grows by 2 cores a day, with 10 more from 09:00 to 17:00."""
    log = RecordedLog(node("n", cpu=35_000), quota("a"))
    for day in range(10):
        log.at(day * DAY, allocate(cpu=2000))
        log.at(day * DAY + 9 * HOUR, allocate(cpu=10_000, duration_ms=8 * HOUR_MS))
    log.at(10 * DAY + 60)
    return log


@pytest.mark.slow
def test_trends_report_the_growth_without_the_daily_cycle(growth):
    response = growth.analyze(trends, pb.TrendsRequest(kind="cpu"))
    assert response.trends[1].change_per_day == pytest.approx(2)


def test_a_forecast_finds_when_capacity_and_a_budget_run_out(growth):
    core_hour = 1000.0 * HOUR_MS
    ends_ms = EPOCH_MS + 20 * DAY * 1000
    budget = BudgetBalance("a", "cpu", periods.MONTH, 1300 * core_hour, [], 0, 20_000, ends_ms, 0)
    response = growth.analyze(forecast, pb.ForecastRequest(), {}, [budget])
    (cpu,), (projected,) = response.kinds, response.budgets
    assert cpu.exhausted_ms == EPOCH_MS + (12 * 24 + 9) * HOUR_MS  # 26 + 10 cores on day 12.
    assert cpu.backtest.mase < cpu.backtest.naive_mase
    assert (len(cpu.history), len(cpu.mean)) == (168, 168)
    # Days 10 and 11 spend 608 and 656, which leaves 36 for the 26 cores of day 12.
    assert projected.basis == "forecast"
    assert projected.exhausted_ms == pytest.approx(
        EPOCH_MS + (12 * 24 + 1.4) * HOUR_MS, abs=HOUR_MS
    )


def test_too_little_history_is_stated(morning):
    budget = BudgetBalance(
        "ml", "cpu", periods.DAY, 8000.0 * HOUR_MS, [], 0, 8000, EPOCH_MS + DAY * 1000, 0
    )
    response = morning.analyze(forecast, pb.ForecastRequest(kind="cpu"), {"cpu": 32_000}, [budget])
    assert response.kinds[0].note.endswith("needs 72 hours, but there are 4")
    assert not response.kinds[0].mean
    assert response.budgets[0].basis == "current rate"
    assert response.budgets[0].exhausted_ms == EPOCH_MS + 5 * HOUR_MS


@pytest.fixture(scope="module")
def quiet_week():
    """Nothing uses `disk`, and `cpu` only in the last four hours."""
    log = RecordedLog(node("n", cpu=4000, disk=1024))
    log.at(7 * DAY - 4 * HOUR, allocate(cpu=1000))
    log.at(7 * DAY)
    return log


def test_unused_kind_has_no_demand_instead_of_no_history(quiet_week):
    cpu, disk = quiet_week.analyze(forecast, pb.ForecastRequest(), {}, []).kinds
    assert disk.note == "no demand in the 7 days before this hour"
    assert (cpu.unused, disk.unused) == (False, True)
    assert cpu.note.startswith("too little history since its first demand")


def test_team_without_resources_has_no_demand_instead_of_no_history(quiet_week):
    view = View("chat", has_fleet=False)
    response = quiet_week.analyze(forecast, pb.ForecastRequest(), {}, [], view=view)
    assert response.warnings == ["no demand for resources in the 7 days before this hour"]


@pytest.mark.parametrize(
    ("period", "past", "rate", "hours"),
    [
        (periods.DAY, [], 100, 0.3),
        (periods.DAY, [], 1, None),  # It renews first.
        (periods.ROLLING, [], 2, 15),
        (periods.ROLLING, [], 1, None),  # Refunds keep up.
        (periods.ROLLING, [20] + [0] * 23, 2, 15),  # The old spending is refunded after an hour.
        (periods.ROLLING, [20], 2, 5),
        (periods.ROLLING, [30], 0, 0),
    ],
)
def test_budget_exhaustion_follows_renewals_and_refunds(period, past, rate, hours):
    spent = [each * HOUR_MS for each in past]
    budget = BudgetBalance(
        "a", "cpu", period, 30 * HOUR_MS, spent, 0, 0, EPOCH_MS + HOUR_MS, HOUR_MS
    )
    expected = 0 if hours is None else EPOCH_MS + hours * HOUR_MS
    assert exhaustion_ms(budget, np.full(100, float(rate)), EPOCH_MS) == expected
