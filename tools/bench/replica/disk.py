"""The disk space that a grant and its release take in the event store and in a backup.

500 pods run tasks of mixed sizes, each with a lease and a workflow ID of its own. Few calls share a
log entry, as at 10,000 grants a minute: larger entries would compress better.
"""

import asyncio
import random  # noqa: TID251 - seeded
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.busy.workload import TENANTS, draw_task, pod_name
from tools.bench.registry import Bench, Context
from tools.bench.support.harness import release

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from tools.bench.figures import Figures

NAME: Final = "disk"
GRANTS: Final = 100_000
GRANTS_QUICK: Final = 3_000  # Enough log entries for a snapshot.
GRANTS_PER_ENTRY: Final = 5
PODS: Final = [pod_name(f"t{number % TENANTS}", number) for number in range(500)]
_NODES: Final = 20
_REPLICA: Final = "n1"
_TIMEOUT_SECONDS: Final = 300


async def measure(context: Context) -> None:
    """Make the grants on one replica, and divide the size of its files by their number."""
    grants = GRANTS_QUICK if context.quick else GRANTS
    directory = context.directory / NAME
    backup = directory / "cluster.backup"
    async with LocalCluster.create(directory, replicas=1, any_ports=True) as cluster:
        await _start(cluster)
        async with cluster.client(timeout=_TIMEOUT_SECONDS) as client:
            await _register_nodes(client)
            await _run_tasks(client, grants)
            await client.events.history(events_pb2.HistoryRequest())  # Waits for the rollups.
        await cluster.stop()
        await _start(cluster)  # On opening, RocksDB turns its uncompressed log into a table file.
        command = [sys.executable, "-m", "raftalloc.cli.main", "backup", str(backup)]
        command += ["--config", str(cluster.config.path)]
        await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
        data = Path(cluster.config.data_directory(_REPLICA))
        sizes = {
            "event store": _size_of(data, "events/db/*"),
            # The other files of a snapshot are hard links to the event store.
            "state snapshots": _size_of(data, "events/snapshots/*/state"),
            "rollups": _size_of(data, "rollups/*"),
            "backup": backup.stat().st_size,
        }
    for name, size in sizes.items():
        context.figures.add(NAME, name, size / grants, "bytes/grant")


async def _start(cluster: LocalCluster) -> None:
    cluster.start()
    await cluster.wait_leader()


async def _register_nodes(client: Client) -> None:
    for number in range(_NODES):
        node = fleet_pb2.RegisterNodeRequest(
            node_id=f"worker-{number}",
            capacity={"cpu": 64_000, "memory": 512 * 1_024},
            devices=["A100"] * 4,
            static=True,
        )
        await client.fleet.register_node(node)


async def _run_tasks(client: Client, grants: int) -> None:
    rng = random.Random(0)
    for _ in range(grants // GRANTS_PER_ENTRY):
        requests = [_draw_request(rng) for _ in range(GRANTS_PER_ENTRY)]
        responses = await client.allocator.allocate_many(requests)
        releases = [release(response.granted.allocations[0]) for response in responses]
        for result in await client.allocator.release_many(releases):
            assert not isinstance(result, Exception), result


def _draw_request(rng: random.Random) -> allocator_pb2.AllocateRequest:
    request = draw_task(rng, f"run-{rng.getrandbits(48):012x}", wait_ms=0).request
    request.agent_id = rng.choice(PODS)
    request.lease_ttl_ms = 30_000
    request.ClearField("duration_ms")
    return request


def _size_of(directory: Path, pattern: str) -> int:
    return sum(path.stat().st_size for path in directory.glob(pattern))


def relate(figures: Figures) -> None:
    """Compare the backup with the files that it restores."""
    figures.relate(
        "backup / (event store + rollups)",
        (NAME, "backup"),
        [(NAME, "event store", 1.0), (NAME, "rollups", 1.0)],
    )


BENCH: Final = Bench(
    NAME, "the disk space of a grant, in the store and in a backup", measure, relate
)
