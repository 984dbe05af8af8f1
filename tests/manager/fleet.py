"""The fleet and request helpers shared by the manager tests."""

import asyncio
from datetime import UTC, datetime, timedelta

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.api.v1 import allocator_pb2, types_pb2
from tools.support.waiting import WAIT_TIMEOUT_S

# A start time that is always in the future.
START = (datetime.now(UTC) + timedelta(days=30)).replace(microsecond=0)  # noqa: TID251


async def register_fleet(manager: ResourceManager) -> None:
    """Register a node with GPUs and a provider of api_quota."""
    await manager.register_node(
        "gpu-1", {"cpu": 64, "memory": 256, "disk": 1000}, devices=["A100"] * 4
    )
    await manager.register_node("gateway", {"api_quota": 100_000}, provider=True)


def gpu_request(agent_id: str, **fields: object) -> ResourceRequest:
    """Build a request for one GPU."""
    return ResourceRequest(agent_id=agent_id, resources={"gpu": 1}, **fields)  # type: ignore[arg-type]  # fields by name


async def until_pending(manager: ResourceManager, agent_id: str) -> types_pb2.Allocation:
    """Wait until the agent has a pending request, and return it."""
    request = allocator_pb2.ListRequest(agent_id=agent_id, state=types_pb2.Allocation.STATE_WAITING)
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            found = (await manager.client.allocator.list(request)).allocations
            if found:
                return found[0]
            await asyncio.sleep(0.02)


async def list_allocations(manager: ResourceManager, agent_id: str) -> list[types_pb2.Allocation]:
    request = allocator_pb2.ListRequest(agent_id=agent_id)
    return list((await manager.client.allocator.list(request)).allocations)


async def until_ended(manager: ResourceManager, allocation_id: int) -> None:
    """Wait until the cluster has ended an allocation, without updating its handle."""
    while (await manager.client.allocator.get_many([allocation_id]))[0]:  # noqa: ASYNC110
        await asyncio.sleep(0.02)


async def until_renewed(manager: ResourceManager, agent_id: str) -> None:
    """Wait until the agent's earliest lease expiry has moved twice. Fail if any lease ends."""
    ids, expiries = [each.id for each in await list_allocations(manager, agent_id)], set()
    while len(expiries) < 3:
        live = await list_allocations(manager, agent_id)
        assert [each.id for each in live] == ids, "a lease ended"
        expiries.add(min(each.expires_ms for each in live))
        await asyncio.sleep(0.05)


def own_client(manager):
    """Return the client of a blocking manager's handles and limiters. `manager.client` is a copy of it."""
    return manager.asynchronous._session().client
