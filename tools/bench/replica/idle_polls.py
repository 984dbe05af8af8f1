"""The CPU that a replica spends on idle agents, each with its own connection and an open long poll."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final

import grpc

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, notices_pb2, notices_pb2_grpc
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.server.transport.grpc_server import KEEPALIVE_INTERVAL_MS
from tools.bench.profiling.machine import precise_cpu_seconds
from tools.bench.registry import Bench, Context

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "idle_polls"
AGENTS: Final = 1_000
SECONDS: Final = 2 * KEEPALIVE_INTERVAL_MS / 1000
"""Each connection is pinged twice in this time."""
SETTLE_SECONDS: Final = 5.0
WAIT_MS: Final = 1_800_000
WITHOUT_POLLS: Final = "without connections"
WITH_POLLS: Final = "with open polls"


async def measure(context: Context) -> None:
    """Queue one request for each agent, and compare the replica's CPU before and after they connect."""
    agents = 20 if context.quick else AGENTS
    async with LocalCluster.create(context.directory / NAME, replicas=1, any_ports=True) as cluster:
        cluster.start()
        await cluster.wait_leader()
        request_ids = await _queue_requests(cluster, agents)
        for _ in range(context.runs):
            without = await _cpu_percent(context, cluster)
            async with AsyncExitStack() as stack:
                polls = [await _open_poll(cluster, each, stack) for each in request_ids]
                with_polls = await _cpu_percent(context, cluster)
                assert not any(each.done() for each in polls), "a poll has ended"
            context.figures.add(NAME, WITHOUT_POLLS, without, "percent")
            context.figures.add(NAME, WITH_POLLS, with_polls, "percent")
            context.figures.add(NAME, f"added by {agents} agents", with_polls - without, "percent")


async def _queue_requests(cluster: LocalCluster, count: int) -> list[int]:
    node = fleet_pb2.RegisterNodeRequest(node_id="box", capacity={"cpu": 1_000}, static=True)
    requests = [
        allocator_pb2.AllocateRequest(
            agent_id=f"agent_{number}", resources={"cpu": 1_000}, wait_ms=WAIT_MS
        )
        for number in range(count + 1)
    ]
    async with cluster.client() as client:
        await client.fleet.register_node(node)
        batch = await client.allocator.allocate_batch(
            allocator_pb2.AllocateBatchRequest(requests=requests)
        )
    return [each.queued.request_id for each in batch.responses[1:]]


async def _open_poll(
    cluster: LocalCluster, request_id: int, stack: AsyncExitStack
) -> grpc.aio.Call:
    channel = await stack.enter_async_context(_open_channel(cluster))
    await channel.channel_ready()
    request = notices_pb2.WaitForGrantRequest(request_id=request_id, wait_ms=WAIT_MS)
    call: grpc.aio.Call = notices_pb2_grpc.NoticesStub(channel).WaitForGrant(request)
    return call


def _open_channel(cluster: LocalCluster) -> grpc.aio.Channel:
    files = cluster.tls
    assert files is not None
    pems = (Path(each).read_bytes() for each in (files.ca, files.key, files.certificate))
    own_connection = [("grpc.use_local_subchannel_pool", 1)]
    return grpc.aio.secure_channel(
        cluster.endpoints[0], grpc.ssl_channel_credentials(*pems), own_connection
    )


async def _cpu_percent(context: Context, cluster: LocalCluster) -> float:
    seconds = 1.0 if context.quick else SECONDS
    context.log(f"idling for {seconds:g} s")
    await asyncio.sleep(0 if context.quick else SETTLE_SECONDS)
    pid = cluster.pid(cluster.replica_ids[0])
    before = precise_cpu_seconds(pid)
    await asyncio.sleep(seconds)
    return (precise_cpu_seconds(pid) - before) / seconds * 100


def relate(figures: Figures) -> None:
    figures.relate(
        "idle CPU with open polls / without", (NAME, WITH_POLLS), [(NAME, WITHOUT_POLLS, 1)]
    )


BENCH: Final = Bench(NAME, "the CPU cost of idle agents with open long polls", measure, relate)
