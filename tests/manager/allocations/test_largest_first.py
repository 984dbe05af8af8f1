"""First-fit-decreasing packing of a batch."""

import asyncio

import pytest

from raftalloc import Priority, ResourceRequest, SyncResourceManager
from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.handles import rollback
from raftalloc.errors import InvalidRequest
from tests.manager.fleet import list_allocations, until_pending
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register


def request(cpu, **options):
    return ResourceRequest(agent_id="job_1", resources={"cpu": cpu}, **{"wait": 0, **options})


@pytest.mark.parametrize(("largest_first", "granted"), [(False, 8), (True, 10)])
def test_batch_fills_the_nodes_and_keeps_its_order(tmp_path, largest_first, granted):
    sizes = [3] * 5 + [7] * 5
    with SyncResourceManager(data_dir=str(tmp_path / "data")) as manager:
        for number in range(5):
            manager.register_node(f"n{number}", {"cpu": 10})
        results = manager.allocate_many(list(map(request, sizes)), largest_first=largest_first)
        assert [each.allocated_resources["cpu"] for each in results if each.success] == sizes[
            :granted
        ]


def test_order_is_by_priority_then_dominant_share(embedded, run):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n", {"cpu": 100}, devices=["A100"] * 2)
            gpu = ResourceRequest(agent_id="job_1", resources={"gpu": 1})
            requests = [
                request(10),
                request(5, count=4, gang=True),
                gpu,
                request(1, priority=Priority.HIGH),
            ]
            ids = [each.id for each in await manager.allocate_many(requests, largest_first=True)]
            assert ids == sorted(set(ids), reverse=True)
            assert await manager.allocate_many([], largest_first=True) == []

    run(scenario())


def test_cancelling_withdraws_and_releases_the_batch(embedded, run):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n", {"cpu": 4})
            call = asyncio.create_task(
                manager.allocate_many([request(2, wait=60), request(3)], largest_first=True)
            )
            await until_pending(manager, "job_1")
            call.cancel()
            await asyncio.wait([call])
            assert await list_allocations(manager, "job_1") == []

    run(scenario())


@pytest.mark.parametrize("largest_first", [False, True])
def test_cancelling_waits_for_the_slowest_rollback(embedded, run, monkeypatch, largest_first):
    withdraw = rollback.withdraw

    async def withdraw_slowly(*arguments):
        await asyncio.sleep(next(delays))
        return await withdraw(*arguments)

    delays = iter([0, 0.1])
    monkeypatch.setattr("raftalloc.client.handles.acquire.CANCEL_GRACE_S", 5)
    monkeypatch.setattr(rollback, "withdraw", withdraw_slowly)

    async def scenario():
        async with embedded() as manager:
            await manager.register_node("n", {"cpu": 4})
            await manager.allocate_resources(
                ResourceRequest(agent_id="other", resources={"cpu": 4})
            )
            requests = [request(2, wait=60), request(3, wait=60)]
            call = asyncio.create_task(manager.allocate_many(requests, largest_first=largest_first))
            while len(await list_allocations(manager, "job_1")) < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            call.cancel()
            await asyncio.wait([call])
            assert await list_allocations(manager, "job_1") == []

    run(scenario())


def test_retries_are_deduplicated_and_distant_sequences_are_rejected(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            session = (
                await call_rpc(
                    transport, "Allocator/OpenSession", allocator_pb2.OpenSessionRequest()
                )
            ).session

            async def submit(sequences):
                requests = [
                    allocate_request(
                        resources={"cpu": n}, idempotency={"session": session, "sequence": n}
                    )
                    for n in sequences
                ]
                batch = allocator_pb2.AllocateBatchRequest(requests=requests, largest_first=True)
                response = await call_rpc(transport, "Allocator/AllocateBatch", batch)
                return [each.granted.allocations[0] for each in response.responses]

            assert await submit(range(1, 20)) == await submit(range(1, 20))
            with pytest.raises(InvalidRequest, match="several sessions"):
                await submit([20, 5000])

    run(scenario())
