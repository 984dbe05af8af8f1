"""A replica catches up on many missed events while the cluster keeps serving.

A released allocation is four events: two state changes, and two outcomes kept for retries.
"""

import asyncio
import time
from typing import TYPE_CHECKING, Final

from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.registry import Bench, Context
from tools.bench.support import harness

if TYPE_CHECKING:
    from tools.bench.figures import Figures
    from tools.bench.support.children import Child

NAME: Final = "catchup"
EVENTS: Final = 1_000_000
QUICK_EVENTS: Final = 40_000
EVENTS_PER_ALLOCATION: Final = 4
CHUNK_SIZE: Final = 50_000
SERVED: Final = 2_000
"""Allocations that are repeatedly requested and released during the catch-up."""
_POLL_SECONDS: Final = 0.02


async def measure(context: Context) -> None:
    """Kill a follower, load the other replicas, then restart it."""
    count = (QUICK_EVENTS if context.quick else EVENTS) // EVENTS_PER_ALLOCATION
    async with harness.started(context.directory / NAME, kind=LocalCluster) as running:
        cluster = running.replicas
        holder = await running.caller("holder", module="tools.bench.replica.holder")
        await running.wait_compiled()
        follower = next(name for name in cluster.replica_ids if name != running.leader)
        for run in range(context.runs):
            context.log(f"run {run + 1} of {context.runs}")
            await cluster.kill(follower)
            for first in range(0, count, CHUNK_SIZE):
                await holder.call("cycle", count=min(CHUNK_SIZE, count - first))
            await _catch_up(
                context.figures, running, follower, holder, count * EVENTS_PER_ALLOCATION
            )
        await holder.stop()


async def _catch_up(
    figures: Figures, running: harness.BenchCluster, follower: str, holder: Child, events: int
) -> None:
    cluster = running.replicas
    target_index = (await cluster.status(running.leader)).applied_index
    started = time.perf_counter()
    cluster.start(follower)
    is_caught_up = asyncio.Event()
    serving = asyncio.create_task(_serve(holder, is_caught_up))
    try:
        await cluster.wait_responsive(follower)
        up = time.perf_counter()
        await _wait_applied(cluster, follower, target_index)
        caught_up = time.perf_counter()
    finally:
        is_caught_up.set()
    spent = cpu_seconds(cluster.pid(follower), children=False)
    figures.add(NAME, "from process start", caught_up - started, "s")
    figures.add(NAME, "from first response", caught_up - up, "s")
    # Include startup, because much of the catch-up can precede the first response.
    figures.add(NAME, "events", events / (caught_up - started), "1/s")
    figures.add(NAME, "cpu", spent / events * 1e6, "us/event")
    await serving


async def _serve(holder: Child, is_caught_up: asyncio.Event) -> None:
    while not is_caught_up.is_set():
        await holder.call("cycle", count=SERVED)


async def _wait_applied(cluster: LocalCluster, replica: str, index: int) -> None:
    while (await cluster.status(replica, seconds=30)).applied_index < index:  # noqa: ASYNC110 - in another process
        await asyncio.sleep(_POLL_SECONDS)


def relate(_figures: Figures) -> None:
    """This benchmark has no ratios."""


BENCH: Final = Bench(NAME, "a replica catching up on 1,000,000 events under load", measure, relate)
