"""Merging quota updates, warnings, and the match of agents to quotas."""

import asyncio
from datetime import timedelta

import pytest

from raftalloc import Rejected, ResourceManager, ResourceRequest
from raftalloc.api.v1 import quotas_pb2
from raftalloc.api.v1.quotas_pb2 import ApplyQuotasRequest
from raftalloc.client.stubs import quotas
from raftalloc.core.model.commands import Allocate, SetQuota, SwitchRules
from raftalloc.core.quota.agent_types import match_agent_type
from tests.core.support.harness import Harness


@pytest.fixture
def session(tmp_path, run):
    async def use(scenario):
        async with ResourceManager(data_dir=str(tmp_path / "data")) as manager:
            await manager.register_node("box", {"cpu": 100, "disk.ssd": 10})
            await scenario(manager)

    return lambda scenario: run(use(scenario))


def limits(usage):
    return {kind: each.limit for kind, each in usage.items() if each.limit is not None}


def test_update_keeps_omitted_settings(session):
    async def scenario(manager):
        await manager.set_quota("team", {})
        resources = {"cpu": 8, "memory": 4, "api_quota": "70/day"}
        await manager.set_quota("a", resources, parent="team", nominal={"cpu": 2})
        usage = await manager.update_quota(
            "a", {"CPU": 9, "memory": None}, nominal={"gpu": 1}, budgets={"api_quota": "99/week"}
        )
        assert (limits(usage), usage.parent) == ({"cpu": 9, "api_quota": 70}, "team")
        assert (usage.cpu.nominal, usage.gpu.nominal, len(usage.budgets)) == (2, 1, 2)
        usage = await manager.update_quota("a", {"api_quota": "none"})
        assert (limits(usage), len(usage.budgets)) == ({"cpu": 9}, 1)
        with pytest.raises(Rejected, match="typo"):
            await manager.update_quota("typo", {"cpu": 1})

    session(scenario)


def test_concurrent_updates_lose_nothing(session):
    async def scenario(manager):
        await manager.set_quota("a", {})
        stale, _ = await quotas.preview_edit(manager.client.quotas, "a", {"limits": {"gpu": 1}})
        await manager.set_quota("a", {"cpu": 1})
        with pytest.raises(Rejected) as caught:
            await manager.client.quotas.apply_quotas(ApplyQuotasRequest(nodes=[stale]))
        assert caught.value.code == "QUOTA_CHANGED"
        kinds = ("memory", "gpu", "cache", "network")
        await asyncio.gather(*(manager.update_quota("a", {kind: 1}) for kind in kinds))
        assert limits(await manager.get_quota_usage("a")).keys() == {"cpu", *kinds}

    session(scenario)


@pytest.mark.parametrize(
    ("agent", "derived", "expected"),
    [
        ("risk_eu_agent", "risk_eu_agent", "risk_eu"),
        ("risk-02", "risk-02", "risk"),
        ("risk.us_1", "risk.us", "risk"),
        ("risk_1", "risk", "risk"),
        ("risky", "risky", "risky"),
        ("root_cause", "root_cause", "root_cause"),
    ],
)
def test_longest_configured_prefix_matches_from_rules_2(agent, derived, expected):
    harness, command = Harness(rules=1), Allocate(agent, derived, "", 2, ())
    harness.submit_at(1000, *(SetQuota(name, "", ()) for name in ("risk", "risk_eu", "risk_1")))
    assert match_agent_type(harness.state, command, "") == command
    harness.submit_at(1001, SwitchRules(2))
    assert match_agent_type(harness.state, command, "").agent_type == expected
    assert match_agent_type(harness.state, command, derived) == command


@pytest.mark.slow
def test_batches_reservations_and_rate_limits_follow_quota_changes(session):
    async def scenario(manager):
        async def granted():
            batch = [ResourceRequest(agent_id="risk_bot", resources={"cpu": 1})] * 16
            allocations = [each for each in await manager.allocate_many(batch) if each.success]
            await asyncio.gather(*(each.release() for each in allocations))
            return len(allocations)

        assert await granted() == 16
        await manager.set_quota("risk", {"cpu": 10})
        assert await granted() == 10
        start = (await manager.get_utilization_metrics()).at + timedelta(hours=1)
        booking = await manager.reserve_resources("w", start, 60, {"cpu": 11}, agent_id="risk_bot")
        assert booking.refusal.code == "QUOTA_EXCEEDED"
        await manager.set_rate_limit("llm", requests="60/min", quota="risk")
        async with manager.rate_limiter("llm", agent_id="risk_bot").acquire():
            pass  # A caller that no limit covers is rejected.
        await manager.client.quotas.delete_quota(quotas_pb2.DeleteQuotaRequest(agent_type="risk"))
        assert await granted() == 16

    session(scenario)


def test_retry_is_recognized_after_its_match_changes(session):
    async def scenario(manager):
        request = ResourceRequest(agent_id="risk_bot_1", resources={"cpu": 1}, idempotency_key="k")
        first = await manager.allocate_resources(request)
        await manager.set_quota("risk", {})
        assert (await manager.allocate_resources(request)).id == first.id

    session(scenario)
