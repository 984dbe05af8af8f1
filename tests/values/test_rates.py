"""Rates with a period, alone and as resource amounts and quota limits."""

import asyncio

import pytest

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.client.model.budgets import format_budgets
from raftalloc.client.model.patches.quota_settings import parse_quota_patch
from raftalloc.client.model.patches.quotas import apply_quota_patch
from raftalloc.client.model.quotas import parse_quota_node
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.values.quantities import parse_amount
from raftalloc.values.rates import Rate, parse_rate


@pytest.mark.parametrize(
    ("text", "count", "seconds"),
    [
        ("600/min", 600, 60),
        ("10/s", 10, 1),
        ("1000/hour", 1000, 3600),
        ("10000/day", 10_000, 86_400),
        ("100/5m", 100, 300),
        ("1/90s", 1, 90),
    ],
)
def test_rates_round_trip(text, count, seconds):
    rate = parse_rate(text, field="requests")
    assert rate == Rate(count, 1000 * seconds)
    assert str(rate) == text


@pytest.mark.parametrize(
    "text",
    [
        600,
        None,
        "",
        "600",
        "/s",
        "0/s",
        "-1/s",
        "0.5/s",
        "1/0s",
        "1/999ms",
        "1/25h",
        "1/week",
        "1/s/s",
        f"{10**12 + 1}/s",
        "9" * 50 + "/s",
        "1/\x1b[2J",
    ],
)
def test_invalid_rates_name_the_field_and_a_remedy(text):
    with pytest.raises(InvalidRequest) as raised:
        parse_rate(text, field="requests")
    assert raised.value.field == "requests"
    assert raised.value.remedy
    assert str(raised.value).isprintable()


@pytest.mark.parametrize(
    ("kind", "text", "units"),
    [
        ("api_quota", "1000/hour", 16_666),
        ("api_quota.openai", "10/s", 600_000),
        ("query_capacity", "600/min", 10_000),
        ("query_capacity", "10000/day", 115),
    ],
)
def test_amounts_round_down_to_the_unit_of_their_kind(kind, text, units):
    assert parse_amount(kind, text, field="resources") == units


@pytest.mark.parametrize(
    ("kind", "text"), [("cpu", "4/s"), ("query_capacity", "1/day"), ("api_quota", f"{10**12}/s")]
)
def test_unrepresentable_amounts_are_rejected(kind, text):
    with pytest.raises(InvalidRequest):
        parse_amount(kind, text, field="resources", allow_zero=True)


def test_long_periods_in_limits_become_budgets():
    limits = {
        "cpu": 2,
        "api_quota": "10000/day",
        "api_quota.a": "600/min",
        "query_capacity": "1000/hour",
    }
    quota = parse_quota_node("team", {"limits": limits, "budgets": {"gpu": "1h/week"}})
    assert dict(quota.limits) == {
        "cpu": 2000,
        "api_quota": 10_000_000,
        "api_quota.a": 600_000,
        "query_capacity": 1_000_000,
    }
    assert format_budgets(quota.allowance.budgets) == {
        "api_quota": "10000/day,preempt",
        "gpu": "1h/week",
        "query_capacity": "1000/1h,preempt",
    }


def test_cap_keeps_the_warnings_of_the_budget_it_replaces():
    quota = parse_quota_node("team", {"budgets": {"api_quota": "5/hour,warn=50%"}})
    apply_quota_patch(quota, parse_quota_patch("team", {"limits": {"api_quota": "7/hour"}}))
    assert format_budgets(quota.allowance.budgets) == {"api_quota": "7/1h,preempt,warn=50%"}


@pytest.mark.parametrize("keys", [("limits", "budgets"), ("agent_limits",), ("nominal",)])
def test_duplicate_or_unenforceable_caps_are_rejected(keys):
    with pytest.raises(InvalidRequest) as raised:
        parse_quota_node("team", {key: {"api_quota": "10/day"} for key in keys})
    assert raised.value.field == f"{keys[0]}.api_quota"


def test_ten_hourly_requests_fit_a_daily_quota(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=tmp_path) as manager:
            await manager.register_node("llm", {"api_quota": "50000/hour"}, provider=True)
            await manager.set_quota("analyzer", {"cpu": 16, "api_quota": "10000/day"})
            request = ResourceRequest(
                agent_id="analyzer_01",
                workflow_id="audit",
                resources={"api_quota": "1000/hour"},
                duration=3600,
            )
            allocations = [await manager.allocate_resources(request) for _ in range(11)]
            assert [each.success for each in allocations] == [True] * 10 + [False]
            (budget,) = (await manager.get_quota_usage("analyzer")).api_quota.budgets
            assert budget.budget == "10000/day,preempt"
            assert budget.spent + budget.committed == pytest.approx(10_000, rel=0.01)

    run(scenario())


def test_caps_are_changed_and_removed_by_period(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=tmp_path) as manager:
            own = "70/2h,preempt"
            await manager.set_quota("team", {}, budgets={"api_quota": own})
            for limits, caps in [
                ({"api_quota": "10000/day"}, ["10000/day,preempt"]),
                ({"api_quota": "500/hour"}, ["10000/day,preempt", "500/1h,preempt"]),
                ({"api_quota": "none/hour"}, ["10000/day,preempt"]),
                ({"api_quota": f"{10**12}/day"}, [f"{10**12}/day,preempt"]),
                ({"cpu": 1}, [f"{10**12}/day,preempt"]),
                ({"api_quota": None}, []),
                ({"api_quota": "9/day"}, ["9/day,preempt"]),
                ({"api_quota": 500}, ["9/day,preempt"]),
            ]:
                usage = await manager.set_quota("team", limits)
                assert {each.budget for each in usage.budgets} == {own, *caps}

    run(scenario())


def test_replacing_the_budgets_keeps_a_cap():
    quota = parse_quota_node("team", {"limits": {"api_quota": "7/day"}})
    apply_quota_patch(quota, parse_quota_patch("team", {"budgets": {}}))
    apply_quota_patch(quota, parse_quota_patch("team", {"budgets": {"gpu": "1h/day"}}))
    assert format_budgets(quota.allowance.budgets) == {
        "api_quota": "7/day,preempt",
        "gpu": "1h/day",
    }


@pytest.mark.slow
def test_allocation_without_a_duration_ends_at_the_cap(run, tmp_path):
    async def call_forever(limiter):
        while True:
            await limiter.acquire()

    async def scenario():
        async with ResourceManager(data_dir=tmp_path) as manager:
            await manager.register_node("db", {"query_capacity": 100}, provider=True)
            await manager.set_queue(grace="100ms")
            await manager.set_quota("analyzer", {"query_capacity": "10/hour"})
            request = ResourceRequest(agent_id="analyzer_01", resources={"query_capacity": 10})
            limiter = (await manager.allocate_resources(request)).rate_limiter()
            with pytest.raises(Rejected, match="has already ended"):
                await asyncio.wait_for(call_forever(limiter), 20)

    run(scenario())
