"""Separate agents keep their leases and notices through a leader kill and a full restart."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from raftalloc import ResourceManager
from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.local_cluster import LocalCluster
from tests.marks import campaign
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(300)]
AGENTS = campaign(short=30, long=300)


def test_herd_loses_no_lease_or_notice(tmp_path, run):
    async def scenario():
        cluster = LocalCluster.create(tmp_path, any_ports=True)
        async with cluster, AsyncExitStack() as stack:

            async def connect():
                manager = ResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S)
                return await stack.enter_async_context(manager)

            async def check_agents():
                # It has a long lease, so only a notice can tell it.
                ended = passive.pop()
                request = allocator_pb2.TerminateRequest(allocation_id=ended.id, reason="test")
                await admin.client.allocator.terminate(request)
                expiries = {each: each.expires_at for each in held}
                await until(lambda: ended.lost)
                await until(lambda: all(each.expires_at > at for each, at in expiries.items()))
                await until(lambda: not any(each.lost for each in held))
                assert all(await admin.client.allocator.get_many([each.id for each in held]))

            cluster.start()
            await cluster.wait_responsive()
            admin = await connect()
            await admin.register_node("box", {"cpu": AGENTS + 2})
            managers = [await connect() for _ in range(AGENTS)]
            held = [await each.acquire(agent_id="a", cpu=1, lease_ttl=20) for each in managers]
            passive = [
                await each.acquire(agent_id="a", cpu=1, lease_ttl="1h") for each in managers[:2]
            ]
            queued = asyncio.ensure_future(managers[-1].acquire(agent_id="a", cpu=2, wait="1h"))

            await cluster.kill(await cluster.wait_leader())
            await check_agents()
            for replica_id in cluster.running():
                await cluster.kill(replica_id)
            cluster.start()
            await check_agents()
            assert await queued

    run(scenario(), timeout=280)
