"""A budget's projected end is compared with the time at which the core really refuses work."""

from dataclasses import replace

import numpy as np
import pytest

from raftalloc.analytics.analysis import forecast
from raftalloc.analytics.analysis.history import View
from raftalloc.analytics.analysis.projection import BudgetBalance, RecentCalls, fit_pattern, project
from raftalloc.api.v1.analytics_pb2 import ForecastRequest
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.throttling.throttle import (
    AcquirePermit,
    LimitSpec,
    SetRateLimit,
    SettlePermit,
)
from raftalloc.server.servicers.spending import budget_balances
from tests.analytics.analysis.recorded import DAY, EPOCH_MS, HOUR, RecordedLog
from tests.core.support.budgets import set_prices, set_quota
from tests.core.support.commands import allocate, node
from tests.core.throttle.harness import NAME, caller, cost, rate

HOUR_MS = HOUR * 1000
NOVEMBER = 28 * DAY
"""A Friday, 2024-11-01."""


def start(budgets):
    return RecordedLog(
        SetRateLimit(NAME, "", LimitSpec((rate(100_000),))),
        node("n", cpu=64_000),
        set_prices({"cpu": 1}, {NAME: {"tokens": 1000}}),
        set_quota("a", budgets=budgets),
    )


def call(log, seconds, money=1):
    """Make a call of 1,000 tokens per unit of money, and return whether it was admitted."""
    tokens = cost(1, tokens=round(1000 * money))
    permit = AcquirePermit(
        replace(caller(team="a"), model="m"), f"p{seconds}", tokens, hold_ms=9000
    )
    settlement = SettlePermit(NAME, permit.permit_id, has_usage=True, usage=tokens)
    return log.at(seconds, permit, settlement)[0].rejection is None


def job(log, seconds):
    return log.at(seconds, allocate(cpu=1000, duration_ms=HOUR_MS))[0].rejection is None


def projected(log):
    state = log.state
    budgets = list(budget_balances(state, state.budgets.by_row, state.now_ms))
    view = View("a", 2, has_fleet=False)
    response = log.analyze(forecast, ForecastRequest(), {}, budgets, state.prices, view=view)
    return response.budgets[0]


def is_working_hour(hour):
    return (hour // 24 + 4) % 7 < 5 and 9 <= hour % 24 < 17


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("budgets", "spend", "is_active"),
    [
        ({"cost": "300/month"}, call, lambda hour: hour % 2),
        ({"tokens": "110000/month"}, call, is_working_hour),
        ({f"api_quota.{NAME}": "110/month"}, call, is_working_hour),
        ({"cost": "110/month"}, job, is_working_hour),
        ({"cpu": "110h/month"}, job, is_working_hour),
    ],
    ids=["steady money", "weekday tokens", "weekday requests", "weekday jobs' cost", "core-hours"],
)
def test_the_projection_is_within_a_fifth_of_the_time_that_remained(budgets, spend, is_active):
    log = start(budgets)
    projections = {}
    for hour in range((NOVEMBER - 7 * DAY) // HOUR, (NOVEMBER + 30 * DAY) // HOUR):
        if hour * HOUR > NOVEMBER and hour % 113 == 0:
            log.at(hour * HOUR)
            projections[log.now] = (projected(log).exhausted_ms - EPOCH_MS) / 1000
        if is_active(hour) and not spend(log, hour * HOUR + hour**2 % HOUR):
            break
    early = {at: end for at, end in projections.items() if log.now - at > DAY / 2}
    assert len(early) >= 3
    for at, end in early.items():
        assert end - at == pytest.approx(log.now - at, rel=0.2)


@pytest.mark.slow
def test_a_runaway_loop_is_expected_to_continue_only_while_it_runs():
    log = start({"cost": "1100/month"})
    for hour in range(72):
        call(log, hour * HOUR)
    assert not projected(log).exhausted_ms
    for second in range(10):
        call(log, 72 * HOUR + second, money=78)
    assert 0 < projected(log).exhausted_ms - log.state.now_ms < 300_000
    log.at(log.now + 600)
    stopped = projected(log)
    assert stopped.exhausted_ms - log.state.now_ms > 24 * HOUR_MS
    assert stopped.earliest_exhausted_ms - log.state.now_ms < HOUR_MS


def hours_left(hourly, left, rate=0):
    budget = BudgetBalance("a", "cpu", periods.MONTH, left * HOUR_MS, [], 0, rate, 10**10, 0)
    return project(budget, fit_pattern(hourly, 0), RecentCalls(), 0).exhausted_ms / HOUR_MS


def test_allocations_are_expected_to_spend_what_they_have_committed():
    pattern = fit_pattern(np.full(72, 6.0), 0)
    budget = BudgetBalance("a", "cpu", periods.MONTH, 1000 * HOUR_MS, [], 0, 10, 120 * HOUR_MS, 0)
    assert not project(budget, pattern, RecentCalls(), 0).exhausted_ms
    committed = budget._replace(committed=900 * HOUR_MS)
    hours = project(committed, pattern, RecentCalls(), 0).exhausted_ms / HOUR_MS
    assert hours == pytest.approx(90 + 100 / 6, abs=0.1)


def test_sparse_spending_at_random_hours_is_projected_by_its_mean():
    hourly = np.zeros((28, 24))
    hourly[np.arange(28), np.arange(28) ** 3 % 23] = 24
    assert hours_left(hourly.ravel(), 240) == pytest.approx(240, rel=0.2)


@pytest.mark.parametrize("level", [0.25, 4])
def test_a_new_level_replaces_the_old_one_within_three_days(level):
    hourly = np.concatenate([np.ones(25 * 24), np.full(3 * 24, level)])
    assert hours_left(hourly, 168 * level) == pytest.approx(168, rel=0.2)


def test_a_job_far_above_the_pattern_is_expected_to_continue():
    assert hours_left(np.ones(240), 100, rate=10) == pytest.approx(10)


@pytest.mark.parametrize("elapsed_hours", [0, 9])
@pytest.mark.parametrize(
    ("budgets", "endless_cpu", "runs_out_hours"),
    [
        ({"cost": "11/month"}, 0, 0),
        ({"cpu": "11h/30d"}, 0, 0),
        ({"cost": "10/month"}, 0, 10),
        ({"cost": "30/month"}, 0, 30),
        ({"cost": "12/month"}, 100, 20),
    ],
)
def test_a_job_that_cannot_run_again_spends_only_its_commitment(
    budgets, endless_cpu, runs_out_hours, elapsed_hours
):
    log = start(budgets)
    endless = [allocate(cpu=endless_cpu)] if endless_cpu else []
    log.at(1, allocate(cpu=1000, duration_ms=10 * HOUR_MS), *endless)
    now_ms = log.state.now_ms + elapsed_hours * HOUR_MS
    (budget,) = budget_balances(log.state, log.state.budgets.by_row, now_ms)
    at_ms = project(budget, None, RecentCalls(), now_ms).exhausted_ms
    hours = at_ms and (at_ms - log.state.now_ms) / HOUR_MS
    assert hours == pytest.approx(runs_out_hours, abs=0.1)


def hours_by_budget(log):
    """Return the hours until each budget runs out, by quota and period. 0 means that it lasts."""
    state = log.state
    budgets = list(budget_balances(state, state.budgets.by_row, state.now_ms))
    view = View("a", 2, has_fleet=False)
    response = log.analyze(forecast, ForecastRequest(), {}, budgets, state.prices, view=view)
    return {
        f"{each.quota} {each.period}": each.exhausted_ms
        and (each.exhausted_ms - state.now_ms) / HOUR_MS
        for each in response.budgets
    }


@pytest.mark.parametrize(
    ("own", "above", "hours"),
    [
        (["50/day,refuse", "300/month"], [], {"a day": 0.7, "a month": 120.7}),
        (["50/24h", "300/month"], [], {"a rolling": 0.7, "a month": 125.7}),
        (["50/24h", "300/30d"], [], {"a rolling": 125.7}),
        (["50/day", "2000/month"], [], {"a day": 0.7, "a month": 0}),
        (["300/month"], ["50/day"], {"a month": 120.7}),
        (["300/month"], ["300/month"], {"top month": 4.2, "a month": 4.2}),
        (["300/month"], ["200/month"], {"top month": 2.8, "a month": 0}),
        (["50/day", "300/month"], ["400/month"], {"a day": 0.7, "a month": 120.7}),
        (["50/day", "100/week", "300/month"], [], {"a week": 24.7, "a month": 264.7}),
        (["60/day", "50/month"], [], {"a day": 0, "a month": 0}),
    ],
)
def test_budgets_share_one_demand_that_none_beside_or_above_forbids(own, above, hours):
    log = start({})
    log.at(
        NOVEMBER,
        set_prices({"cpu": 36}),
        set_quota("top", budgets={"cost": above} if above else {}),
    )
    log.at(NOVEMBER, set_quota("a", parent="top", budgets={"cost": own}))
    log.at(NOVEMBER + 1, *[allocate(cpu=1000, duration_ms=HOUR_MS // 2)] * 2)
    found = hours_by_budget(log)
    assert {key: found[key] for key in hours} == pytest.approx(hours, abs=0.1)


def test_budget_that_lets_running_work_go_on_does_not_limit_another():
    log = start({"cost": ["5/day,refuse", "100/month"]})
    log.at(1, allocate(cpu=1000))
    assert hours_by_budget(log) == pytest.approx({"a day": 5, "a month": 100}, abs=0.1)


def test_other_budgets_are_not_read_for_one_that_is_spent_or_lasts():
    log = start({"cost": ["1/day", "100000/month"]})
    assert call(log, 1)
    now_ms = log.state.now_ms
    others = map(pytest.fail, ["another budget was read"])
    times = [
        project(each, None, RecentCalls(), now_ms, others, with_heavy=False).exhausted_ms
        for each in budget_balances(log.state, log.state.budgets.by_row, now_ms)
    ]
    assert times == [now_ms, 0]


def test_soft_budget_above_does_not_limit_another():
    log = start({})
    log.at(1, set_quota("top", budgets={"cost": "5/day"}, enforcement="soft"))
    log.at(1, set_quota("a", parent="top", budgets={"cost": "100/month"}))
    log.at(1, allocate(cpu=1000))
    assert hours_by_budget(log)["a month"] == pytest.approx(100, abs=0.1)
