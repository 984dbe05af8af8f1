"""The resident memory of an idle replica, its store process and an agent's process.

It also measures the memory per live allocation, among a million with two resource kinds, a duration
and a lease.
"""

import asyncio
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.profiling.machine import resident_mb
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.bench.support.children import Child

if TYPE_CHECKING:
    from raftalloc.core.columnar.columns import Column
    from tools.bench.figures import Figures

NAME: Final = "memory"
NODES: Final = 1_000
SETTLE_SECONDS: Final = 1.0
LIVE: Final = 1_000_000
LIVE_QUICK: Final = 100_000
CALLERS: Final = 5
MESSAGES: Final = 10
"""Messages of 1,000 allocations per fill step, which must finish within REPLY_SECONDS."""


async def measure(context: Context) -> None:
    """Measure a new cluster, and an agent that has made and released an allocation."""
    directory = context.directory / NAME
    async with harness.started(directory, NODES, kind=LocalCluster) as running:
        cluster = running.replicas
        await running.wait_compiled()
        for name in cluster.replica_ids:
            role, pid = "leader" if name == running.leader else "follower", cluster.pid(name)
            context.figures.add(NAME, f"idle {role}", resident_mb(pid, children=False), "MB")
            context.figures.add(NAME, f"idle {role} and its store", resident_mb(pid), "MB")
        agent = await Child.start(
            "tools.bench.replica.agent",
            directory / "agent.log",
            endpoints=cluster.endpoints,
            tls=str(directory / "certs"),
        )
        is_granted = await agent.call("allocate")
        assert is_granted, "the agent's request was rejected"
        context.figures.add(NAME, "agent", resident_mb(agent.pid), "MB")
        await agent.stop()
        await _measure_live(context, running)


async def _measure_live(context: Context, running: harness.BenchCluster) -> None:
    """Measure how much each process grows with the live allocations."""
    cluster, live = running.replicas, 0
    before = {name: _own_and_store(cluster.pid(name)) for name in cluster.replica_ids}
    caller = await running.caller("live", batch=1_000)
    while live < (LIVE_QUICK if context.quick else LIVE):
        live += await caller.call("fill", callers=CALLERS, messages=MESSAGES)
        context.log(f"{live} live allocations")
    await caller.stop()
    await asyncio.sleep(SETTLE_SECONDS)
    for name in cluster.replica_ids:
        role = "leader" if name == running.leader else "follower"
        after = _own_and_store(cluster.pid(name))
        for process, growth in zip((role, f"{role}'s store"), after - before[name], strict=True):
            context.figures.add(NAME, f"live allocation, {process}", growth * 2**20 / live, "bytes")


def _own_and_store(pid: int) -> Column:
    own = resident_mb(pid, children=False)
    return np.array([own, resident_mb(pid) - own])


def relate(_figures: Figures) -> None:
    """This benchmark has no ratios."""


BENCH: Final = Bench(
    NAME,
    "the memory of an idle replica, a live allocation and an agent's process",
    measure,
    relate,
)
