"""A full fleet with a backlog: about ten allocations and one pending request for each node."""

import asyncio
from random import Random  # noqa: TID251 - seeded
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, quotas_pb2

if TYPE_CHECKING:
    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.client.client import Client

TEAMS: Final = [f"team{number}" for number in range(20)]
_HOUR_MS: Final = 3_600_000
_BATCH: Final = 100
_HOST: Final = {"cpu": 64_000, "memory": 512 * 1024, "disk": 2_000 * 1024}


async def load(client: Client, nodes: int) -> None:
    rng = Random(1)
    for team in TEAMS:
        quota = quotas_pb2.SetQuotaRequest(agent_type=team, limits={"cpu": nodes * 8_000})
        await client.quotas.set_quota(quota)
    for first in range(0, nodes, _BATCH):
        numbers = range(first, min(first + _BATCH, nodes))
        await asyncio.gather(*(client.fleet.register_node(_node(each)) for each in numbers))
    granted = await _submit(client, [_request(rng, nodes, 0) for _ in range(10 * nodes)])
    # Start ranges need finished runs.
    for first in range(0, nodes // 2, _BATCH):
        await asyncio.gather(*(release(client, each) for each in granted[first : first + _BATCH]))
    await _submit(client, [_request(rng, nodes, 72 * _HOUR_MS) for _ in range(nodes * 5 // 4)])


async def release(client: Client, held: Allocation) -> None:
    await client.allocator.release(
        allocator_pb2.ReleaseRequest(
            allocation_id=held.id, fencing_token=held.fencing_token, agent_id=held.agent_id
        )
    )


def _node(number: int) -> fleet_pb2.RegisterNodeRequest:
    return fleet_pb2.RegisterNodeRequest(
        node_id=f"node-{number}",
        static=True,
        capacity=_HOST,
        devices=["A100" if number % 8 else "H100"] * 8 if number % 4 == 0 else [],
        attributes={"zone": f"zone-{number % 3}", "rack": f"rack-{number // 40}"},
    )


def _request(rng: Random, nodes: int, wait_ms: int) -> allocator_pb2.AllocateRequest:
    team = rng.choice(TEAMS)
    has_gpus = rng.random() < (0.6 if wait_ms else 0.12)
    cores = rng.choice([16, 32, 48] if wait_ms and not has_gpus else [2, 4, 8, 12])
    resources = {"cpu": 1_000 * cores, "memory": 1_024 * cores * rng.choice([2, 4, 8])}
    if has_gpus:
        resources["gpu"] = 1_000 * rng.choice([1, 1, 2, 4])
    priorities = ["PRIORITY_MEDIUM", "PRIORITY_LOW" if wait_ms else "PRIORITY_HIGH"]
    return allocator_pb2.AllocateRequest(
        agent_id=f"{team}_{rng.randrange(nodes // 10 + 1)}",
        agent_type=team,
        resources=resources,
        priority=rng.choice(priorities),
        duration_ms=rng.randrange(_HOUR_MS, 12 * _HOUR_MS),
        wait_ms=wait_ms,
    )


async def _submit(
    client: Client, requests: list[allocator_pb2.AllocateRequest]
) -> list[Allocation]:
    granted = []
    for first in range(0, len(requests), _BATCH):
        batch = allocator_pb2.AllocateBatchRequest(requests=requests[first : first + _BATCH])
        for response in (await client.allocator.allocate_batch(batch)).responses:
            granted += response.granted.allocations
    return granted
