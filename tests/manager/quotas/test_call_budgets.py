"""Bills and budgets of limiter calls, through the manager."""

import pytest

from raftalloc import CallOutcome, InvalidRequest, Rejected, TokenUsage

PRICES = {"openai": {"input_tokens": 3, "output_tokens": 15, "cache_read_tokens": 0.3}}


async def refusal(limiter, **call):
    with pytest.raises(Rejected) as caught:
        await limiter.acquire(**call)
    return caught.value


@pytest.mark.slow
def test_budgets_refuse_calls(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.set_rate_limit("openai", requests="6000/min")
            await manager.set_quota("research", {}, budgets={"api_quota.openai": "10/5h"})
            limiter = manager.rate_limiter("openai", agent_id="research_1")
            permits = [await limiter.acquire() for _ in range(10)]
            error = await refusal(limiter)
            (budget,) = (await manager.get_quota_usage("research")).budgets
            assert (error.code, budget.spent, budget.left) == ("BUDGET_EXCEEDED", len(permits), 0)
            assert error.numbers["renews_at_ms"] == round(budget.renews_at.timestamp() * 1000)

            await manager.set_quota("research", {}, budgets={}, workflow_budgets={"cost": 1})
            looping, other = (
                manager.rate_limiter("openai", agent_id="research_1", workflow_id=name)
                for name in "ab"
            )
            call = {"model": "big one", "output_tokens": 40_000}
            error = await refusal(looping, **call)
            assert error.code == "UNPRICED_MODEL"
            assert "openai:output_tokens=PRICE --model 'big one'" in error.message
            await manager.update_prices(token_rates={"openai": {"big one": PRICES["openai"]}})
            (await looping.acquire(**call)).settle(output_tokens=100_000)
            assert (await refusal(looping, **call)).field == "caller.workflow_id"
            (await other.acquire(**call)).settle()
            usage = await manager.get_quota_usage("research")
            assert [(each.workflow, each.spent) for each in usage.workflow_budgets] == [
                ("a", 1.5),
                ("b", 0.6),
            ]

    run(scenario())


@pytest.mark.slow
def test_reports_and_budgets_follow_the_bill(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.set_rate_limit("openai", requests="6000/min")
            await manager.set_prices({}, token_rates=PRICES)
            await manager.set_quota("research", {}, budgets={"cost": "500/5h"})
            limiter = manager.rate_limiter("openai", agent_id="research_1", workflow_id="audit")

            async def call(**settlement):
                permit = await limiter.acquire(model="m", input_tokens=50, output_tokens=64_000)
                permit.settle(**settlement)
                return permit

            async def assert_cost(total, estimated):
                (group,) = (await manager.analyze_cost("workflow")).groups
                (budget,) = (await manager.get_quota_usage("research")).budgets
                assert (group.group, group.incomplete) == ("audit", False)
                assert (group.total, budget.spent, group.estimated) == pytest.approx(
                    (total, total, estimated)
                )

            await call(outcome=CallOutcome.FAILURE, usage=TokenUsage())
            for _ in range(20):
                await call(usage=TokenUsage(50, 200, cache_read=100_000))
            await assert_cost(0.663, 0)
            late = await call(usage=TokenUsage(output=100_000, estimated=True))
            await assert_cost(2.163, 1.5)
            late.amend(usage=TokenUsage(output=1000))
            late.amend(usage=TokenUsage())
            await assert_cost(0.678, 0)

            rows = (await manager.usage_report("agent", since="1h")).api_usage
            assert {(each.group, each.model) for each in rows} == {("research_1", "m")}
            assert [each.count for each in rows] == [21, 1000, 5000, 2_000_000]
            trends = {
                each.metric: sum(each.values) for each in (await manager.analyze_trends()).trends
            }
            assert (trends["api_requests"], trends["api_tokens"]) == (21, 2_006_000)
            (forecast,) = (await manager.analyze_forecast()).budgets
            assert (forecast.unit, forecast.left_hours) == ("cost", pytest.approx(499.322))

            await manager.update_prices(
                token_rates={"openai": {"output_tokens": 0}}, effective="in 1h"
            )
            await assert_cost(0.678, 0)
            await manager.update_prices(token_rates={"openai": {"output_tokens": 30}})
            assert len((await manager.get_prices()).token_rates) == 5
            await assert_cost(0.678, 0)
            await call(usage=TokenUsage(output=1000))
            await assert_cost(0.708, 0)

    run(scenario(), timeout=120)


@pytest.mark.parametrize("count", [-1, 1.5, float("nan"), "7", None, True, 10**13])
def test_malformed_usage_is_rejected(count):
    with pytest.raises(InvalidRequest, match="cache_read"):
        TokenUsage(cache_read=count)
