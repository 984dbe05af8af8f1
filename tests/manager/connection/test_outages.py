"""Termination, reservation risk and imposed ends through the public API."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from raftalloc import ResourceRequest
from raftalloc.api.v1 import allocator_pb2, fleet_pb2, usage_pb2
from raftalloc.errors import Forbidden, InvalidRequest

pytestmark = pytest.mark.slow

REQUEST = ResourceRequest(agent_id="a", workflow_id="w", resources={"cpu": 1})


def test_only_an_operator_can_terminate_and_must_give_a_reason(embedded, monkeypatch):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 8})
            first, second = [await manager.allocate_resources(REQUEST) for _ in range(2)]
            for reason in (" ", "x" * 257, "two\nlines"):
                with pytest.raises(InvalidRequest, match="reason"):
                    await manager.terminate(first.id, reason=reason)
            await manager.terminate(first.id, reason="runaway job")
            await first.wait_lost()
            assert first.lost.code == "TERMINATED"
        monkeypatch.setenv("RAFTALLOC_ROLES_OPERATOR", "alice")
        async with embedded() as manager:
            with pytest.raises(Forbidden, match=r"\[roles\] operator"):
                await manager.terminate(second.id, reason="not allowed")

    asyncio.run(scenario())


def test_replies_state_imposed_ends_and_risk(embedded):
    async def scenario():
        async with embedded() as manager:
            assert (await manager.set_queue(lost_timeout=90)).lost_timeout == 90
            await manager.register_node("n1", {"cpu": 8})
            now_ms = (await manager.client.usage.utilization(usage_pb2.UtilizationRequest())).at_ms
            start = datetime.fromtimestamp(now_ms // 1000, UTC) + timedelta(days=30)
            reservation = await manager.reserve_resources("audit", start, 3600, {"cpu": 8})
            allocator, message = manager.client.allocator, REQUEST.to_message()
            batch = allocator_pb2.AllocateBatchRequest(requests=[message] * 2)
            replies = [
                await allocator.allocate(message),
                *(await allocator.allocate_batch(batch)).responses,
            ]
            assert [each.granted.imposed_end_ms for each in replies] == [
                start.timestamp() * 1000
            ] * 3
            await manager.client.fleet.drain(fleet_pb2.DrainRequest(node_id="n1"))
            await reservation.refresh()
            assert (reservation.state, reservation.risk_reason) == ("BOOKED", "DRAINED")

    asyncio.run(scenario())
