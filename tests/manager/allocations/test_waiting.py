"""Pending requests that are granted, time out or are cancelled."""

import asyncio

import pytest

from raftalloc import (
    ResourceRequest,
)
from tests.manager.fleet import gpu_request, list_allocations, register_fleet, until_pending


def test_request_waits_for_its_grant(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            first = await manager.allocate_resources(
                ResourceRequest(agent_id="w_1", resources={"gpu": 4})
            )
            waits = asyncio.create_task(manager.allocate_resources(gpu_request("w_2", wait=20)))
            await until_pending(manager, "w_2")
            await first.release()
            second = await waits
            assert second.success, second.reason
            assert second.waited > 0
            assert second.node_id == "gpu-1"
            await second.release()

    run(scenario())


@pytest.mark.slow
def test_timed_out_request_is_rejected_and_leaves_the_queue(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            async with await manager.allocate_resources(
                ResourceRequest(agent_id="n_1", resources={"gpu": 4})
            ):
                late = await manager.allocate_resources(gpu_request("n_2", wait=0.3))
                assert not late.success
                assert late.refusal is not None
                assert late.refusal.code == "NO_CAPACITY"
                assert "waited" in late.reason
                assert await list_allocations(manager, "n_2") == []

    run(scenario())


def test_cancelled_request_leaves_the_queue(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            async with await manager.allocate_resources(
                ResourceRequest(agent_id="c_1", resources={"gpu": 4})
            ):
                task = asyncio.create_task(manager.allocate_resources(gpu_request("c_2", wait=60)))
                await until_pending(manager, "c_2")
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
                assert await list_allocations(manager, "c_2") == []

    run(scenario())


def test_cancellation_before_the_response_releases_the_grant(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            task = asyncio.create_task(manager.allocate_resources(gpu_request("hasty")))
            await asyncio.sleep(0)  # it has been sent, or is about to be
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert await list_allocations(manager, "hasty") == []

    run(scenario())
