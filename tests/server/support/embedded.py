"""Run a scenario against the client of an embedded replica."""

import asyncio
from tempfile import TemporaryDirectory

from raftalloc import ResourceManager
from raftalloc.api.v1 import allocator_pb2, fleet_pb2


def run(scenario):
    async def main():
        with TemporaryDirectory() as directory:
            async with ResourceManager(data_dir=directory) as manager:
                await scenario(manager.client)

    asyncio.run(main())


async def register(client, node_id, **fields):
    request = fleet_pb2.RegisterNodeRequest(node_id=node_id, capacity={"cpu": 4000}, **fields)
    return (await client.fleet.register_node(request)).node


async def allocate(client, agent_id, **fields):
    request = allocator_pb2.AllocateRequest(agent_id=agent_id, resources={"cpu": 4000}, **fields)
    return await client.allocator.allocate(request)
