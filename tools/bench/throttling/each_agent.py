"""How much reading or changing a limit with 131,000 agents delays an unrelated grant, on one replica."""

import asyncio
import time
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2, throttle_pb2, types_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.config import Config
from raftalloc.core.model.commands import PRIORITIES
from raftalloc.core.model.throttling.throttle import HOLD_MS
from tools.bench.registry import Bench, Context
from tools.bench.support.harness import release, request
from tools.support.metrics import fetch_metrics

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from raftalloc.client.client import Client

NAME: Final = "each_agent"
AGENTS: Final = 131_000
_CALLERS: Final = 192
_PROVIDER: Final = "crm"
_WINDOW_S: Final = 0.25
"""Grants are timed for at least this long, to include any work that an operation leaves for later."""


async def measure(context: Context) -> None:
    directory = context.directory / NAME
    async with LocalCluster.create(directory, replicas=1, any_ports=True) as cluster:
        cluster.start()
        await cluster.wait_leader()
        async with cluster.client() as client:
            capacity = {"cpu": 1_000, "memory": 1_000}
            node = fleet_pb2.RegisterNodeRequest(node_id="node", capacity=capacity, static=True)
            await client.fleet.register_node(node)
            await set_limit(client, "10/day")
            await call_once_each(context, client, 100 if context.quick else AGENTS)
            await asyncio.sleep(0 if context.quick else HOLD_MS / 1000)  # The permits expire.
            for _ in range(context.runs):
                await _compare(context, client, cluster.config)


async def _compare(context: Context, client: Client, config: Config) -> None:
    deletion = throttle_pb2.DeleteLimitRequest(name=_PROVIDER, each_agent=True)
    operations: dict[str, Callable[[], Awaitable[object]]] = {
        "scrape": partial(asyncio.to_thread, _scrape, config),
        "list": client.throttle.list_limits,
        "set": partial(set_limit, client, "20/day"),
        "delete": partial(client.throttle.delete_limit, deletion),
        "recreate": partial(set_limit, client, "10/day"),
    }
    alone_ms = await _slowest_grant_ms(client, asyncio.sleep(0))
    context.figures.add(NAME, "alone_slowest_grant", alone_ms, "ms")
    for name, operation in operations.items():
        slowest_ms = await _slowest_grant_ms(client, operation())
        context.figures.add(NAME, f"{name}_slowest_grant", slowest_ms, "ms (target: alone + 50)")
        context.figures.add(NAME, f"{name}_over_alone", slowest_ms / alone_ms, "x")


async def _slowest_grant_ms(client: Client, operation: Awaitable[object]) -> float:
    """Return the longest time that a grant and its release take while an operation runs."""
    running = asyncio.gather(operation, asyncio.sleep(_WINDOW_S))
    slowest_s = 0.0
    while not running.done():
        started = time.perf_counter()
        response = await client.allocator.allocate(request(0, 1, 1))
        await client.allocator.release(release(response.granted.allocations[0]))
        slowest_s = max(slowest_s, time.perf_counter() - started)
    await running
    return slowest_s * 1000


async def call_once_each(context: Context, client: Client, agent_count: int) -> None:
    agents = iter(range(agent_count))
    await asyncio.gather(*(_call_in_turn(context, client, agents) for _ in range(_CALLERS)))


async def _call_in_turn(context: Context, client: Client, agents: Iterator[int]) -> None:
    for number in agents:
        # A log entry takes only a few calls of each priority.
        priority = types_pb2.Priority.ValueType(PRIORITIES[number % len(PRIORITIES)])
        caller = throttle_pb2.ThrottleCaller(
            name=_PROVIDER, agent_id=f"crawl_{number}", priority=priority
        )
        response = await client.throttle.acquire(throttle_pb2.AcquireRequest(caller=caller))
        assert response.granted, response
        if number and number % 20_000 == 0:
            context.log(f"{number:,} agents have called")


async def set_limit(client: Client, rate: str) -> None:
    limit = build_set_rate_limit_request(
        _PROVIDER, requests=rate, tokens="50000000/day", each_agent=True
    )
    await client.throttle.set_limit(limit)


def _scrape(config: Config) -> None:
    assert "each_agent:root" in fetch_metrics(config, "n1")


BENCH: Final = Bench(NAME, "grants beside a limit with 131,000 agents", measure, lambda _: None)
