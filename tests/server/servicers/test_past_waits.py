"""The explanation of a finished wait keeps to the caller's scope."""

import asyncio

from raftalloc.api.v1 import allocator_pb2
from tests.server.auth.support import HOUR_MS, request, run, two_tenants
from tools.bench.support.harness import release


def test_tenant_learns_the_cause_of_its_wait_but_not_another_tenants_holder():
    async def scenario(harness):
        risk, trading = await two_tenants(harness)
        held = await trading.allocator.allocate(request("trading", 32_000))
        waiting = await risk.allocator.allocate(request("risk", wait_ms=HOUR_MS))
        await asyncio.sleep(0.005)
        await trading.allocator.release(release(held.granted.allocations[0]))
        question = allocator_pb2.ExplainRequest(request_id=waiting.queued.request_id)
        wait = (await risk.allocator.explain(question)).decision.wait
        assert wait.outcome == "GRANTED"
        assert wait.cause == "free cpu"
        assert "trading" not in str(wait)
        (shortage,) = (await harness.admin.allocator.explain(question)).decision.wait.shortages
        assert [holder.agent_id for holder in shortage.holders.agents] == ["trading-agent"]

    run(scenario)
