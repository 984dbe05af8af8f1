"""The CPU use of each replica of an idle cluster, including its store process."""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.cli.local_cluster import LocalCluster
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.registry import Bench, Context
from tools.chaos import etcd

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "idle"
SECONDS: Final = 10.0
SETTLE_SECONDS: Final = 2.0


async def measure(context: Context) -> None:
    """Start a cluster and leave it idle."""
    seconds = 1.0 if context.quick else SECONDS
    async with LocalCluster.create(context.directory / "idle", any_ports=True) as cluster:
        cluster.start()
        await cluster.wait_responsive()
        leader = await cluster.wait_leader()
        for _ in range(context.runs):
            context.log(f"idling for {seconds:g} s")
            await asyncio.sleep(SETTLE_SECONDS)
            before = {name: cpu_seconds(cluster.pid(name)) for name in cluster.replica_ids}
            await asyncio.sleep(seconds)
            for name in cluster.replica_ids:
                spent = (cpu_seconds(cluster.pid(name)) - before[name]) / seconds * 100
                role = "leader" if name == leader else "follower"
                context.figures.add(NAME, role, spent, "percent")
    if context.peers and etcd.on_path():
        await _etcd(context, seconds)


async def _etcd(context: Context, seconds: float) -> None:
    members = etcd.Members(context.directory / "etcd-idle", etcd.SETTINGS["default"])
    try:
        await members.start(*range(3))
        leader = await members.wait_leader()
        await asyncio.sleep(SETTLE_SECONDS)
        before = [cpu_seconds(pid) for pid in members.pids()]
        await asyncio.sleep(seconds)
        for row, pid in enumerate(members.pids()):
            spent = (cpu_seconds(pid) - before[row]) / seconds * 100
            role = "leader" if row == leader else "follower"
            context.figures.add(f"{NAME}, etcd", role, spent, "percent")
    finally:
        await members.stop()


def relate(_figures: Figures) -> None:
    """This benchmark has no ratios."""


BENCH: Final = Bench(NAME, "the CPU use of an idle replica", measure, relate)
