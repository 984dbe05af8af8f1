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
_TEAMS: Final = 10
_BYSTANDERS: Final = 50
_PROBE_INTERVAL_SECONDS: Final = 0.25


@dataclass(frozen=True, slots=True)
class _Side:
    """One tree's replica and managers, which are paused between their turns."""

    running: BenchCluster
    waiters: Crowd
    bystanders: Crowd
    prober: ResourceManager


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
            (label, await stack.enter_async_context(_start(directory / label, tree, queue, rate)))
            for label, tree in trees_by_label.items()
        ]
        measured = []
        for _ in range(runs):
            for label, side in sides:
                with half_speed(SERVER_CORES) if halves_core else nullcontext():
                    measured.append((label, await _measure_turn(side, seconds)))
            sides.reverse()  # The order A B B A cancels a steady drift.
        return measured


@asynccontextmanager
async def start_queue(running: BenchCluster, tree: Path, queue: str) -> AsyncIterator[Crowd]:
    """Set up the fleet, and yield the managers that compete for the scarce thing."""
    cluster = running.replicas
    quotas, *nodes = SHORTAGES[shortage_of(queue)].setup_steps(_TEAMS)
    async with Client(cluster.endpoints, tls=cluster.tls, timeout=120) as client:
        await client.quotas.apply_quotas(quotas.apply_quotas)
        await asyncio.gather(*(client.fleet.register_node(step.register_node) for step in nodes))
    count = 0 if queue == NO_QUEUE else WAITERS
    with on_cores(AGENT_CORES):
        async with open_crowd(cluster, tree, count) as waiters:
            await waiters.start("compete", shortage=shortage_of(queue), teams=_TEAMS)
            await waiters.wait_until(lambda record: len(record.latencies) >= count)
            yield waiters


def shortage_of(queue: str) -> str:
    """Return the shortage whose fleet a case uses."""
    return "gpu" if queue == NO_QUEUE else queue


@asynccontextmanager
async def _start(directory: Path, tree: Path, queue: str, rate: float) -> AsyncIterator[_Side]:
    async with (
        start_replicas(directory / "cluster", tree, 1) as running,
        start_queue(running, tree, queue) as waiters,
        open_crowd(running.replicas, tree, _BYSTANDERS, UNRELATED) as bystanders,
        ResourceManager(config_path=running.replicas.config.path, timeout=120) as prober,
    ):
        await waiters.pause()
        await bystanders.pause()
        interval = _BYSTANDERS / rate
        await bystanders.start("unrelated", shortage=shortage_of(queue), interval=interval)
        yield _Side(running, waiters, bystanders, prober)


async def _measure_turn(side: _Side, seconds: float) -> Results:
    async def probe_after_warm_up() -> list[float]:
        await asyncio.sleep(seconds / 2)
        return await probe_critical(side.prober, seconds, _PROBE_INTERVAL_SECONDS)

    await side.waiters.resume()
    await side.bystanders.resume()
    results, critical_seconds = await asyncio.gather(
        observe(side.running, side.bystanders, seconds), probe_after_warm_up()
    )
    await side.waiters.pause()
    await side.bystanders.pause()
    # A backlog must fail its calls in this turn, and not slow the next.
    await side.bystanders.wait_until(lambda record: record.running <= _BYSTANDERS)
    late = await side.bystanders.take()
    waiters = await side.waiters.take()
    errors = results["errors"][0] + late.errors.total() + waiters.errors.total()
    results["errors"] = (errors, "calls")
    results["critical_p50"] = (quantiles_ms(critical_seconds)[0], "ms")
    if waiters.latencies:
        results["waiters_queued"] = (100 * waiters.queued / len(waiters.latencies), "%")
        results["waiter_grants"] = (len(waiters.grant_times), "grants")
    return results
