"""The memory of a default replica under three grants a second, each for a new agent type and workflow.

Its clock advances by 100 seconds between batches, so the run covers twelve hours. The table of
implicit quotas is full after six.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.client.client import Client
from tools.bench.aged.clock import ClockOffset, OffsetCluster
from tools.bench.profiling.machine import resident_mb
from tools.bench.registry import Bench, Context
from tools.bench.support.harness import BenchCluster, release

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "names"
HOURS: Final = 12
STEP_SECONDS: Final = 100
GRANTS_PER_STEP: Final = 3 * STEP_SECONDS
STEPS_PER_HOUR: Final = 3_600 // STEP_SECONDS
STEPS_PER_HOUR_QUICK: Final = 1
SETTLE_SECONDS: Final = 1.5
_REPLICA: Final = "n1"


async def measure(context: Context) -> None:
    """Record the memory after each hour."""
    steps = STEPS_PER_HOUR_QUICK if context.quick else STEPS_PER_HOUR
    directory = context.directory / NAME
    async with OffsetCluster.create(directory, replicas=1, any_ports=True) as cluster:
        offset = ClockOffset(cluster.offset_path)
        cluster.start()
        running = BenchCluster(cluster, await cluster.wait_leader())
        await running.wait_compiled()
        await running.start_rollups()
        pid = cluster.pid(_REPLICA)
        async with Client(cluster.endpoints, tls=cluster.tls, timeout=60) as client:
            node = fleet_pb2.RegisterNodeRequest(
                node_id="n", capacity={"cpu": 640_000}, static=True
            )
            await client.fleet.register_node(node)
            for hour in range(HOURS + 1):
                for step in range(max(hour - 1, 0) * steps, hour * steps):
                    offset.ms += 1_000 * STEP_SECONDS
                    await _grant_and_release(client, step)
                if hour % 3 == 0 or hour == 1:
                    await asyncio.sleep(0 if context.quick else SETTLE_SECONDS)
                    own_mb, total_mb = resident_mb(pid, children=False), resident_mb(pid)
                    context.log(f"hour {hour}: {own_mb:.0f} MB, {total_mb:.0f} MB with workers")
                    context.figures.add(NAME, f"hour {hour}", own_mb, "MB")
                    context.figures.add(NAME, f"hour {hour}, with workers", total_mb, "MB")


async def _grant_and_release(client: Client, step: int) -> None:
    # The final letter keeps a name from looking like an instance of one agent type.
    names = [f"{step:08}{number:04}y" for number in range(GRANTS_PER_STEP)]
    requests = [
        allocator_pb2.AllocateRequest(
            agent_id=f"job-{name}",
            workflow_id=f"run-{name}",
            resources={"cpu": 1_000},
            lease_ttl_ms=30_000,
        )
        for name in names
    ]
    responses = await client.allocator.allocate_many(requests)
    releases = [release(response.granted.allocations[0]) for response in responses]
    for result in await client.allocator.release_many(releases):
        assert not isinstance(result, Exception), result


def relate(figures: Figures) -> None:
    """Show whether the growth has ended."""
    figures.relate(
        f"memory with workers at hour {HOURS} / at hour 9",
        (NAME, f"hour {HOURS}, with workers"),
        [(NAME, "hour 9, with workers", 1.0)],
    )


BENCH: Final = Bench(NAME, "a replica's memory under names that never recur", measure, relate)
