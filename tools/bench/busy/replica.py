"""The busy workload on one replica, from separate agents. The replica gets the first core.

The agents ask for more than the replica can serve. Meanwhile a manager holds a short lease, and another
makes CRITICAL requests.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random  # noqa: TID251 - seeded
from typing import Final
from unittest import mock

from raftalloc import ResourceManager
from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from tools.bench.agents.generator import Generators, on_cores
from tools.bench.agents.steady import AGENT_CORES, SERVER_CORES, Results
from tools.bench.busy import workload
from tools.bench.figures import quantiles_ms
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.support.harness import BenchCluster

CONNECTIONS_PER_SECOND: Final = 300
SHORT_LEASE_SECONDS: Final = 5
PROBE_INTERVAL_SECONDS: Final = 0.1
_BATCH: Final = 200


@dataclass(frozen=True, slots=True)
class Load:
    """A fleet, and the numbers of agents to measure in turn.

    Long tasks fill all but `open_nodes` of the nodes, and the agents compete for those.
    """

    nodes: int
    open_nodes: int
    agents: Sequence[int]

    @property
    def mode(self) -> str:
        return "queued" if self.open_nodes < self.nodes else "busy"


async def measure(directory: Path, tree: Path, load: Load, seconds: float) -> list[Results]:
    """Run the `raftalloc` package in `tree`, and return the results for each number of agents."""
    async with (
        _start_replica(directory, tree) as cluster,
        Client(cluster.endpoints, tls=cluster.tls, timeout=120) as client,
        ResourceManager(config_path=cluster.config.path, timeout=120) as manager,
        Generators(directory, str(cluster.config.path)) as generators,
    ):
        await _set_up_fleet(client, load)
        with on_cores(AGENT_CORES):
            for agents in load.agents:
                await _connect(generators, load.mode, agents)
        results = []
        for agents, child in zip(load.agents, generators.children, strict=True):
            await generators.collect()
            await child.call("begin")
            await _warm_up(generators, agents)
            results.append(await _observe(cluster, manager, generators, seconds))
        return results


@asynccontextmanager
async def _start_replica(directory: Path, tree: Path) -> AsyncIterator[LocalCluster]:
    async with LocalCluster.create(directory, replicas=1, any_ports=True) as cluster:
        variables = {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1"}
        with on_cores(SERVER_CORES), mock.patch.dict(os.environ, variables):
            cluster.start()
        running = BenchCluster(cluster, await cluster.wait_leader())
        await running.wait_compiled()
        await running.start_rollups()
        yield cluster


async def _set_up_fleet(client: Client, load: Load) -> None:
    """Fill the fleet with tasks that outlast the run, before the open nodes join it."""
    await client.analytics.set_prices(workload.PRICES)
    nodes: list[fleet_pb2.RegisterNodeRequest] = []
    others = []
    for step in workload.setup_steps(load.nodes, time.time_ns() // 1_000_000):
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


async def _warm_up(generators: Generators, agents: int) -> None:
    """Wait until half as many tasks as there are agents have started."""
    grants = 0
    while grants < agents / 2:
        await asyncio.sleep(0.5)
        grants += (await generators.collect()).calls


async def _observe(
    cluster: LocalCluster, manager: ResourceManager, generators: Generators, seconds: float
) -> Results:
    pid = cluster.pid("n1")

    def read_clocks() -> list[float]:
        generator_seconds = sum(cpu_seconds(child.pid) for child in generators.children)
        return [time.perf_counter(), cpu_seconds(pid, children=False), generator_seconds]

    async with manager.acquire(
        memory="1MiB", agent_id="t1_lease", priority="CRITICAL", lease_ttl=SHORT_LEASE_SECONDS
    ) as short_lease:
        await generators.collect()
        before = read_clocks()
        critical_seconds = await _probe(manager, seconds)
        tally = await generators.collect()
        after = read_clocks()
        lost_leases = tally.lost_tasks + (short_lease.lost is not None)

    elapsed, leader_seconds, generator_seconds = (b - a for a, b in zip(before, after, strict=True))
    grants = tally.calls
    assert grants, "no request was granted"
    critical_ms = quantiles_ms(critical_seconds)[0]
    return {
        "grants": (grants / elapsed, "1/s"),
        "grants_per_cpu": (grants / leader_seconds, "per CPU second"),
        "cpu": (100 * leader_seconds / elapsed, "% of a core"),
        "generator_cpu": (100 * generator_seconds / elapsed, "% of a core"),
        "from_queue": (100 * tally.queued_grants / grants, "%"),
        "critical_p50": (critical_ms, "ms"),
        "critical_cpu_p50": (critical_ms * leader_seconds / elapsed, "ms of the leader's CPU"),
        "lost_leases": (lost_leases, "leases"),
    }


async def _probe(manager: ResourceManager, seconds: float) -> list[float]:
    """Make CRITICAL requests that always fit, and return how long each took."""
    latencies = []
    end = time.perf_counter() + seconds
    while (started := time.perf_counter()) < end:
        async with manager.acquire(memory="1MiB", agent_id="t1_probe", priority="CRITICAL"):
            latencies.append(time.perf_counter() - started)
        await asyncio.sleep(PROBE_INTERVAL_SECONDS)
    return latencies
