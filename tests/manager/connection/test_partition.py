"""Holders and watchers follow the majority when their replica is cut off."""

import asyncio
from contextlib import AsyncExitStack, aclosing

import pytest

from raftalloc import Client, NoLeader, ResourceManager, ResourceRequest
from raftalloc.api.v1.events_pb2 import WatchRequest
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.runtime.system import SystemClock
from raftalloc.server.transport.grpc_server import GrpcServer
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.replica import open_replica
from tests.server.support.cluster import cluster_config
from tools.support.waiting import until


async def start_replicas(stack, config, ports):
    for replica in config.replicas:
        running = await open_replica(
            config,
            replica.replica_id,
            ports=ports,
            directory=config.data_directory(replica.replica_id),
            on_fatal=lambda _: None,
        )
        stack.push_async_callback(running.close)
        server = GrpcServer(running.dispatcher, message_bytes=1 << 20)
        await server.start(replica.grpc)
        stack.push_async_callback(server.stop, 0)


@pytest.mark.slow
def test_isolated_leader_ends_its_streams_and_holders_learn_of_the_end(run, tmp_path, free_ports):
    async def scenario():
        config, clock = cluster_config(tmp_path, free_ports(9)), SystemClock()
        network = LocalNetwork(clock)
        async with AsyncExitStack() as stack:
            await start_replicas(stack, config, system_ports(clock=clock, net=network))
            manager = await stack.enter_async_context(ResourceManager(endpoints=config.endpoints()))
            await manager.register_node("box", {"cpu": 2})
            status = await manager.client.admin.status()
            pinned = await stack.enter_async_context(Client([status.leader_address]))
            watch = pinned.events.watch(WatchRequest(), timeout=0.5)
            await anext(await stack.enter_async_context(aclosing(watch)))
            passive = await manager.acquire(cpu=1, agent_id="a", duration=2, lease_ttl="1h")
            request = ResourceRequest(agent_id="b", resources={"cpu": 1}, duration=2)
            waiter = asyncio.create_task((await manager.allocate_resources(request)).wait_lost())
            await asyncio.sleep(0.2)

            network.isolate(status.leader_id)

            with pytest.raises(NoLeader):
                _ = [response async for response in watch]
            await until(lambda: passive.lost)
            assert (await waiter).code == passive.lost.code != "LEASE_UNCONFIRMED"

    run(scenario())
