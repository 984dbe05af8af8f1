"""The time from restarting a killed replica with many allocations until its first answer.

The answer is a linearizable read from that replica, so it must have recovered and caught up. The
second case kills and restarts the whole cluster, and accepts an answer from any replica.
"""

import asyncio
import time
from datetime import datetime
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.errors import RaftallocError
from raftalloc.runtime.system import SystemClock
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.registry import Bench, Context
from tools.bench.support import harness

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tools.bench.figures import Figures

NAME: Final = "restart"
LIVE: Final = 1_000_000
QUICK_LIVE: Final = 20_000
CHUNK_SIZE: Final = 100_000
_GET: Final = "/raftalloc.api.v1.Allocator/Get"
_POLL_SECONDS: Final = 0.02
_REPLY_SECONDS: Final = 120.0


async def measure(context: Context) -> None:
    """Fill a cluster once, then restart a follower, then all replicas."""
    live = QUICK_LIVE if context.quick else LIVE
    async with harness.started(context.directory / NAME, kind=LocalCluster) as running:
        cluster = running.replicas
        holder = await running.caller("holder", module="tools.bench.replica.holder")
        await running.wait_compiled()
        allocation_id = 0
        for first in range(0, live, CHUNK_SIZE):
            context.log(f"{first} of {live} allocations")
            allocation_id = (
                await holder.call("hold", count=min(CHUNK_SIZE, live - first)) or allocation_id
            )
        await holder.stop()
        follower = next(name for name in cluster.replica_ids if name != running.leader)
        for run in range(context.runs):
            context.log(f"run {run + 1} of {context.runs}")
            await _restart(context.figures, cluster, [follower], allocation_id, "a replica")
            await _restart(
                context.figures, cluster, cluster.replica_ids, allocation_id, "the cluster"
            )


async def _restart(
    figures: Figures, cluster: LocalCluster, replicas: Sequence[str], allocation_id: int, label: str
) -> None:
    for name in replicas:
        await cluster.kill(name)
    await cluster.close()
    ends = {name: cluster.log(name).stat().st_size for name in replicas}
    started, wall_s = time.perf_counter(), SystemClock().wall_ms() / 1000
    cluster.start(*replicas)
    first = await _first_response(cluster, replicas, allocation_id)
    figures.add(NAME, f"{label}: first response", time.perf_counter() - started, "s")
    recovered = _recovered_at(cluster.log(first).read_bytes()[ends[first] :].decode())
    figures.add(NAME, f"{label}: recovered", recovered - wall_s, "s")
    figures.add(NAME, f"{label}: cpu", cpu_seconds(cluster.pid(first), children=False), "s")
    await cluster.wait_responsive()
    await cluster.wait_leader()


async def _first_response(
    cluster: LocalCluster, replicas: Sequence[str], allocation_id: int
) -> str:
    """Poll the replicas until one of them answers a read."""

    async def poll(name: str) -> str:
        request = allocator_pb2.GetRequest(id=allocation_id)
        while True:
            try:
                response, _ = await cluster.transport(name).unary(
                    _GET, request, allocator_pb2.GetResponse, timeout=_REPLY_SECONDS
                )
            except RaftallocError:
                await asyncio.sleep(_POLL_SECONDS)
            else:
                assert response.allocation.id == allocation_id
                return name

    polls = [asyncio.create_task(poll(name)) for name in replicas]
    try:
        async with asyncio.timeout(_REPLY_SECONDS):
            done, _ = await asyncio.wait(polls, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()
    finally:
        for task in polls:
            task.cancel()


def _recovered_at(log: str) -> float:
    """Return the Unix time at which the replica logged its recovery."""
    line = next(line for line in log.splitlines() if "recovered" in line)
    return datetime.fromisoformat(line.split()[0]).timestamp()


def relate(_figures: Figures) -> None:
    """This benchmark has no ratios."""


BENCH: Final = Bench(
    NAME, "the restart time with 1,000,000 live allocations", measure, relate
)  # fmt: skip
