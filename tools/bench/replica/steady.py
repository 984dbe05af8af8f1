"""The longest event loop steps of a leader with 1,000,000 live allocations.

In `growing`, the allocations arrive and the tables grow. `serving` adds one batch of 1,000 leased
allocations at a time, and `snapshot` does the same during a snapshot. `full` keeps eight batches in
flight, so that entries reach their maximum size.

`pause` is CPU time, and `pause_wall` includes time lost to other processes. `sync` is the journal's
longest fdatasync. `even_work` repeats a fixed computation without load, to show the machine's own
variation.
"""

import asyncio
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.figures import quantiles_ms
from tools.bench.profiling.stopwatch import SYNC, pauses
from tools.bench.registry import Bench, Context
from tools.bench.replica.restart import LIVE, QUICK_LIVE
from tools.bench.rpc.batch import LARGE_NODES, LEASE_MS
from tools.bench.support import harness
from tools.bench.support.job import record

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tools.bench.figures import Figures
    from tools.bench.support.children import Child

NAME: Final = "steady"
SIZE: Final = 1_000
_EVEN_NUMBERS: Final = 100_000
_SNAPSHOT: Final = "/raftalloc.api.v1.Admin/Snapshot"
_SNAPSHOT_SECONDS: Final = 60.0


class _Timed(LocalCluster):
    """Replicas that record their long event loop steps."""

    def program(self, replica_id: str) -> tuple[str, ...]:
        """Run the replica under `stopwatch`."""
        return (
            "tools.bench.profiling.stopwatch",
            str(_file(self, replica_id)),
            *super().program(replica_id),
        )


def _file(cluster: LocalCluster, replica_id: str) -> Path:
    return cluster.log(replica_id).with_suffix(".pauses")


async def measure(context: Context) -> None:
    """Fill a cluster once, then run the cases."""
    live, nodes = (QUICK_LIVE, SIZE) if context.quick else (LIVE, LARGE_NODES)
    async with harness.started(context.directory / NAME, nodes, kind=_Timed) as cluster:
        await cluster.wait_compiled()
        caller = await cluster.caller(NAME, batch=SIZE)
        try:
            context.log(f"creating {live} allocations")
            with _watched(context, cluster, "growing"):
                while live > 0:
                    live -= await caller.call("fill", callers=1, messages=QUICK_LIVE // SIZE)
            for run in range(context.runs):
                context.log(f"run {run + 1} of {context.runs}")
                await _serve(context, cluster, caller)
        finally:
            await caller.stop()


async def _serve(context: Context, cluster: harness.BenchCluster, caller: Child) -> None:
    async def load(case: str, callers: int = 1) -> None:
        result = await caller.call(
            "load", callers=callers, seconds=context.seconds, lease_ms=LEASE_MS
        )
        record(context.figures, NAME, case, result, {})

    async def snapshot() -> None:
        request, response = admin_pb2.SnapshotRequest(), admin_pb2.SnapshotResponse
        await cluster.replicas.transport(cluster.leader).unary(
            _SNAPSHOT, request, response, timeout=_SNAPSHOT_SECONDS
        )

    with _watched(context, cluster, "snapshot"):
        await asyncio.gather(load("snapshot"), snapshot())
    with _watched(context, cluster, "serving"):
        await load("serving")
    with _watched(context, cluster, "full"):
        await load("full", callers=8)
    _even_work(context)


def _even_work(context: Context) -> None:
    steps: list[float] = []
    while sum(steps) < context.seconds:
        started = time.thread_time()
        sum(number * number for number in range(_EVEN_NUMBERS))
        steps.append(time.thread_time() - started)
    context.figures.add(NAME, "even_work_p50", quantiles_ms(steps)[0], "ms")
    context.figures.add(NAME, "even_work_pause", max(steps) * 1e3, "ms")


@contextmanager
def _watched(context: Context, cluster: harness.BenchCluster, case: str) -> Iterator[None]:
    """Record the leader's longest steps. `p99` covers only steps longer than a millisecond."""
    file = _file(cluster.replicas, cluster.leader)
    before = len(pauses(file))
    yield
    written, add = pauses(file)[before:], context.figures.add
    if syncs := [each.wall_ms for each in written if each.source == SYNC]:
        add(NAME, f"{case}_sync", max(syncs), "ms")
    result = [each for each in written if each.source != SYNC]
    if result:
        context.log(f"{case}: the longest step was in {max(result).source}")
        add(NAME, f"{case}_pause", max(result).cpu_ms, "ms")
        add(NAME, f"{case}_pause_p99", quantiles_ms(each.cpu_ms / 1e3 for each in result)[1], "ms")
        add(NAME, f"{case}_pause_wall", max(each.wall_ms for each in result), "ms")


def relate(figures: Figures) -> None:
    """Compute the cost of a snapshot to callers."""
    for name in ("rate", "p99", "pause"):
        under = [(NAME, f"serving_{name}", 1.0)]
        figures.relate(f"{name} during a snapshot / without", (NAME, f"snapshot_{name}"), under)


BENCH: Final = Bench(
    NAME, "the longest pauses of a leader with 1,000,000 live allocations", measure, relate
)
