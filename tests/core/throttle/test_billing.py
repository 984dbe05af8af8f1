"""Token requests and permits against budgets."""

from dataclasses import replace

import pytest

from raftalloc.core.model.accounting.billing import MeterReading
from raftalloc.core.model.commands import TakeLead
from raftalloc.core.model.events import BudgetReached, Granted
from raftalloc.core.model.records import DONE, QUEUED
from raftalloc.core.model.throttling.throttle import (
    AcquirePermit,
    DrawRate,
    Feedback,
    LimitSpec,
    SetRateLimit,
    SettlePermit,
)
from raftalloc.core.query.throttle import explain
from tests.core.support.budgets import set_prices, set_quota, spent
from tests.core.support.commands import allocate, code_of, node, provider
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost, rate

WHO = caller("a", "a")
CENT_PER_TOKEN = {NAME: {"tokens": 10_000}}


def setup(**settings):
    limit = SetRateLimit(NAME, "", LimitSpec((rate(1000),)))
    return limit, set_quota("org", **settings), set_quota("a", parent="org")


def admitted(harness, who=WHO, tokens=0):
    calls = [
        AcquirePermit(who, f"{harness.state.index}-{n}", cost(1, tokens=tokens)) for n in range(30)
    ]
    return sum(each.status == DONE for each in harness.apply(harness.now_ms, calls).outcomes)


@pytest.mark.parametrize(
    ("supplied", "settings", "expected"),
    [
        ("api_quota__llm", {"budgets": {"api_quota.llm": "10/day"}}, 10),
        ("api_quota__llm", {"limits": {"api_quota.llm": "10/day"}}, 10),
        ("api_quota__llm", {"limits": {"api_quota.llm": 0}}, 0),
        ("api_quota__llm", {"budgets": {"api_quota": "10/day"}}, 10),
        ("api_quota__llm", {"budgets": {"query_capacity": "10/day"}}, 30),
        ("api_quota__llm", {"budgets": {"api_quota.other": "10/day"}}, 30),
        ("api_quota", {"budgets": {"api_quota": "10/day"}}, 10),
        ("api_quota", {"budgets": {"api_quota": "10/day"}, "enforcement": "soft"}, 30),
        ("query_capacity", {"budgets": {"query_capacity": "10/day"}}, 10),
    ],
)
def test_calls_spend_the_request_budgets_of_their_provider(supplied, settings, expected):
    harness = Harness(provider(NAME, **{supplied: 600_000}), *setup(**settings))
    assert admitted(harness) == expected
    harness.advance(DAY)
    assert admitted(harness) == expected


def test_allocation_keeps_its_commitment_and_pays_only_tokens_again():
    harness = Harness(
        provider(NAME, api_quota=600_000),
        *setup(budgets={"api_quota": "70/day", "tokens": "99/day"}),
    )
    harness.submit(allocate(api_quota=60_000, duration_ms=MINUTE))
    assert admitted(harness, replace(WHO, agent_id="b")) == 10
    own = caller(allocation=harness.events(Granted)[0].allocation_id)
    assert harness.submit(AcquirePermit(own, "p", cost(1, tokens=7))).status == DONE
    harness.advance(HOUR)
    assert spent(harness.state, "org") == [70, 7]


@pytest.mark.slow
def test_calls_and_allocations_share_a_workflow_budget():
    harness = Harness(
        node("n", cpu=8000),
        set_prices({"cpu": 2}, CENT_PER_TOKEN),
        *setup(workflow_budgets={"cost": 5}),
    )
    who = replace(WHO, workflow_id="w")
    harness.submit(AcquirePermit(who, "p", cost(1, tokens=400), hold_ms=MINUTE))
    assert harness.submit(allocate(cpu=1000, duration_ms=HOUR, wait_ms=HOUR)).status == QUEUED
    assert (
        explain(harness.state, who, cost(1, tokens=200), "local", harness.now_ms).throttled.reason
        == "BUDGET_HELD"
    )
    harness.submit(SettlePermit(NAME, "p", True, cost(tokens=100)))
    assert harness.last_events(Granted)
    harness.advance(HOUR)
    assert [admitted(harness, each, 100) for each in (who, WHO, caller("b", "a"))] == [2, 5, 0]
    assert set(harness.values(BudgetReached, "workflow")) == {"w", "(none)"}
    assert (
        explain(harness.state, who, cost(1, tokens=1), "local", harness.now_ms).code
        == "BUDGET_EXCEEDED"
    )


@pytest.mark.parametrize("hold_ms", [0, MINUTE])
@pytest.mark.parametrize(
    ("settlement", "expected"),
    [
        ({}, [1, 400]),
        ({"measured": True, "used": cost(tokens=5000)}, [1, 5000]),
        ({"has_usage": True, "usage": cost(input_tokens=5, cache_read_tokens=50)}, [1, 55]),
        ({"has_usage": True}, [0, 0]),
        ({"feedback": Feedback(rate_limited=1)}, [0, 0]),
    ],
)
def test_permit_is_billed_once(hold_ms, settlement, expected):
    harness = Harness(*setup(budgets={"api_quota.llm": "9/day", "tokens.llm": "400/day"}))
    harness.submit(*[AcquirePermit(WHO, "p", cost(1, tokens=400), hold_ms=hold_ms)] * 2)
    harness.submit(*[SettlePermit(NAME, "p", **settlement)] * 2)
    harness.advance(HOUR)
    assert spent(harness.state, "org") == expected
    assert not harness.state.meters.active


def metered():
    harness = ThrottleHarness()
    harness.submit(*setup(budgets={"tokens": "1000/day"}))
    return harness


def report(holder, **tokens):
    holder.request_tokens(
        billing=MeterReading(True, **{key: cost(tokens=n) for key, n in tokens.items()})
    )
    return spent(holder.harness.state, "org")[0]


def test_only_a_holders_own_estimates_of_this_period_are_refunded():
    harness = metered()
    one, other = Holder(harness, WHO), Holder(harness, WHO)
    assert report(one, reported=100, estimated=500) == 600
    assert report(other, confirmed_reported=900, confirmed_estimated=900) == 600
    assert report(one, reported=0, estimated=400) == 500
    harness.advance(DAY)
    assert report(other, estimated=300) == 300
    assert report(one, reported=150) == 300
    harness.assert_replays()


def test_client_without_a_meter_is_bound_by_its_grants():
    harness = metered()
    holder, granted, calls = Holder(harness, WHO), (), 0
    order = {"need": cost(1, tokens=100), "want": cost(50, tokens=5000)}
    while (outcome := harness.submit(holder.command(used=granted, **order))).status == DONE:
        granted = holder.record.granted
        calls += dict(granted)["requests"]
    assert (calls, code_of(outcome)) == (10, "BUDGET_EXCEEDED")
    assert outcome.rejection.number("renews_at_ms") == DAY
    harness.assert_replays()


def test_retired_meter_is_kept_for_a_week_not_counting_outages():
    harness = Harness(*setup(budgets={"tokens": "99/month"}))
    reading = MeterReading(itemized=True, reported=cost(1, tokens=7))
    harness.submit(DrawRate(WHO, "limiter", 1, cost(1), billing=reading))
    harness.advance(6 * DAY)
    harness.submit_at(harness.now_ms + 3 * DAY, TakeLead("r1", 3 * DAY))
    harness.advance(HOUR)
    assert list(harness.state.meters.retired) == [(NAME, "limiter")]
    harness.advance(2 * DAY)
    harness.advance(MINUTE)
    assert not harness.state.meters.retired
    assert spent(harness.state, "org") == [7]


def test_a_lost_holder_is_charged_its_progress_and_not_its_hold():
    harness = ThrottleHarness(rate(1000))
    harness.submit(set_quota("a", budgets={"tokens": "1000000/day"}))
    running, fresh = Holder(harness, WHO), Holder(harness, WHO)
    held = cost(1, output_tokens=64_000)
    start = cost(1, output_tokens=250)
    for holder in running, fresh:
        holder.request_tokens(
            need=cost(1), billing=MeterReading(True, need=held, want=held, start=start)
        )
    progress = cost(0, output_tokens=900)
    running.request_tokens(billing=MeterReading(True, keep=held, start=start, accrued=progress))
    harness.restart()
    harness.advance(MINUTE)
    assert spent(harness.state, "a") == [900 + 250]
    harness.assert_replays()


def test_cautious_estimates_make_calls_wait_but_reject_none():
    harness = ThrottleHarness(rate(1000))
    harness.submit(set_quota("a", budgets={"tokens": "1000/day"}))
    held = cost(1, output_tokens=5000)
    reading = MeterReading(True, need=held, want=held, least=cost(1, output_tokens=100))
    assert Holder(harness, WHO).request_tokens(need=cost(1), billing=reading).granted
    assert (
        Holder(harness, WHO).request_tokens(need=cost(1), billing=reading).reason == "BUDGET_HELD"
    )


def test_a_budget_admits_calls_to_a_provider_without_limits():
    harness = ThrottleHarness()
    assert code_of(harness.acquire(who=WHO)) == "UNKNOWN_RATE_LIMIT"
    harness.submit(set_quota("a", budgets={"tokens": "1000/day"}))
    holder = Holder(harness, WHO)
    assert holder.request_tokens(
        need=cost(1, tokens=100), want=cost(9, tokens=900), sleep=True
    ).granted
    assert harness.why(who=WHO) is None
    holder.report(rate_limited=1, retry_after_ms=5000)
    assert not harness.admits(who=WHO, wait=True, sleep=True)
    harness.advance(MINUTE)
    assert harness.admits(1, 10, who=WHO)
    harness.advance(HOUR)
    assert not harness.state.throttle.providers
    harness.assert_replays()


@pytest.mark.parametrize("scope", ["quota:north", "each_agent:north", "agent:north_1"])
def test_a_limit_changes_nothing_for_callers_that_it_does_not_cover(scope):
    def answers():
        callers = (caller(f"{team}_1", team) for team in ("south", "idle"))
        misspelt = replace(caller("soth_1", "soth"), is_type_explicit=True)
        return [harness.acquire(who=each).rejection for each in (*callers, misspelt)]

    harness = ThrottleHarness()
    budgeted = (set_quota(team, budgets={"tokens": "1000/day"}) for team in ("north", "south"))
    harness.submit(*budgeted, set_quota("idle"))
    before = answers()
    assert [each and each.code for each in before] == [None, "UNKNOWN_RATE_LIMIT", "UNKNOWN_QUOTA"]
    harness.submit(SetRateLimit(NAME, scope, LimitSpec((rate(1),))))
    assert answers() == before
    assert [harness.admits(who=caller("south_1", "south")) for _ in range(2)] == [True, True]
    assert [harness.admits(who=caller("north_1", "north")) for _ in range(2)] == [True, False]
    harness.assert_replays()
