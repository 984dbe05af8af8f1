"""Which events and tokens become alerts, on an embedded replica."""

import asyncio
import json
from contextlib import suppress

import pytest

from raftalloc import CallOutcome, ResourceManager, TokenUsage
from raftalloc.api.v1 import fleet_pb2
from raftalloc.errors import RateLimited, Rejected
from raftalloc.integrations.webhook.exporter import WebhookExporter
from tests.integrations.export.scenarios import ShiftedClock, export, read_log
from tools.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def run_scenario(run, chat, tmp_path):
    """Run a scenario with a manager, and a function that exports once and returns the alerts."""

    async def main(scenario):
        config = tmp_path / "cluster.toml"
        config.write_text("[fleet]\nheartbeat_timeout_ms = 500\n")
        async with ResourceManager(
            config, data_dir=tmp_path / "data", timeout=WAIT_TIMEOUT_S
        ) as manager:

            async def alerts(days_later=0):
                await manager.get_quota_usage("root")  # This reports the calls first.
                clock = ShiftedClock(24 * days_later)
                await export(WebhookExporter(manager.client, chat.url, None, clock))
                return chat.take_alerts()

            await manager.set_prices({"cpu": 1}, token_rates={"llm": {"input_tokens": 1}})
            assert await alerts() == []
            await scenario(manager, alerts)

    return lambda scenario: run(main(scenario))


async def call(manager, team, cost, **options):
    usage = TokenUsage(input=round(cost * 1_000_000))
    permit = await manager.rate_limiter("llm", agent_type=team, **options).acquire(usage=usage)
    permit.settle(usage=usage)
    await manager.get_quota_usage("root")


async def refuse(manager, team, cost, **options):
    with pytest.raises(Rejected, match="budget"):
        await call(manager, team, cost, **options)


async def until_logged(manager, event_type, count):
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while len(await read_log(manager.client, event_type)) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


def pick(alerts, *names):
    return [tuple(alert[name] for name in names) for alert in alerts]


def test_each_warning_of_a_budget_is_reported_with_its_amounts(run_scenario, chat):
    async def scenario(manager, alerts):
        await manager.set_quota("acme", budgets={"cost": "10/30d"})
        for count, cost in enumerate((8.5, 1.1, 0.4), 1):
            await call(manager, "acme", cost)
            await until_logged(manager, "BudgetReached", count)
        assert pick(await alerts(), "type", "quota", "percent", "spent", "amount", "period") == [
            ("budget_reached", "acme", percent, spent, 10, "30d")
            for percent, spent in ((80, 8.5), (95, 9.6), (100, 10))
        ]
        ((_, body),) = chat.posts
        assert json.loads(body)["text"].splitlines()[0] == (
            "Quota `acme` has used 80% of its `cost` budget: 8.5 of 10/30d is spent."
        )
        assert await alerts() == []

    run_scenario(scenario)


@pytest.mark.parametrize("period", ["month", "30d"])
def test_only_the_first_refusal_of_a_budget_is_reported(run_scenario, period):
    async def scenario(manager, alerts):
        await manager.register_node("box", {"cpu": 4})
        for team in "acme", "research":
            await manager.set_quota(team, budgets={"cost": f"0.7/{period}"})
        await call(manager, "acme", 0.5)
        await refuse(manager, "acme", 0.5)
        await refuse(manager, "acme", 0.4)
        with pytest.raises(Rejected, match="budget"):
            await manager.acquire(cpu=4, agent_type="research", duration="1h")
        first, second = await alerts()
        assert pick([first], "type", "quota", "requested", "left", "amount", "period") == [
            ("budget_refused", "acme", 0.5, 0.2, 0.7, period)
        ]
        assert second["quota"] == "research"
        await refuse(manager, "acme", 0.3)
        assert await alerts() == []
        await manager.set_quota("acme", budgets={"cost": f"0.8/{period}"})
        await refuse(manager, "acme", 0.6)
        assert pick(await alerts(), "amount") == [(0.8,)]

    run_scenario(scenario)


def test_wait_for_a_budget_of_the_quota_counts_as_a_refusal(run_scenario, chat):
    async def scenario(manager, alerts):
        await manager.register_node("box", {"cpu": 4})
        budgets = {"cpu": "10h/30d"}
        await manager.set_quota("acme", budgets=budgets)
        await manager.set_quota("users", budgets={"cpu": "99h/30d"}, workflow_budgets=budgets)
        for team in "acme", "users":
            await manager.acquire(cpu=1, agent_type=team, duration="6h")
            for _ in range(2):
                with pytest.raises(Rejected, match="budget"):
                    await manager.acquire(cpu=1, agent_type=team, duration="6h", wait="0.1s")
        assert len(await read_log(manager.client, "Queued")) == 4
        assert pick(await alerts(), "type", "quota", "requested", "amount") == [
            ("budget_refused", "acme", None, 10)
        ]
        assert b"has made a request wait. Now " in chat.posts[0][1]

    run_scenario(scenario)


def test_budgets_of_workflows_are_not_reported(run_scenario):
    async def scenario(manager, alerts):
        await manager.set_quota("acme", workflow_budgets={"cost": "1/30d"})
        await call(manager, "acme", 0.9, workflow_id="user-1")
        await until_logged(manager, "BudgetReached", 1)
        await refuse(manager, "acme", 0.5, workflow_id="user-1")
        assert await alerts() == []

    run_scenario(scenario)


def test_blocked_provider_is_reported_again_only_after_it_resumed(run_scenario):
    async def block(manager, agent_id, count):
        limiter = manager.rate_limiter("llm", agent_id=agent_id)
        permit = await limiter.acquire()
        permit.settle(outcome=CallOutcome.BILLING_ERROR, reason="insufficient_quota")
        with suppress(RateLimited):
            await limiter.acquire()
        await until_logged(manager, "ProviderBlocked", count)

    async def scenario(manager, alerts):
        await manager.set_rate_limit("llm", requests="600/min")
        for count in 1, 2:
            await block(manager, f"agent_{count}", count)
            expected = [("provider_blocked", "llm", "insufficient_quota")]
            assert pick(await alerts(), "type", "provider", "error") == expected
            await manager.resume_provider("llm")

    run_scenario(scenario)


def test_lost_node_and_its_reservation_are_reported_once(run_scenario):
    async def scenario(manager, alerts):
        await manager.register_node("box", {"cpu": 4})
        reservation = await manager.reserve_resources("demo", "+2h", "1h", {"cpu": 4})
        await manager.register_node("box", {"cpu": 4}, static=False)
        await until_logged(manager, "ReservationAtRisk", 1)
        lost, at_risk = await alerts()
        assert pick([lost], "type", "node_id") == [("node_lost", "box")]
        assert pick([at_risk], "type", "reservation_id", "reason") == [
            ("reservation_at_risk", reservation.id, "NODE_LOST")
        ]
        assert await alerts() == []
        await reservation.cancel()
        await manager.register_node("box", {"cpu": 4})
        await manager.cordon("box")
        await manager.register_node("box", {"cpu": 4}, static=False)
        await until_logged(manager, "NodeContactChanged", 1)
        await manager.uncordon("box")
        (node,) = (await manager.client.fleet.list_nodes(fleet_pb2.ListNodesRequest())).nodes
        assert node.state == node.STATE_LOST
        assert pick(await alerts(), "type") == [("node_lost",)]

    run_scenario(scenario)


def test_token_is_reported_once_as_it_enters_its_last_week(run_scenario):
    async def scenario(manager, alerts):
        tokens = {}
        for principal, ttl in ("short", "24h"), ("week", "7d"), ("acme", "9d"), ("gone", "9d"):
            await manager.bind_role(principal, "agent")
            tokens[principal] = await manager.issue_token(principal, ttl=ttl)
        await manager.revoke_token(tokens["gone"].id)
        assert await alerts(days_later=1) == []
        expected = [("key_expiring", "acme", tokens["acme"].id)]
        assert pick(await alerts(days_later=3), "type", "principal", "token_id") == expected
        assert await alerts(days_later=4) == []

    run_scenario(scenario)
