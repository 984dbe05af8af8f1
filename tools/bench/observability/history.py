"""The time and peak client memory of `events history --csv`, for a short and a long history."""

import asyncio
import csv
import subprocess
import sys
import time
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.busy.workload import pod_name
from tools.bench.registry import Bench, Context
from tools.bench.support.harness import release

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from tools.bench.figures import Figures

NAME: Final = "history"
SHORT_ROWS: Final = 2_000
LONG_ROWS: Final = 200_000
BATCH: Final = 1_000
# A child's `ru_maxrss` starts at its parent's, so the child reports its own peak.
_MEASURED_CLI: Final = """
import runpy, sys
try:
    runpy.run_module("raftalloc.cli.main", run_name="__main__")
finally:
    sys.stderr.write(open("/proc/self/status").read())
"""


async def measure(context: Context) -> None:
    long_rows = 2 * SHORT_ROWS if context.quick else LONG_ROWS
    async with LocalCluster.create(context.directory / NAME, replicas=1, any_ports=True) as cluster:
        cluster.start()
        await cluster.wait_leader()
        async with cluster.client(timeout=300) as client:
            node = fleet_pb2.RegisterNodeRequest(
                node_id="worker", capacity={"cpu": BATCH * 1000}, static=True
            )
            await client.fleet.register_node(node)
            for case, start, rows in (("short", 0, SHORT_ROWS), ("long", SHORT_ROWS, long_rows)):
                for first in range(start, rows, BATCH):
                    await _grant_and_release(client, first)
                await asyncio.to_thread(_export, cluster, case, rows, context.figures)


async def _grant_and_release(client: Client, first: int) -> None:
    requests = [
        allocator_pb2.AllocateRequest(
            agent_id=pod_name("scan", number), agent_type="scan", resources={"cpu": 500}
        )
        for number in range(first, first + BATCH)
    ]
    responses = await client.allocator.allocate_many(requests)
    await client.allocator.release_many(
        [release(each.granted.allocations[0]) for each in responses]
    )


def _export(cluster: LocalCluster, case: str, rows: int, figures: Figures) -> None:
    command = [sys.executable, "-c", _MEASURED_CLI, "events", "history", "--csv"]
    command += ["--config", str(cluster.config.path)]
    started = time.perf_counter()
    result = subprocess.run(command, check=True, capture_output=True, text=True)
    figures.add(NAME, f"{case} export", time.perf_counter() - started, "s")
    ids = [row["allocation_id"] for row in csv.DictReader(result.stdout.splitlines())]
    assert len(ids) == len(set(ids)) == rows
    peak_kib = int(result.stderr.partition("VmHWM:")[2].split()[0])
    figures.add(NAME, f"{case} export, client memory", peak_kib / 1024, "MiB")


def relate(figures: Figures) -> None:
    short = (NAME, "short export, client memory", 1)
    figures.relate(
        "history: memory of a long / short export", (NAME, "long export, client memory"), [short]
    )


BENCH: Final = Bench(NAME, "the CSV export of the allocation history", measure, relate)
