"""Bursts, budgets and delegation through the manager, embedded and on a cluster."""

from datetime import timedelta
from typing import Any

import pytest

from raftalloc import ResourceManager, ResourceRequest, Terms
from raftalloc.errors import Rejected


def test_quota_usage_reports_burst_and_overrun_times(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("m1", {"cpu": 8})
            await manager.set_queue(reclaim="own")
            rules: dict[str, Any] = {
                "burst_allowance": 2,
                "burst_period": "1h",
                "grace_period": "10m",
            }
            before = await manager.set_quota("team", {"cpu": 2}, **rules)
            assert (before.burst_left, before.burst_until) == (timedelta(hours=1), None)
            for number in range(3):
                request = ResourceRequest(agent_id=f"team_{number}", resources={"cpu": 1})
                assert (await manager.allocate_resources(request)).success
            bursts = await manager.get_quota_usage("team")
            assert bursts.burst_until is not None
            assert bursts.burst_left <= timedelta(hours=1)
            assert bursts.overrun_at is None
            lowered = await manager.set_quota("team", {"cpu": 1})
            assert lowered.overrun_at is not None
            assert lowered.overrun_at < bursts.burst_until

    run(scenario())


async def can_spend(manager: ResourceManager, token: str, cpu: int, duration: str) -> bool:
    """Return whether a request with this budget token is granted."""
    request = ResourceRequest(
        agent_id="child_1",
        agent_type="boss",
        resources={"cpu": cpu},
        duration=duration,
        terms=Terms(budget_token=token),
    )
    return (await manager.allocate_resources(request)).success


def test_delegated_budget_is_charged_by_token_and_reported(run, make):
    async def scenario():
        async with make() as manager:
            await manager.register_node("of-budgets", {"cpu": 8})
            await manager.set_quota("boss", {}, budgets={"cpu": "10h/day"})
            parent = await manager.delegate_budget("boss_1", {"cpu": "4h"}, ttl="1h")
            child = await manager.delegate_budget(
                "boss_2", {"cpu": "1h"}, agent_type="boss", parent_token=parent.token
            )
            assert await can_spend(manager, child.token, 2, "30m")
            assert not await can_spend(manager, child.token, 1, "1m"), (
                "the child delegation is exhausted"
            )
            assert not await can_spend(manager, parent.token, 2, "100m"), "3 hours are left"
            assert await can_spend(manager, parent.token, 1, "1h")
            parent_usage, child_usage = (await manager.get_quota_usage("boss")).delegations
            assert (parent_usage.id, parent_usage.parent_id, parent_usage.agent_id) == (
                parent.id,
                0,
                "boss_1",
            )
            assert (parent_usage.given, parent_usage.left, parent_usage.allocations_count) == (
                {"cpu": 4},
                {"cpu": 2},
                1,
            )
            assert (child_usage.id, child_usage.parent_id) == (child.id, parent.id)
            assert (child_usage.given, child_usage.left, child_usage.allocations_count) == (
                {"cpu": 1},
                {"cpu": 0},
                1,
            )
            assert child_usage.expires_at == parent_usage.expires_at, (
                "a child cannot outlive its parent"
            )

            with pytest.raises(Rejected) as caught:
                await manager.delegate_budget("boss_1", {"cpu": "7h"})
            assert caught.value.code == "BUDGET_EXCEEDED"
            await manager.return_budget(parent)
            assert not await can_spend(manager, parent.token, 1, "1m")
            assert all(each.ended for each in (await manager.get_quota_usage("boss")).delegations)

    run(scenario())
