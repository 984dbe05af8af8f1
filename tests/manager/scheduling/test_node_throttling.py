"""Node throttling through the public API of an embedded replica."""

import asyncio

import pytest

from raftalloc import Priority, ResourceRequest, SyncResourceManager
from raftalloc.api.v1 import fleet_pb2, queue_pb2
from raftalloc.errors import InvalidRequest
from raftalloc.service.leader import heartbeats


def request(**options):
    return ResourceRequest(agent_id="a", workflow_id="w", resources={"cpu": 1}, **options)


async def report(manager, share):
    """Send a heartbeat and return the node once its load is recorded."""
    fleet, use = manager.client.fleet, fleet_pb2.NodeUse(node_id="n1", shares={"cpu": share})
    await fleet.heartbeat(fleet_pb2.HeartbeatRequest(node_ids=["n1"], measured=[use]))
    while True:
        (node,) = (await fleet.list_nodes(fleet_pb2.ListNodesRequest(node_id="n1"))).nodes
        if node.measured.get("cpu") == share:
            return node
        await asyncio.sleep(0.01)


def test_configured_threshold_holds_work_back_across_a_restart(embedded, monkeypatch):
    monkeypatch.setattr(heartbeats, "FLUSH_INTERVAL_SECONDS", 0)
    monkeypatch.setenv("RAFTALLOC_QUEUE_CPU_THRESHOLD", "80")

    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 8})
            assert dict((await report(manager, 801)).throttled) == {"cpu": 80}
            with pytest.raises(InvalidRequest, match="cpu_threshold"):
                await manager.client.queue.set_queue(queue_pb2.SetQueueRequest(cpu_threshold=101))
        async with embedded() as manager:
            pending = asyncio.create_task(manager.allocate_resources(request(wait=60)))
            assert (await manager.allocate_resources(request())).refusal.code == "NODE_THROTTLED"
            assert (await manager.allocate_resources(request(priority=Priority.CRITICAL))).success
            assert not pending.done()
            assert not (await report(manager, 720)).throttled
            assert (await pending).success

    asyncio.run(asyncio.wait_for(scenario(), 60))


def test_sync_manager_sets_and_validates_thresholds(tmp_path):
    with SyncResourceManager(data_dir=str(tmp_path)) as manager:
        manager.set_queue(cpu_threshold=80, memory_threshold=85)
        settings = manager.set_queue(cpu_threshold=0)
        assert (settings.cpu_threshold, settings.memory_threshold) == (0, 85)
        for bad in (0.8, -1, 101, "80%", True, float("nan")):
            with pytest.raises(InvalidRequest, match=r"memory_threshold.*whole percentage"):
                manager.set_queue(memory_threshold=bad)


@pytest.mark.slow
def test_rebalancing_looks_past_an_empty_throttled_node(embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.set_queue(cpu_threshold=80)
            await manager.register_node("full", {"cpu": 8})
            await manager.allocate_many([request()] * 8)
            for node_id in ("n1", "n2"):
                await manager.register_node(node_id, {"cpu": 8})
            await report(manager, 900)
            assert [move.to_node for move in (await manager.rebalance(max_moves=1)).moves] == ["n2"]

    asyncio.run(asyncio.wait_for(scenario(), 60))
