"""Single allocations and releases by 1 and 64 callers: the Python client, plain gRPC and peers.

With `--peers`, the other allocators are in `tools/bench/peers`. etcd uses compare-and-swap transactions,
PostgreSQL stored functions with synchronous commit and `SKIP LOCKED`, and Redis Lua scripts with `appendfsync
always`. Their accounting is verified after each run.
"""

from dataclasses import astuple
from typing import TYPE_CHECKING, Final

from tools.bench.consensus import floor
from tools.bench.peers import PEERS, comparison
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.bench.support.children import Child
from tools.bench.support.job import record

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "unary"
CALLERS: Final = (1, 64)


async def measure(context: Context) -> None:
    """Measure every type of caller in every run, so that the figures are comparable."""
    for run in range(context.runs):
        await floor.measure_once(context)
        async with harness.started(context.directory / f"unary-{run}") as cluster:
            await cluster.wait_compiled()
            for name in harness.JOBS:
                context.log(f"run {run + 1} of {context.runs}: {name}")
                await _measure(context, cluster, name)
        if context.peers:
            cases = [comparison.Case(str(callers), callers) for callers in CALLERS]
            await comparison.measure(context, NAME, run, cases)


async def _measure(context: Context, cluster: harness.BenchCluster, name: str) -> None:
    tls = cluster.replicas.config.tls_files(cluster.leader)
    assert tls is not None, "the cluster has no certificates"
    log = context.directory / "empty.log"
    server = await Child.start("tools.bench.rpc.empty_server", log, tls=astuple(tls))
    address = f"127.0.0.1:{await server.call('port')}" if name == "empty" else ""
    caller = await cluster.caller(name, address)
    try:
        for callers in CALLERS:
            before = {**cluster.cpu(), "server": await server.call("cpu")}
            result = await caller.call("load", callers=callers, seconds=context.seconds)
            after = {**cluster.cpu(), "server": await server.call("cpu")}
            # Empty calls use only the empty server, and other calls only the cluster.
            spent = {
                part: after[part] - before[part]
                for part in after
                if (part == "server") == (name == "empty")
            }
            record(context.figures, NAME, f"{name}_{callers}", result, spent)
    finally:
        await caller.stop()
        await server.stop()


def relate(figures: Figures) -> None:
    """Compare with empty calls, and with the disk and network baselines."""
    for name in ("client", "plain"):
        for callers in CALLERS:
            under = [(NAME, f"empty_{callers}_rate", 1.0)]
            figures.relate(
                f"{name}_{callers} / empty calls", (NAME, f"{name}_{callers}_rate"), under
            )
        for other in PEERS:
            for callers in CALLERS:
                under = [(f"{NAME}, {other}", f"{callers}_rate", 1.0)]
                over = (NAME, f"{name}_{callers}_rate")
                figures.relate(f"{name}_{callers} / {other}", over, under)
    for other in PEERS:
        under = [(f"{NAME}, {other}", "1_p50", 1.0)]
        figures.relate(f"client_1 p50 / {other}", (NAME, "client_1_p50"), under)
    floor.relate_time(figures, "one allocation", (NAME, "client_1_p50"), syncs=3, trips=3)


BENCH: Final = Bench(NAME, "one allocation at a time, by one caller and by 64", measure, relate)
