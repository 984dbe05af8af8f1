"""A removed replica that is still running reports its removal and serves no calls."""

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import admin_pb2, events_pb2, usage_pb2
from raftalloc.client.client import Client
from raftalloc.errors import Unavailable
from tests.server.support.calls import call_rpc, register
from tests.server.support.cluster import running_cluster
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


async def drain(watch: AsyncIterator[events_pb2.WatchResponse]) -> None:
    async for _ in watch:
        pass


@pytest.mark.slow
def test_removed_replica_turns_away_reads_and_watches(run, tmp_path, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            leader = await cluster.leader()
            await register(leader.transport)
            removed = (await cluster.followers())[0]
            watch = removed.transport.stream(
                "/raftalloc.api.v1.Events/Watch",
                events_pb2.WatchRequest(from_index=1),
                events_pb2.WatchResponse,
            )
            async with aclosing(watch), Client([removed.address, leader.address]) as client:
                await anext(watch)
                name = removed.replica.replica_id
                await call_rpc(
                    leader.transport,
                    "Admin/RemoveReplica",
                    admin_pb2.RemoveReplicaRequest(replica_id=name),
                )
                await until(lambda: "was removed" in removed.replica.not_ready_reason())
                assert not removed.replica.unhealthy_reason(), (
                    "it should stay healthy, since it may be added again"
                )
                status = await client.admin.status(endpoint=removed.address)
                assert status.removed
                assert not (await client.admin.status(endpoint=leader.address)).removed
                for _ in range(4):
                    response = await client.usage.utilization(stale=True)
                    assert response.nodes_total == 1
                with pytest.raises(Unavailable, match="was removed from the cluster; try another"):
                    await call_rpc(
                        removed.transport, "Usage/Utilization", usage_pb2.UtilizationRequest()
                    )
                with pytest.raises(Unavailable, match="was removed"):
                    await asyncio.wait_for(drain(watch), 20)

    run(scenario(), timeout=60)
