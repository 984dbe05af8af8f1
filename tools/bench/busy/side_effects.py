"""The loads that batching must not make worse: one caller, columnar batches and idle holders.

They are those of the benchmarks `unary`, `batch` and `agents`, on the replicas of any source tree.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tools.bench.agents import steady
from tools.bench.agents.steady import Results
from tools.bench.figures import quantiles_ms
from tools.bench.rpc import batch
from tools.bench.support import harness, trees

HOLDERS: Final = 1_000


async def measure_callers(directory: Path, tree: Path, seconds: float) -> Results:
    """Measure one caller's latency, and then the rate of each batch size, on three replicas."""
    async with harness.started(directory, kind=trees.cluster_type(tree)) as cluster:
        await cluster.wait_compiled()
        await cluster.start_rollups()
        tls = await cluster.bind_agent()
        results = {}
        for size in (0, *batch.SIZES):
            caller = await cluster.caller("client", batch=size, tls=tls)
            try:
                callers = batch.IN_FLIGHT if size else 1
                result = await caller.call("load", callers=callers, seconds=seconds)
            finally:
                await caller.stop()
            if size:
                results[f"batch_{size}"] = (result["grants"] / seconds, "1/s")
            else:
                results["single_p50"] = (quantiles_ms(result["sample"])[0], "ms")
        return results


async def measure_holders(directory: Path, tree: Path, holders: int, seconds: float) -> Results:
    """Measure the CPU time that idle holders of leases cost one replica."""
    load = steady.Load("hold", holders)
    results = await steady.measure(directory, load, seconds, trees.cluster_type(tree))
    return {"cpu": results["cpu"]}
