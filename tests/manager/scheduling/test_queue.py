"""Queue settings, preemption and resizing through the manager."""

import asyncio

import pytest

from raftalloc import InvalidRequest, Priority, Rejected, ResourceRequest
from raftalloc.api.v1 import allocator_pb2, queue_pb2, types_pb2


def test_set_queue_validates_and_keeps_omitted_settings(run, embedded):
    async def scenario():
        async with embedded() as manager:
            before = await manager.get_queue()
            assert (before.order, before.ageing) == ("priority_with_fairshare", 3600)
            assert (before.backfill, before.preemption) == ("conservative", "none")
            await manager.set_queue(order="fifo", grace="5s", preemption="lower_priority")
            after = await manager.get_queue()
            assert (after.order, after.ageing, after.grace) == ("fifo", 3600, 5)
            assert (after.half_life, after.reset, after.past_weight) == (0, "none", 0)
            kept = await manager.set_queue(order="fair_tree", reset="monthly", past_weight=0.5)
            assert (kept.order, kept.reset, kept.past_weight) == ("fair_tree", "monthly", 0.5)
            with pytest.raises(InvalidRequest, match="cannot be combined with half_life_ms"):
                await manager.set_queue(half_life="7d", reset="weekly")
            with pytest.raises(InvalidRequest, match="half_life_ms"):
                await manager.set_queue(half_life="1m")
            with pytest.raises(InvalidRequest, match="unknown value 'lifo'"):
                await manager.set_queue(order="lifo")

    run(scenario())


def test_allocation_is_resized_in_place(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 4, "memory": 8})
            request = ResourceRequest(agent_id="a", resources={"cpu": 1, "memory": 2})
            allocation = await manager.allocate_resources(request)
            token = allocation.fencing_token
            await allocation.resize({"cpu": 3, "memory": 1})
            assert allocation.allocated_resources == {"cpu": 3, "memory": 1}
            assert allocation.fencing_token == token
            with pytest.raises(
                Rejected, match="in place: 2 cores more requested, 1 core free"
            ) as caught:
                await allocation.resize({"cpu": 5, "memory": 1})
            assert "migrate" in caught.value.remedy
            await manager.set_quota("a", {"cpu": 3})
            with pytest.raises(Rejected, match=r"quota a exceeded .* limit 3 cores") as caught:
                await allocation.resize({"cpu": 4, "memory": 1})
            assert caught.value.remedy == "release allocations or raise the quota"  # it cannot wait
            rejected = await manager.allocate_resources(request)
            assert "set `wait` to queue the request" in rejected.reason
            assert (await manager.get_quota_usage("a")).cpu.used == 3
            await allocation.release()

    run(scenario())


@pytest.mark.slow
def test_preemptor_starts_when_its_victim_releases(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 4})
            await manager.set_queue(preemption="lower_priority", grace="60s", min_run=0)
            low = await manager.allocate_resources(
                ResourceRequest(agent_id="low", resources={"cpu": 4}, priority=Priority.LOW)
            )
            urgent = allocator_pb2.AllocateRequest(
                agent_id="urgent",
                priority=types_pb2.PRIORITY_CRITICAL,
                resources={"cpu": 4000},
                wait_ms=600_000,
            )
            response = await manager.client.allocator.allocate(urgent)
            victim = (
                await manager.client.allocator.get(allocator_pb2.GetRequest(id=low.id))
            ).allocation
            assert victim.state == types_pb2.Allocation.STATE_PREEMPTING
            assert victim.preempt_ms > 0
            assert victim.preemptor_id == response.queued.request_id
            listed = await manager.client.queue.list_queue(queue_pb2.ListQueueRequest())
            assert [(row.claim, row.promised_start_ms) for row in listed.rows] == [
                (True, victim.preempt_ms)
            ]
            await low.release()
            (granted,) = await manager.allocations_of("urgent", keep_alive=False)
            assert granted.id == response.queued.request_id

    run(scenario())


@pytest.mark.slow
def test_timeout_says_what_overtook_the_request(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n1", {"cpu": 4})
            await manager.allocate_resources(ResourceRequest(agent_id="a_1", resources={"cpu": 1}))
            large = ResourceRequest(agent_id="a_2", resources={"cpu": 4}, wait="3s")
            waiting = asyncio.create_task(manager.allocate_resources(large))
            for _ in range(200):
                if (await manager.client.queue.get_queue()).waiting_count:
                    break
                await asyncio.sleep(0.01)
            await manager.allocate_resources(ResourceRequest(agent_id="a_3", resources={"cpu": 1}))
            reason = (await waiting).reason
            assert (
                "overtaken by 1 running allocation that fitted while this request did not" in reason
            )

    run(scenario())
