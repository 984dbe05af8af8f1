"""Loads of real managers: a deep queue, a fan-out and a surge. Each tree runs its own client."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from raftalloc import ResourceManager
from raftalloc.client.client import Client
from tools.bench.agents.generator import on_cores
from tools.bench.agents.steady import AGENT_CORES, CORES, Results
from tools.bench.busy.managers.crowd import Crowd, open_crowd
from tools.bench.busy.replica import Load, read_metric, set_up_fleet, start_replicas
from tools.bench.busy.saturation import UtilizationMeter
from tools.bench.figures import quantiles_ms
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.support.harness import BenchCluster

FAN_OUT_CORES: Final = 40
SURGE_CORES: Final = 100
_STEADY_MANAGERS: Final = 5
_ENDED_ALLOCATIONS: Final = "raftalloc_allocations_ended_total"


@asynccontextmanager
async def deep_queue(running: BenchCluster, tree: Path, load: Load) -> AsyncIterator[Crowd]:
    """Yield managers that fill the fleet and its queue. Their tasks end only after `pace`."""
    cluster = running.replicas
    (managers,) = load.agents
    async with Client(cluster.endpoints, tls=cluster.tls, timeout=120) as client:
        await set_up_fleet(client, load)
    with on_cores(AGENT_CORES if load.replicas == 1 else CORES):
        async with open_crowd(cluster, tree, managers) as crowd:
            await crowd.start("queue")
            await crowd.wait_until(lambda record: len(record.latencies) >= managers)
            yield crowd


async def observe(
    running: BenchCluster, crowd: Crowd, seconds: float, *, seeks_peak: bool = False
) -> Results:
    """Warm up, and then measure the crowd's grants for `seconds`."""
    await asyncio.sleep(seconds / 2)
    warm_up = await crowd.take()
    started = time.perf_counter()
    leader_before = _leader_cpu(running)
    meter = UtilizationMeter(running, [crowd.child.pid])
    await asyncio.sleep(seconds)
    record = await crowd.take()
    elapsed = time.perf_counter() - started
    leader = _leader_cpu(running) - leader_before
    utilization = meter.read()
    grants = len(record.grant_times)
    assert grants, f"no request was granted: {record.errors}"
    p50, p99 = quantiles_ms(record.latencies)
    return {
        "grants": (grants / elapsed, "1/s"),
        "grants_per_cpu": (grants / leader, "per CPU second"),
        "cpu": (100 * leader / elapsed, "% of a core"),
        "generator_cpu": (100 * utilization.generator, "% of a core"),
        "queued": (100 * record.queued / len(record.latencies), "%"),
        "p50": (p50, "ms"),
        "p99": (p99, "ms"),
        "errors": (warm_up.errors.total() + record.errors.total(), "calls"),
        **(utilization.name_limit(grants / elapsed) if seeks_peak else {}),
    }


async def measure_queue(
    directory: Path, tree: Path, load: Load, seconds: float, name: str
) -> dict[str, Results]:
    """Measure the busy workload at `load.rate`, unless that is 0, and then unpaced with short tasks."""
    stages = {}
    async with (
        start_replicas(directory, tree, load.replicas) as running,
        deep_queue(running, tree, load) as crowd,
    ):
        if load.rate:
            await crowd.pace(load.rate)
            stages[f"{name}_paced"] = await observe(running, crowd, seconds)
        await crowd.saturate()
        stages[name] = await observe(running, crowd, seconds, seeks_peak=True)
    return stages


async def measure_fan_out(directory: Path, tree: Path, tasks: int) -> Results:
    """Gather waiting calls on one manager of a tenant."""
    async with (
        start_replicas(directory, tree, 1) as running,
        ResourceManager(config_path=running.replicas.config.path) as admin,
        open_crowd(running.replicas, tree, 1, "crawl") as crowd,
    ):
        await admin.register_node("box", {"cpu": FAN_OUT_CORES})
        started = time.perf_counter()
        leader_before = _leader_cpu(running)
        await crowd.start("fan_out", tenant="crawl", tasks=tasks)
        record = await crowd.finish()
        return {
            "elapsed": (time.perf_counter() - started, "s"),
            "leader_cpu": (_leader_cpu(running) - leader_before, "s"),
            "grants": (len(record.grant_times), "grants"),
            "errors": (record.errors.total(), "calls"),
        }


async def measure_surge(directory: Path, tree: Path, agents: int) -> Results:
    """Start one tenant's agents together on three replicas, beside another tenant's steady calls."""
    async with (
        start_replicas(directory, tree, 3) as running,
        ResourceManager(config_path=running.replicas.config.path, timeout=120) as admin,
        open_crowd(running.replicas, tree, _STEADY_MANAGERS, "steady") as steady,
        open_crowd(running.replicas, tree, agents, "cron") as surge,
    ):
        await admin.register_node("box", {"cpu": SURGE_CORES, "memory": 64})
        await steady.start("steady", tenant="steady", interval=1)
        await steady.wait_until(lambda record: len(record.latencies) > _STEADY_MANAGERS)
        await steady.take()
        started = time.perf_counter()
        await surge.start("surge", tenant="cron")
        record = await surge.finish()
        elapsed = time.perf_counter() - started
        other = await steady.take()
        still_held = (await admin.get_utilization_metrics()).cpu.used
        expired = await asyncio.to_thread(read_metric, running, _ENDED_ALLOCATIONS, "LEASE_EXPIRED")
    p50, p99 = quantiles_ms(other.latencies)
    return {
        "elapsed": (elapsed, "s"),
        "grants": (len(record.grant_times), "grants"),
        "errors": (record.errors.total(), "calls"),
        "orphaned": (still_held + expired, "grants"),
        "other_p50": (p50, "ms"),
        "other_p99": (p99, "ms"),
        "other_errors": (other.errors.total(), "calls"),
    }


def _leader_cpu(running: BenchCluster) -> float:
    return cpu_seconds(running.replicas.pid(running.leader), children=False)
