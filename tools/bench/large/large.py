"""Reads of a long queue on 3,000 nodes: their CPU time beside the previous release's, and their effect on other calls.

CPU time is that of the client, the replica and its workers, including work after the reply. The workers
run already. Each read follows a restart or has a cooldown of its own, so that it computes start ranges.
"""

import asyncio
import os
import subprocess
import sys
import time
from typing import TYPE_CHECKING, Final
from unittest import mock

import aiohttp
import psutil

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, queue_pb2
from tools.bench.figures import quantiles_ms
from tools.bench.large import fleet
from tools.bench.large.viewers import Viewer
from tools.bench.registry import Bench, Context
from tools.bench.support import trees
from tools.bench.support.children import ROOT
from tools.support import releases
from tools.support.browser import running_ui

if TYPE_CHECKING:
    from collections.abc import Awaitable
    from pathlib import Path

    from raftalloc.cli.local_cluster import LocalCluster
    from raftalloc.client.client import Client
    from tools.bench.figures import Figures

NAME: Final = "large"
BASELINE: Final = releases.LATEST_RELEASE
CASES: Final = ("queue_reads", "queue_viewers")
NODES: Final = 3_000
READS: Final = ("queue list", "explain ID", "Queue page")
VIEWERS: Final = 10
CALLS_PER_SECOND: Final = 10_000 / 60
WINDOW_SECONDS: Final = 60.0
"""Twice the longest interval at which the page refreshes its causes."""
_IDLE_SHARE: Final = 0.05
_TIMEOUT_SECONDS: Final = 300


def list_trees(context: Context) -> dict[str, Path]:
    """Return the source trees to compare, by the suffix of their figures."""
    if context.quick or releases.unavailable_reason(BASELINE):
        return {"": ROOT}
    return {"": ROOT, f", {BASELINE}": trees.release_tree(BASELINE, context.directory.parent)}


async def measure(context: Context) -> None:
    turns = list(list_trees(context).items())
    for run in range(context.runs):
        for suffix, tree in turns:
            await _measure_tree(context, tree, suffix, run)
        # The speed of the machine drifts, so neither release always goes first.
        turns.reverse()


async def _measure_tree(context: Context, tree: Path, suffix: str, run: int) -> None:
    cases = context.cases or CASES
    context.log(f"loading the cluster{suffix}")
    directory = context.directory / f"{NAME}-{tree.name}-{run}"
    cluster = trees.cluster_type(tree).create(directory, replicas=1, any_ports=True)
    # The CLI and the UI's server come from the same tree as the replica.
    with mock.patch.dict(os.environ, PYTHONPATH=str(tree), PYTHONSAFEPATH="1"):
        async with cluster:
            cluster.start()
            await cluster.wait_leader()
            async with cluster.client(timeout=_TIMEOUT_SECONDS) as client:
                await fleet.load(client, NODES // 30 if context.quick else NODES)
            if "queue_reads" in cases:
                await _measure_reads(context, cluster, suffix)
            if "queue_viewers" in cases:
                await _measure_latency(context, cluster, suffix)


async def _measure_reads(context: Context, cluster: LocalCluster, suffix: str) -> None:
    async def record(read: str, action: Awaitable[object]) -> None:
        before = _cpu_seconds()
        await action
        await _wait_idle()
        context.figures.add(NAME, read + suffix, _cpu_seconds() - before, "CPU s")

    await _restart(cluster)
    async with cluster.client() as client:
        listing = queue_pb2.ListQueueRequest(page_size=100, without_estimates=True)
        request_id = (await client.queue.list_queue(listing)).rows[-1].request.id
    await record("explain ID", _run_cli(cluster, "explain", str(request_id)))
    await record("queue list", _run_cli(cluster, "queue", "list"))
    await _restart(cluster)
    with running_ui(cluster) as ui:
        await asyncio.to_thread(ui.next_link)
        async with cluster.client() as client, aiohttp.ClientSession() as http:
            viewer = Viewer(http, ui.origin)
            await viewer.sign_in(client, "viewer")
            await record("Queue page", viewer.load())


async def _restart(cluster: LocalCluster) -> None:
    """Restart the replica, which ends any cooldown, and start its workers."""
    await cluster.stop_replicas()
    cluster.start()
    await cluster.wait_leader(seconds=_TIMEOUT_SECONDS)
    await _run_cli(cluster, "what-if", "advance 1s")
    await _run_cli(cluster, "analyze", "bottlenecks")
    await _wait_idle()


async def _run_cli(cluster: LocalCluster, *arguments: str) -> None:
    environment = os.environ | {
        "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
        "RAFTALLOC_TLS_DIRECTORY": str(cluster.config.tls.directory),
    }
    command = [sys.executable, "-c", "from raftalloc.cli.main import main; main()", *arguments]
    result = await asyncio.to_thread(
        subprocess.run, command, env=environment, capture_output=True, check=False
    )
    assert result.stdout, result.stderr


def _cpu_seconds() -> float:
    """Return the CPU time of this process's descendants, including those that have exited."""
    own = psutil.Process()
    exited = own.cpu_times().children_user + own.cpu_times().children_system
    total: float = exited
    for child in own.children(recursive=True):
        try:
            total += sum(child.cpu_times()[:4])
        except psutil.NoSuchProcess:
            return _cpu_seconds()  # Its time has just moved to its parent.
    return total


async def _wait_idle() -> None:
    before = -1.0
    while (now := _cpu_seconds()) - before > _IDLE_SHARE:
        before = now
        await asyncio.sleep(1)


async def _measure_latency(context: Context, cluster: LocalCluster, suffix: str) -> None:
    seconds = context.seconds if context.quick else WINDOW_SECONDS
    with running_ui(cluster) as ui:
        await asyncio.to_thread(ui.next_link)
        async with cluster.client() as client, aiohttp.ClientSession() as http:
            provider = {"node_id": "database", "capacity": {"db_connections": 10**6}}
            await client.fleet.register_node(
                fleet_pb2.RegisterNodeRequest(provider=True, static=True, **provider)
            )
            viewers = [Viewer(http, ui.origin) for _ in range(VIEWERS)]
            for number, viewer in enumerate(viewers):
                await viewer.sign_in(client, f"viewer{number}")
            await _wait_idle()
            context.log("calls without and with open pages")
            await _call_steadily(client, seconds / 10)
            context.figures.add(
                NAME, f"p99, no pages{suffix}", await _call_steadily(client, seconds), "ms"
            )
            pages = asyncio.gather(
                *(each.keep_open(seconds * i / 2 / VIEWERS) for i, each in enumerate(viewers))
            )
            await _call_steadily(client, seconds / 2)
            context.figures.add(
                NAME, f"p99, ten pages{suffix}", await _call_steadily(client, seconds), "ms"
            )
            assert not pages.done(), pages.result()
            pages.cancel()
            await asyncio.gather(pages, return_exceptions=True)


async def _call_steadily(client: Client, seconds: float) -> float:
    """Acquire and release at a fixed rate, and return the p99 of the grants in milliseconds."""

    async def call(number: int, due: float) -> float:
        request = allocator_pb2.AllocateRequest(
            agent_id=f"caller_{number % 100}", resources={"db_connections": 1_000}
        )
        response = await client.allocator.allocate(request)
        latency = time.perf_counter() - due
        await fleet.release(client, response.granted.allocations[0])
        return latency

    began = time.perf_counter()
    calls = []
    for number in range(int(seconds * CALLS_PER_SECOND)):
        due = began + number / CALLS_PER_SECOND
        await asyncio.sleep(due - time.perf_counter())
        calls.append(asyncio.create_task(call(number, due)))
    return quantiles_ms(await asyncio.gather(*calls))[1]


def relate(figures: Figures) -> None:
    """With pages open, the p99 should be at most 1.5 times that without, and no worse than the baseline's."""
    for read in READS:
        figures.relate(f"{read} / {BASELINE}", (NAME, read), [(NAME, f"{read}, {BASELINE}", 1.0)])
    over = NAME, "p99, ten pages"
    figures.relate("p99 with ten Queue pages / without", over, [(NAME, "p99, no pages", 1.0)])
    baseline = NAME, f"p99, ten pages, {BASELINE}", 1.0
    figures.relate(f"p99 with ten Queue pages / {BASELINE}", over, [baseline])


BENCH: Final = Bench(NAME, "reads of a long queue on 3,000 nodes", measure, relate)
