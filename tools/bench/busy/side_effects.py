"""The loads that batching must not make worse: one caller, 64 callers, columnar batches and idle holders.

They are those of the benchmarks `unary`, `batch` and `agents`, on the replicas and the client of any source tree.
"""

import asyncio
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from tools.bench.agents import steady
from tools.bench.agents.steady import Results
from tools.bench.figures import quantiles_ms
from tools.bench.rpc import batch
from tools.bench.support import harness, trees
from tools.bench.support.children import Child

HOLDERS: Final = 1_000
CONCURRENT_CALLERS: Final = 64


async def measure_callers(
    directory: Path, trees_by_label: Mapping[str, Path], rounds: int, seconds: float
) -> list[tuple[str, Results]]:
    """Measure single calls, and then each batch size, on three replicas of each tree.

    The trees take turns, because a shared machine's speed drifts by more than the targets allow.
    """
    async with AsyncExitStack() as stack:
        clusters = {}
        for label, tree in trees_by_label.items():
            starting = harness.started(directory / f"{label}cluster", kind=trees.cluster_type(tree))
            cluster = await stack.enter_async_context(starting)
            await cluster.wait_compiled()
            await cluster.start_rollups()
            clusters[label] = cluster, await cluster.bind_agent()
        measured = []
        for size in (0, *batch.SIZES):
            callers = {}
            for label, (cluster, tls) in clusters.items():
                callers[label] = await cluster.caller(
                    "client", batch=size, tls=tls, tree=trees_by_label[label]
                )
                stack.push_async_callback(callers[label].stop)
            for _ in range(rounds):
                for label, caller in callers.items():
                    measured.append((label, await _measure_turn(caller, size, seconds)))
                    await asyncio.sleep(seconds / 2)  # Its rollups must not slow the next turn.
        return measured


async def _measure_turn(caller: Child, size: int, seconds: float) -> Results:
    """Run batches of `size`, or single calls if that is 0."""
    result = await caller.call("load", callers=batch.IN_FLIGHT if size else 1, seconds=seconds)
    if size:
        return {f"batch_{size}": (result["grants"] / seconds, "1/s")}
    concurrent = await caller.call("load", callers=CONCURRENT_CALLERS, seconds=seconds)
    return {
        "single_p50": (quantiles_ms(result["sample"])[0], "ms"),
        "concurrent": (concurrent["grants"] / seconds, "1/s"),
    }


async def measure_holders(directory: Path, tree: Path, holders: int, seconds: float) -> Results:
    """Measure the CPU time that idle holders of leases cost one replica."""
    load = steady.Load("hold", holders)
    results = await steady.measure(directory, load, seconds, trees.cluster_type(tree))
    return {"cpu": results["cpu"]}
