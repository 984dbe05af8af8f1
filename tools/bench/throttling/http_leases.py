"""One scoped principal acquires and releases 50 times a second, over HTTP and over gRPC, without keys.

The two alternate, which cancels the machine's drift. Any failed call stops the benchmark.

The HTTP calls go through a proxy, for 200 seconds. One replica, the proxy and the caller share the machine.
"""

import asyncio
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final

import aiohttp

from raftalloc import ResourceManager
from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.handles.cleanup import build_release_request
from tools.bench.figures import quantiles_ms
from tools.bench.registry import Bench, Context
from tools.support.proxy import run_proxy

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "http"
RATE: Final = 50
SECONDS: Final = 200
"""The length of a run. The default three runs follow each other, and so last ten minutes."""
_REQUEST: Final = AllocateRequest(
    agent_id="ci", resources={"db_connections": 1_000}, lease_ttl_ms=30_000
)


async def measure(context: Context) -> None:
    async with AsyncExitStack() as stack:
        cluster = LocalCluster.create(context.directory / NAME, replicas=1, any_ports=True)
        await stack.enter_async_context(cluster)
        cluster.start()
        await cluster.wait_leader()
        token = await _set_up(cluster)
        _, url = await stack.enter_async_context(run_proxy(cluster))
        session = aiohttp.ClientSession(
            url, headers={"authorization": f"Bearer {token}"}, raise_for_status=True
        )
        await stack.enter_async_context(session)
        client = Client(cluster.endpoints, tls=cluster.tls, token=token)
        await stack.enter_async_context(client)
        seconds = context.seconds if context.quick else SECONDS
        for _ in range(context.runs):
            for name, latencies in (await _load(session, client, seconds)).items():
                median, p99 = quantiles_ms(latencies)
                context.figures.add(NAME, f"{name}_p50", median, "ms")
                context.figures.add(NAME, f"{name}_p99", p99, "ms")


async def _set_up(cluster: LocalCluster) -> str:
    async with ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls, timeout=60) as manager:
        await manager.register_node("orders", {"db_connections": 10_000}, provider=True)
        await manager.set_quota("ci", {})
        await manager.bind_role("ci", "agent", quota="ci")
        return (await manager.issue_token("ci")).secret


async def _load(
    session: aiohttp.ClientSession, client: Client, seconds: float
) -> dict[str, list[float]]:
    """Return the seconds that each call took, by its name."""
    latencies: dict[str, list[float]] = defaultdict(list)
    now = time.perf_counter

    def record(name: str, began: float) -> float:
        latencies[name].append(now() - began)
        return now()

    async def over_http() -> None:
        began = now()
        body = {"resources": {"db_connections": 1}}
        async with session.post("/-/allocations", json=body) as response:
            grant = await response.json()
        began = record("http_acquire", began)
        async with session.delete(f"/-/allocations/{grant['id']}"):
            record("http_release", began)

    async def over_grpc() -> None:
        began = now()
        (grant,) = (await client.allocator.allocate(_REQUEST)).granted.allocations
        began = record("grpc_acquire", began)
        await client.allocator.release(build_release_request(grant))
        record("grpc_release", began)

    start = now()
    async with asyncio.TaskGroup() as group:
        for number in range(round(2 * RATE * seconds)):
            await asyncio.sleep(start + number / (2 * RATE) - now())
            group.create_task(over_http() if number % 2 else over_grpc())
    return latencies


def relate(figures: Figures) -> None:
    for call in "acquire", "release":
        under = [(NAME, f"grpc_{call}_p50", 1.0)]
        figures.relate(f"{call} over HTTP / over gRPC", (NAME, f"http_{call}_p50"), under)


BENCH: Final = Bench(NAME, "leases over HTTP beside gRPC", measure, relate)
