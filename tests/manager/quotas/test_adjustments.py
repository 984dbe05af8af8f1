"""Quota adjustment rules through the manager, embedded and on a cluster."""

import pytest

from raftalloc import ResourceRequest
from raftalloc.errors import InvalidRequest


def test_rule_raises_the_limit_for_a_pending_request_until_removed(run, make):
    async def scenario():
        async with make() as manager:
            await manager.register_node("of-adjustments", {"cpu": 8})
            await manager.set_quota("grows", {"cpu": 1}, weight=2)
            rule = "waiting>1: limit+100%, cooldown=1h"
            usage = await manager.set_quota_rule("grows", "busy", rule)
            assert (usage.adjustments[0].rule, usage.adjustments[0].steps) == (rule, 0)
            for number in range(2):
                request = ResourceRequest(
                    agent_id=f"grows_{number}", resources={"cpu": 1}, duration="1m", wait="1m"
                )
                assert (await manager.allocate_resources(request)).success
            usage = await manager.get_quota_usage("grows")
            (busy,) = usage.adjustments
            assert (usage.cpu.used, usage.cpu.limit, usage.weight) == (2, 2, 2)
            assert (busy.steps, busy.until) == (1, None)
            assert busy.fired_at is not None
            assert (await manager.remove_quota_rule("grows", "busy")).cpu.limit == 1
            with pytest.raises(InvalidRequest, match="the quota has no rules"):
                await manager.remove_quota_rule("grows", "busy")

    run(scenario())
