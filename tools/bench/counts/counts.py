"""The bytecodes of one grant and its release, in a real replica and in the client, beside the last release.

Unlike a time, a count repeats on any machine. It covers all threads and libraries, but no compiled code.
The calls are made one at a time: alone, and while 150 requests compete for something that they do not need.
Timers and cache misses add work to some of them, so the result is the lowest decile.
"""

import asyncio
import os
import statistics
from pathlib import Path
from random import Random  # noqa: TID251 - seeded
from typing import Final
from unittest import mock

from raftalloc.api.v1.allocator_pb2 import AllocateBatchRequest
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from tools.bench.busy.managers import bystanders
from tools.bench.busy.shortages import SHORTAGES
from tools.bench.counts import caller, replica
from tools.bench.counts.counter import BytecodeCounter
from tools.bench.figures import Figures
from tools.bench.registry import Bench, Context
from tools.bench.support import trees
from tools.bench.support.children import ROOT, Child
from tools.support import releases

NAME: Final = "counts"
BASELINE: Final = releases.LATEST_RELEASE
CLIENT: Final = "client"
_WARM_UP_GRANTS: Final = 30
_COUNTED_GRANTS: Final = 30


async def count_all(directory: Path, tree: Path = ROOT) -> dict[str, float]:
    """Count the `raftalloc` package in `tree`."""
    counts = {}
    for queue in bystanders.QUEUES:
        leader, client = await _count_beside(queue, directory / queue, tree)
        counts[f"leader beside {queue}"] = leader
        if queue == bystanders.NO_QUEUE:
            counts[CLIENT] = client
    return counts


async def _count_beside(queue: str, directory: Path, tree: Path) -> tuple[float, float]:
    leader_path = directory / "leader.count"
    client_path = directory / "client.count"
    async with _counting_cluster(tree, leader_path).create(
        directory, replicas=1, any_ports=True
    ) as cluster:
        with mock.patch.dict(os.environ, PYTHONPATH=str(ROOT)):
            cluster.start()
        await cluster.wait_responsive()
        leader = await cluster.wait_leader()
        await bystanders.set_up_fleet(cluster, queue)
        if queue != bystanders.NO_QUEUE:
            await _fill_queue(cluster, queue)
        child = await Child.start(
            caller.__name__,
            directory / "caller.log",
            tree,
            config_path=cluster.config.path,
            counter_path=str(client_path),
        )
        try:
            for _ in range(_WARM_UP_GRANTS):
                await child.call("acquire")
            os.kill(cluster.pid(leader), replica.START_SIGNAL)
            await child.call("start_counting")
            leader_count, client_count = await _count_grants(child, leader_path, client_path)
        finally:
            await child.stop()
    return leader_count, client_count


def _counting_cluster(tree: Path, counter_path: Path) -> type[LocalCluster]:
    class CountingCluster(trees.cluster_type(tree)):  # type: ignore[misc]
        def program(self, replica_id: str) -> tuple[str, ...]:
            _, *arguments = super().program(replica_id)
            return replica.__name__, str(counter_path), *arguments

    return CountingCluster


async def _fill_queue(cluster: LocalCluster, queue: str) -> None:
    rng = Random(0)
    tasks = (
        SHORTAGES[queue].draw_competing(rng, bystanders.TEAMS, number)
        for number in range(bystanders.WAITERS)
    )
    batch = AllocateBatchRequest(requests=[task.request for task in tasks])
    async with Client(cluster.endpoints, tls=cluster.tls, timeout=60) as client:
        responses = (await client.allocator.allocate_batch(batch)).responses
    waiting = sum(each.HasField("queued") for each in responses)
    assert waiting > bystanders.WAITERS // 2, f"only {waiting} requests wait"


async def _count_grants(child: Child, *paths: Path) -> list[float]:
    """Return the count for one grant in each file."""
    counters = [BytecodeCounter(path) for path in paths]
    samples: list[list[int]] = [[] for _ in counters]
    for _ in range(_COUNTED_GRANTS):
        totals = [counter.read_when_quiet() for counter in counters]
        await child.call("acquire")
        for counter, before, counts in zip(counters, totals, samples, strict=True):
            counts.append(counter.read_when_quiet() - before)
    return [round(statistics.quantiles(counts, n=10)[0]) for counts in samples]


def measure(context: Context) -> None:
    by_suffix = {"": ROOT}
    if reason := releases.unavailable_reason(BASELINE):
        context.log(f"the comparison is skipped: {reason}")
    elif not context.quick:
        by_suffix[f" in {BASELINE}"] = trees.release_tree(BASELINE, context.directory.parent)
    for run in range(context.runs):
        for suffix, tree in by_suffix.items():
            directory = context.directory / f"{NAME}-{tree.name}-{run}"
            for name, count in asyncio.run(count_all(directory, tree)).items():
                context.figures.add(NAME, name + suffix, count, "bytecodes")


def relate(figures: Figures) -> None:
    for name in CLIENT, *(f"leader beside {queue}" for queue in bystanders.QUEUES):
        released = (NAME, f"{name} in {BASELINE}", 1.0)
        figures.relate(f"bytecodes of the {name} / {BASELINE}", (NAME, name), [released])


BENCH: Final = Bench(
    NAME,
    "the bytecodes of a grant in the leader and the client, beside the last release",
    measure,
    relate,
)
