"""Large calls and digests on three replicas that keep serving."""

import asyncio

import pytest

from raftalloc.api.v1 import admin_pb2, events_pb2
from raftalloc.cli.commands.cluster.status import _align_digests
from raftalloc.client.client import Client
from tests.server.support.calls import allocate_request, call_rpc, register
from tests.server.support.cluster import running_cluster

pytestmark = pytest.mark.slow


def test_every_replica_pauses_a_large_gang_and_shows_all_or_none(tmp_path, run, free_ports):
    async def observe(member):
        counts = set()
        while 1500 not in counts:
            status = await call_rpc(member.transport, "Admin/Status", admin_pb2.StatusRequest())
            counts.add(status.allocations_live)
        assert counts <= {0, 1500}

    async def wait_for_pause(member):
        while not member.replica.gate.is_paused:  # noqa: ASYNC110 - a pause lasts one loop iteration
            await asyncio.sleep(0)

    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            leader = await cluster.leader()
            await register(leader.transport)
            gang = allocate_request(
                resources={"cpu": 1}, count=1500, gang=True, policy="POLICY_BALANCED"
            )
            response, *_ = await asyncio.gather(
                call_rpc(leader.transport, "Allocator/Allocate", gang),
                *map(observe, cluster.members),
                *map(wait_for_pause, cluster.members),
            )
            last = response.granted.allocations[-1].id
            for event_filter, count in [
                ({"agent_id": "a_1", "workflow_id": "w", "types": ["Granted"]}, 1500),
                ({"agent_id": "a_1", "workflow_id": "other"}, 0),
                ({"subject": last}, 1),
            ]:
                page = await call_rpc(
                    leader.transport, "Events/Read", events_pb2.ReadRequest(filter=event_filter)
                )
                assert len(page.events) == count

    run(scenario())


def test_digests_are_taken_at_one_index_under_writes(tmp_path, run, free_ports):
    async def scenario():
        async with (
            running_cluster(tmp_path, free_ports) as cluster,
            Client([each.address for each in cluster.members]) as client,
        ):
            await register((await cluster.leader()).transport)
            statuses = {}
            for member in cluster.members:
                for _ in range(5):
                    await client.allocator.allocate(allocate_request())
                statuses[member.address] = await call_rpc(
                    member.transport, "Admin/Status", admin_pb2.StatusRequest(with_digest=True)
                )
            assert len({each.digest_index for each in statuses.values()}) > 1
            aligning = asyncio.create_task(_align_digests(client, statuses))
            while not aligning.done():
                await client.allocator.allocate(allocate_request())
            aligned = aligning.result().values()
            assert len({(each.digest_index, each.content_digest) for each in aligned}) == 1
            assert [each.invariants for each in aligned] == ["ok"] * 3

    run(scenario())
