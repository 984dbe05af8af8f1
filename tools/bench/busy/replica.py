"""The busy workload on real replicas, from separate agents.

A single replica gets the first core, and the agents the others. Three replicas share all cores with them.
Meanwhile a manager holds a short lease, and makes CRITICAL requests.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from random import Random  # noqa: TID251 - seeded
from typing import Final

import psutil

from raftalloc import ResourceManager
from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2
from raftalloc.client.client import Client
from tools.bench.agents.generator import Generators, on_cores
from tools.bench.agents.steady import AGENT_CORES, CORES, SERVER_CORES, Results
from tools.bench.busy import workload
from tools.bench.busy.saturation import UtilizationMeter
from tools.bench.figures import quantiles_ms
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.support import trees
from tools.bench.support.harness import BenchCluster
from tools.support.metrics import fetch_metrics

CONNECTIONS_PER_SECOND: Final = 300
SHORT_LEASE_SECONDS: Final = 5
PROBE_INTERVAL_SECONDS: Final = 0.1
_PRIORITIES: Final = ("critical", "high", "medium", "low")
_BATCH: Final = 200
_SHED_CALLS: Final = "raftalloc_calls_shed_total"
_ROLLUP_WORKER: Final = "raftalloc.server.worker.rollups"


@dataclass(frozen=True, slots=True)
class Load:
    """A fleet, and the numbers of agents to measure in turn.

    Long tasks fill all but `open_nodes` of the nodes, and the agents compete for those. They start
    `rate` tasks a second in all, or at 0, each starts a task as soon as its last one has ended.
    With `settle_seconds`, the last number of agents is measured again after that much longer.
    """

    nodes: int
    open_nodes: int
    agents: Sequence[int]
    budgeted_tenants: int = 1
    replicas: int = 1
    rate: float = 0
    settle_seconds: int = 0

    @property
    def mode(self) -> str:
        return "queued" if self.open_nodes < self.nodes else "busy"

    def divided_by(self, divisor: int) -> Load:
        """Return the load with fewer nodes and agents, and less time to settle."""
        return replace(
            self,
            nodes=self.nodes // divisor,
            open_nodes=self.open_nodes // divisor,
            agents=[agents // divisor for agents in self.agents],
            settle_seconds=self.settle_seconds // divisor,
        )


async def measure(directory: Path, tree: Path, load: Load, seconds: float) -> list[Results]:
    """Run the `raftalloc` package in `tree`, and return the results for each number of agents."""
    async with start_replicas(directory, tree, load.replicas) as running:
        cluster = running.replicas
        leader = cluster.endpoint(running.leader)
        target = json.dumps([str(cluster.config.path), leader])
        async with (
            Client([leader], tls=cluster.tls, timeout=120, attempt_timeout=120) as client,
            ResourceManager(config_path=cluster.config.path, timeout=120) as manager,
        ):
            await set_up_fleet(client, load)
            results = []
            async with Generators(directory, target) as generators:
                with on_cores(AGENT_CORES if load.replicas == 1 else CORES):
                    for agents in load.agents:
                        await _connect(generators, load.mode, agents)
                rollups_before = await _catch_up_rollups(running, client)
                calls_before = generators.calls
                for agents, child in zip(load.agents, generators.children, strict=True):
                    await child.call("begin", period=agents / load.rate if load.rate else 0)
                    # Paced agents start in turn, and the replica's heap grows until all of them have.
                    await _warm_up(generators, agents if load.rate else agents // 2)
                    results.append(await _observe(running, manager, generators, load, seconds))
                if load.settle_seconds:
                    await asyncio.sleep(load.settle_seconds)
                    results.append(await _observe(running, manager, generators, load, seconds))
            rollup_seconds = await _catch_up_rollups(running, client) - rollups_before
    tasks = generators.calls - calls_before
    results[-1]["rollup_cpu"] = (1000 * rollup_seconds / tasks, "ms a task")
    if rollup_seconds:
        results[-1]["rollup_rate"] = (tasks / rollup_seconds, "tasks per CPU second")
    return results


@asynccontextmanager
async def start_replicas(directory: Path, tree: Path, count: int) -> AsyncIterator[BenchCluster]:
    async with trees.cluster_type(tree).create(
        directory, replicas=count, any_ports=True
    ) as cluster:
        with on_cores(SERVER_CORES if count == 1 else CORES):
            cluster.start()
        await cluster.wait_responsive()
        running = BenchCluster(cluster, await cluster.wait_leader())
        await running.wait_compiled()
        await running.start_rollups()
        yield running


async def _catch_up_rollups(running: BenchCluster, client: Client) -> float:
    """Wait for the leader's rollups, which are paced under load, and return their worker's CPU time."""
    await client.events.history(events_pb2.HistoryRequest())
    children = psutil.Process(running.replicas.pid(running.leader)).children()
    (worker,) = (child for child in children if _ROLLUP_WORKER in child.cmdline())
    return cpu_seconds(worker.pid)


async def set_up_fleet(client: Client, load: Load) -> None:
    """Fill the fleet with tasks that outlast the run, before the open nodes join it."""
    await client.analytics.set_prices(workload.PRICES)
    nodes: list[fleet_pb2.RegisterNodeRequest] = []
    others = []
    now_ms = time.time_ns() // 1_000_000
    for step in workload.setup_steps(load.nodes, now_ms, load.budgeted_tenants):
        if step.HasField("register_node"):
            nodes.append(step.register_node)
        else:
            others.append(step)
    await asyncio.gather(*map(client.fleet.register_node, nodes[load.open_nodes :]))
    rng = Random(5)
    rejections = 0
    while load.open_nodes < load.nodes and rejections < _BATCH // 2:
        requests = [workload.draw_task(rng, "long", wait_ms=0).request for _ in range(_BATCH)]
        for request in requests:
            request.duration_ms += 5 * workload.MINUTE_MS
        batch = allocator_pb2.AllocateBatchRequest(requests=requests)
        responses = (await client.allocator.allocate_batch(batch)).responses
        rejections = sum(response.HasField("rejected") for response in responses)
    await asyncio.gather(*map(client.fleet.register_node, nodes[: load.open_nodes]))
    for step in others:
        if step.HasField("apply_quotas"):
            await client.quotas.apply_quotas(step.apply_quotas)
        else:
            await client.reservations.reserve(step.reserve)


async def _connect(generators: Generators, mode: str, agents: int) -> None:
    """Add a process with agents up to the number, and wait until all of them have connected."""
    missing = agents - (await generators.collect()).connections
    await generators.add(mode, missing, missing / CONNECTIONS_PER_SECOND)
    while (await generators.collect()).connections < agents:  # noqa: ASYNC110 - in other processes
        await asyncio.sleep(0.5)


async def _warm_up(generators: Generators, tasks: int) -> None:
    """Wait until this many further tasks have started."""
    target = generators.calls + tasks
    while generators.calls < target:
        await asyncio.sleep(0.5)
        await generators.collect()


async def _observe(
    running: BenchCluster,
    manager: ResourceManager,
    generators: Generators,
    load: Load,
    seconds: float,
) -> Results:
    cluster = running.replicas
    followers = [name for name in cluster.replica_ids if name != running.leader]

    async def read_counters() -> dict[str, float]:
        status = await cluster.status(running.leader, seconds=60)
        return {
            "entries": status.applied_index,
            "elapsed": time.perf_counter(),
            "leader": cpu_seconds(cluster.pid(running.leader), children=False),
            "followers": sum(cpu_seconds(cluster.pid(name), children=False) for name in followers),
            "generators": sum(cpu_seconds(child.pid) for child in generators.children),
        }

    async with manager.acquire(
        memory="1MiB",
        agent_id="t1_lease",
        priority="CRITICAL",
        lease_ttl=SHORT_LEASE_SECONDS,
        local=False,
    ) as short_lease:
        shed_before = await asyncio.to_thread(read_metric, running, _SHED_CALLS)
        before = await read_counters()
        await generators.collect()
        meter = UtilizationMeter(running, [child.pid for child in generators.children])
        critical_seconds = await probe_critical(manager, seconds, PROBE_INTERVAL_SECONDS)
        utilization = meter.read()
        spent = {name: value - before[name] for name, value in (await read_counters()).items()}
        tally = await generators.collect()
        shed = await asyncio.to_thread(read_metric, running, _SHED_CALLS) - shed_before
        lost_leases = tally.lost_tasks + (short_lease.lost is not None)

    grants, elapsed = tally.calls, spent["elapsed"]
    assert grants, "no request was granted"
    results = {
        "grants": (grants / elapsed, "1/s"),
        "grants_per_cpu": (grants / spent["leader"], "per CPU second"),
        "cpu": (100 * spent["leader"] / elapsed, "% of a core"),
        "generator_cpu": (100 * spent["generators"] / elapsed, "% of a core"),
        "grants_per_entry": (grants / spent["entries"], "grants"),
        "shed": (shed / grants, "calls a grant"),
        "from_queue": (100 * tally.queued_grants / grants, "%"),
        "lost_leases": (lost_leases, "leases"),
    }
    if not load.rate:
        results |= utilization.name_limit(grants / elapsed)
    if followers:
        results["follower_cpu"] = (1000 * spent["followers"] / len(followers) / grants, "ms a task")
    return results | _summarize_latencies({**tally.call_seconds, "critical": critical_seconds})


def read_metric(running: BenchCluster, name: str, label: str = "") -> float:
    """Sum the leader's series of a metric whose labels contain `label`."""
    lines = fetch_metrics(running.replicas.config, running.leader).splitlines()
    series = (line for line in lines if line.startswith(name) and label in line)
    return sum(float(line.split()[-1]) for line in series)


def _summarize_latencies(by_priority: dict[str, list[float]]) -> Results:
    """Return the number and the quantiles of the answered `Allocate` calls, in all and by priority.

    A saturated replica may answer none of a low priority.
    """
    samples = {"": list(chain.from_iterable(by_priority.values()))}
    samples |= {f"{name}_": by_priority.get(name, []) for name in _PRIORITIES}
    results: Results = {}
    for prefix, seconds in samples.items():
        results[f"{prefix}answered"] = (len(seconds), "calls")
        if seconds:
            p50, p99 = quantiles_ms(seconds)
            results |= {f"{prefix}p50": (p50, "ms"), f"{prefix}p99": (p99, "ms")}
    return results


async def probe_critical(manager: ResourceManager, seconds: float, interval: float) -> list[float]:
    """Make CRITICAL requests that always fit, and return how long each took."""
    latencies = []
    end = time.perf_counter() + seconds
    while (started := time.perf_counter()) < end:
        async with manager.acquire(
            memory="1MiB", agent_id="t1_probe", priority="CRITICAL", local=False
        ):
            latencies.append(time.perf_counter() - started)
        await asyncio.sleep(interval)
    return latencies
