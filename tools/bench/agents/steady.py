"""The cost of a steady load. The server and its workers get one core, and the agents the others."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from raftalloc import ResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.agents import baselines, workload
from tools.bench.agents.generator import Generators, on_cores
from tools.bench.figures import quantiles_ms
from tools.bench.profiling.machine import cpu_seconds, resident_mb
from tools.bench.support.harness import BenchCluster

Results = dict[str, tuple[float, str]]
"""Values and units by name."""

CORES: Final = sorted(os.sched_getaffinity(0))
SERVER_CORES, AGENT_CORES = CORES[:1], CORES[1:] or CORES
WORK_SECONDS: Final = workload.CALLS_PER_GRANT * workload.CALL_SECONDS
RENEWAL_SECONDS: Final = 9.0
STARTS_PER_SECOND: Final = 60


@dataclass(frozen=True, slots=True)
class Load:
    """A number of agents in one mode, and optionally of node agents."""

    mode: str
    agents: int
    nodes: int = 0
    has_budgets: bool = False

    @property
    def start_seconds(self) -> float:
        """The time over which agents start: whole cycles, so that their messages arrive evenly."""
        cycle = WORK_SECONDS if "work" in self.mode else RENEWAL_SECONDS
        cycle = baselines.INTERVAL_SECONDS.get(self.mode, cycle)
        return cycle * max(1, round(self.agents / STARTS_PER_SECOND / cycle))


async def set_up(cluster: LocalCluster, load: Load) -> None:
    """Start the replicas, and give them the capacity and the rate limit for a load."""
    cluster.start()
    running = BenchCluster(cluster, await cluster.wait_leader())
    await running.wait_compiled()
    await running.start_rollups()
    async with ResourceManager(config_path=cluster.config.path, timeout=60) as manager:
        if not load.nodes:
            await manager.register_node("box", {"cpu": 2 * load.agents})
        if load.mode == "wait":
            await manager.set_rate_limit(workload.LIMIT, requests="10/s")
        else:
            await manager.set_rate_limit(
                workload.LIMIT, requests="600000/min", tokens="600000000/min"
            )
        if load.has_budgets:
            await manager.set_prices({"cpu": 1}, token_rates={workload.LIMIT: {"tokens": 1}})
            budgets = {"cost": "1000000/month", f"tokens.{workload.LIMIT}": f"{10**12}/day"}
            await manager.set_quota("agent", {}, budgets=budgets)


async def measure(
    directory: Path, load: Load, seconds: float, kind: type[LocalCluster] = LocalCluster
) -> Results:
    """Measure one replica, or the baseline server that the load is for."""
    async with kind.create(directory, replicas=1, any_ports=True) as cluster:

        async def log_index() -> int:
            return (await cluster.status("n1", seconds=30)).applied_index

        with on_cores(SERVER_CORES):
            if load.mode in baselines.MODES:
                async with baselines.started(load.mode, cluster) as (pid, target):
                    return await _observe(pid, Generators(directory, target), load, seconds)
            await set_up(cluster, load)
            generators = Generators(directory, str(cluster.config.path))
            return await _observe(cluster.pid("n1"), generators, load, seconds, log_index)


async def _observe(
    pid: int,
    generators: Generators,
    load: Load,
    seconds: float,
    log_index: Callable[[], Awaitable[int]] | None = None,
) -> Results:
    async def counters() -> tuple[int, float, float, float]:
        index = await log_index() if log_index else 0
        agents = sum(cpu_seconds(child.pid) for child in generators.children)
        return index, time.perf_counter(), cpu_seconds(pid), agents

    async with generators:
        with on_cores(AGENT_CORES):
            # Without the workers, whose size does not depend on the connections.
            idle_mb = resident_mb(pid, children=False)
            if load.nodes:
                await generators.add("light-node", load.nodes, load.start_seconds)
            await generators.add(load.mode, load.agents, load.start_seconds)
            await asyncio.sleep(workload.CALL_SECONDS)
            await generators.collect()
            before = await counters()
            await asyncio.sleep(seconds)
            tally, after = await generators.collect(), await counters()
            added_mb = resident_mb(pid, children=False) - idle_mb
            connections = len(psutil.Process(pid).net_connections("tcp"))
    assert connections >= load.agents + load.nodes, f"only {connections} connections are open"
    entries, elapsed, server, agents = (b - a for a, b in zip(before, after, strict=True))
    p50, p99 = quantiles_ms(tally.grant_seconds)
    results = {
        "cpu": (100 * server / elapsed, "% of a core"),
        "generator_cpu": (100 * agents / elapsed, "% of a core"),
        "memory": (1024 * added_mb / (load.agents + load.nodes) if log_index else 0, "KB each"),
        "entries": (entries / elapsed, "1/s"),
        "calls": (tally.calls / elapsed, "1/s"),
        "grants": (len(tally.grant_seconds) / elapsed, "1/s"),
        "grant_p50": (p50, "ms"),
        "grant_p99": (p99, "ms"),
    }
    return {name: result for name, result in results.items() if result[0]}
