"""The latency of unrelated requests beside a queue, on one replica with default settings.

The replicas of all trees stay up and take turns, because a machine's speed drifts within minutes.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftalloc import ResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from tools.bench.agents.generator import on_cores
from tools.bench.agents.slow_core import half_speed
from tools.bench.agents.steady import AGENT_CORES, SERVER_CORES, Results
from tools.bench.busy.managers.crowd import Crowd, open_crowd
from tools.bench.busy.managers.loads import observe
from tools.bench.busy.replica import probe_critical, start_replicas
from tools.bench.busy.shortages import SHORTAGES, UNRELATED
from tools.bench.figures import quantiles_ms
from tools.bench.support.harness import BenchCluster

NO_QUEUE: Final = "nothing"
QUEUES: Final = (NO_QUEUE, "provider", "gpu", "parent")
WAITERS: Final = 150
"""About 25 of them can hold the scarce thing at once."""
TEAMS: Final = 10
_BYSTANDERS: Final = 50
_PROBE_INTERVAL_SECONDS: Final = 0.25


@dataclass(frozen=True, slots=True)
class Side:
    """One tree's replica and managers, which are paused between their turns."""

    running: BenchCluster
    waiters: Crowd
    bystanders: Crowd
    prober: ResourceManager

    async def resume(self) -> None:
        await self.waiters.resume()
        await self.bystanders.resume()

    async def pause(self) -> int:
        """Wait for the calls of a turn, so that a backlog does not slow the next, and count their errors."""
        await self.waiters.pause()
        await self.bystanders.pause()
        await self.bystanders.wait_until(lambda record: record.running <= _BYSTANDERS)
        return (await self.bystanders.take()).errors.total()


async def measure(
    directory: Path,
    trees_by_label: Mapping[str, Path],
    queue: str,
    *,
    rate: float,
    seconds: float,
    runs: int,
    halves_core: bool = False,
) -> list[tuple[str, Results]]:
    """Offer `rate` unrelated requests a second, whether or not the earlier ones were answered."""
    async with AsyncExitStack() as stack:
        sides = [
            (
                label,
                await stack.enter_async_context(start_side(directory / label, tree, queue, rate)),
            )
            for label, tree in trees_by_label.items()
        ]
        measured = []
        for _ in range(runs):
            for label, side in sides:
                with half_speed(SERVER_CORES) if halves_core else nullcontext():
                    measured.append((label, await measure_turn(side, seconds)))
            sides.reverse()  # The order A B B A cancels a steady drift.
        return measured


@asynccontextmanager
async def start_queue(running: BenchCluster, tree: Path, queue: str) -> AsyncIterator[Crowd]:
    """Set up the fleet, and yield the managers that compete for the scarce thing."""
    cluster = running.replicas
    await set_up_fleet(cluster, queue)
    count = 0 if queue == NO_QUEUE else WAITERS
    with on_cores(AGENT_CORES):
        async with open_crowd(cluster, tree, count) as waiters:
            await waiters.start("compete", shortage=shortage_of(queue), teams=TEAMS)
            await waiters.wait_until(lambda record: len(record.latencies) >= count)
            yield waiters


async def set_up_fleet(cluster: LocalCluster, queue: str) -> None:
    quotas, *nodes = SHORTAGES[shortage_of(queue)].setup_steps(TEAMS)
    async with Client(cluster.endpoints, tls=cluster.tls, timeout=120) as client:
        await client.quotas.apply_quotas(quotas.apply_quotas)
        await asyncio.gather(*(client.fleet.register_node(step.register_node) for step in nodes))


def shortage_of(queue: str) -> str:
    """Return the shortage whose fleet a case uses."""
    return "gpu" if queue == NO_QUEUE else queue


@asynccontextmanager
async def start_side(directory: Path, tree: Path, queue: str, rate: float) -> AsyncIterator[Side]:
    async with (
        start_replicas(directory / "cluster", tree, 1) as running,
        start_queue(running, tree, queue) as waiters,
        open_crowd(running.replicas, tree, _BYSTANDERS, UNRELATED) as bystanders,
        ResourceManager(config_path=running.replicas.config.path, timeout=120) as prober,
    ):
        await waiters.pause()
        await bystanders.pause()
        await bystanders.offer(rate)
        await bystanders.start("unrelated", shortage=shortage_of(queue))
        yield Side(running, waiters, bystanders, prober)


async def measure_turn(side: Side, seconds: float) -> Results:
    async def probe_after_warm_up() -> list[float]:
        await asyncio.sleep(seconds / 2)
        return await probe_critical(side.prober, seconds, _PROBE_INTERVAL_SECONDS)

    await side.resume()
    results, critical_seconds = await asyncio.gather(
        observe(side.running, side.bystanders, seconds), probe_after_warm_up()
    )
    late_errors = await side.pause()
    waiters = await side.waiters.take()
    errors = results["errors"][0] + late_errors + waiters.errors.total()
    results["errors"] = (errors, "calls")
    results["critical_p50"] = (quantiles_ms(critical_seconds)[0], "ms")
    if waiters.latencies:
        results["waiters_queued"] = (100 * waiters.queued / len(waiters.latencies), "%")
        results["waiter_grants"] = (len(waiters.grant_times), "grants")
    return results
