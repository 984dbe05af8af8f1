"""Throttling: the rate limiter against `limits` on Redis, and a cluster under overload."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from statistics import fmean
from typing import TYPE_CHECKING, Final

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.replicas.ports import free_ports
from tools.bench.figures import quantiles_ms
from tools.bench.peers import redis
from tools.bench.peers.peer import process
from tools.bench.profiling.machine import cpu_seconds, resident_mb
from tools.bench.registry import Bench, Context
from tools.bench.support import harness

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tools.bench.figures import Figures

NAME: Final = "throttle"
OVERLOAD: Final = 3
CLOSED_LOOP_CALLERS: Final = (4, 8, 16)
"""The closed-loop rate is that of the best of these numbers of batches in flight."""
WARM_SECONDS: Final = 1.0


async def measure(context: Context) -> None:
    for run in range(context.runs):
        context.log(f"run {run + 1} of {context.runs}")
        async with harness.started(
            context.directory / f"throttle-{run}", kind=LocalCluster
        ) as cluster:
            await measure_limiters(context, cluster)
            await measure_overload(context, cluster)


async def measure_limiters(context: Context, cluster: harness.BenchCluster) -> None:
    """Measure both limiters from the same process. Redis runs without persistence or TLS."""

    async def record(name: str, servers: Sequence[int], **arguments: int) -> None:
        await caller.call(name, seconds=WARM_SECONDS, **arguments)
        cpu, memory = sum(map(cpu_seconds, servers)), sum(map(resident_mb, servers))
        totals = await caller.call(name, seconds=context.seconds, **arguments)
        cpu, memory = sum(map(cpu_seconds, servers)) - cpu, sum(map(resident_mb, servers)) - memory
        add = partial(context.figures.add, NAME)
        add(f"{name}_rate", totals["acquires"] / totals["seconds"], "acquires/s")
        add(f"{name}_client_cpu", totals["cpu"] / totals["acquires"] * 1e6, "us/acquire")
        add(f"{name}_server_cpu", cpu / totals["acquires"] * 1e6, "us/acquire")
        add(f"{name}_client_growth", totals["growth_mb"], "MB")
        add(f"{name}_server_growth", memory, "MB")
        if "commands" in totals:
            add(f"{name}_commands", totals["commands"] / totals["seconds"], "commands/s")

    caller = await cluster.caller("limiter", module="tools.bench.throttling.limiter")
    try:
        await record(
            "limiter", [cluster.replicas.pid(name) for name in cluster.replicas.replica_ids]
        )
        rates = await caller.call("budgets", seconds=context.seconds)
        context.figures.add(NAME, "budgeted_rate", rates["budgeted"], "acquires/s")
        ratio = rates["budgeted"] / rates["plain"]
        context.figures.add(NAME, "budgeted_over_plain", ratio, "x (target: 0.9)")
        if reason := redis.PEER.missing():
            context.log(f"limits was not measured: {reason}")
            return
        (port,) = free_ports(1)
        command = [redis.PROGRAM, "--bind", redis.HOST, "--port", str(port), "--save", ""]
        async with process(command, context.directory / "redis.log", port) as pid:
            await record("limits", [pid], port=port)
    finally:
        await caller.stop()


async def measure_overload(context: Context, cluster: harness.BenchCluster) -> None:
    """Find the closed-loop rate, then offer a multiple of it. The probe runs during both.

    In the case `overload`, callers honour the retry delay, so excess work backs up in the client.
    In `flood`, all of it reaches the leader.
    """

    async def run(command: str, seconds: float, **arguments: float):
        return await asyncio.gather(
            load.call(command, seconds=seconds, **arguments), probe.call("probe", seconds=seconds)
        )

    async def measure_closed_loop() -> float:
        """Run for as long as a case, so that both include snapshots."""
        rates, _ = await run("closed_loop", 4 * context.seconds, callers=best)
        assert rates["goodput"], "no batch completed in time"
        return rates["goodput"]

    async def term() -> int:
        return (await cluster.replicas.status(await cluster.replicas.wait_leader())).term

    await cluster.start_rollups()  # Starting them later would lower the rate.
    async with AsyncExitStack() as stack:
        load = await cluster.caller("load", module="tools.bench.throttling.overload")
        stack.push_async_callback(load.stop)
        probe = await cluster.caller("probe", module="tools.bench.throttling.overload")
        stack.push_async_callback(probe.stop)
        while not cluster.is_compiled():
            await load.call("closed_loop", seconds=WARM_SECONDS, callers=1)
        trials = {}
        for callers in CLOSED_LOOP_CALLERS:
            rates, _ = await run("closed_loop", context.seconds, callers=callers)
            trials[callers] = rates["goodput"]
        best = max(trials, key=trials.get)
        add = partial(context.figures.add, NAME)
        closed_loops = [await measure_closed_loop()]
        for case in ("overload", "flood"):
            offered, first_term = OVERLOAD * closed_loops[-1], await term()
            rates, probed = await run(
                "open_loop", 4 * context.seconds, rate=offered, flood=case == "flood"
            )
            # The machine's speed drifts, so compare each case with the closed loops on both sides of it.
            closed_loops.append(await measure_closed_loop())
            closed_loop = fmean(closed_loops[-2:])
            add(f"{case}_closed_loop", closed_loop, "allocations/s")
            add(
                f"{case}_goodput_over_closed_loop",
                rates["goodput"] / closed_loop,
                "x (target: 0.8)",
            )
            for name, rate in rates.items():
                add(f"{case}_{name}", rate, "allocations/s")
            p50, p99 = quantiles_ms(probed["latencies"])
            add(f"{case}_critical_p50", p50, "ms")
            add(f"{case}_critical_p99", p99, "ms (target: 100)")
            add(f"{case}_leases_lost", probed["leases_lost"], "leases (target: 0)")
            add(f"{case}_elections", await term() - first_term, "terms (target: 0)")


def relate(figures: Figures) -> None:
    title = "limiter / limits on Redis (target: 10)"
    figures.relate(title, (NAME, "limiter_rate"), [(NAME, "limits_rate", 1.0)])


BENCH: Final = Bench(
    NAME, "the rate limiter, and a cluster at 3 times its closed-loop rate", measure, relate
)
