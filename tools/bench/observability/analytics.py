"""Usage rollups: the time of a report, and their cost in throughput and memory.

`report` feeds a rollup worker a day at 10,000 grants a minute, and another a tenth of that, then times the same
reports on both. `load` drives a cluster as hard as it can, with its rollup workers running and suspended in turn.
"""

import asyncio
from contextlib import AsyncExitStack, contextmanager
from dataclasses import astuple
from itertools import islice
from pathlib import Path
from time import perf_counter
from typing import TYPE_CHECKING, Final

import psutil

from raftalloc.api.v1 import ledger_pb2
from raftalloc.core.access.scope import CLUSTER_WIDE
from raftalloc.runtime.system import SystemSpawn
from raftalloc.service.rollups.pacing import PAGE_BLOCKS
from raftalloc.service.rollups.worker import RollupWorker
from raftalloc.storage.key_pipe import KeyedSpawner
from tools.bench.observability import synthetic_log
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.bench.support.job import WARM_SECONDS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from tools.bench.figures import Figures
    from tools.bench.support.children import Child

NAME: Final = "analytics"
CASES: Final = ("report", "load")
WORKER: Final = "raftalloc.server.worker.rollups"
GRANTS_PER_MINUTE: Final = {"day": 10_000, "tenth": 1_000}
DAY_SECONDS: Final = 86_400
QUICK_SECONDS: Final = 1_800
GROUPINGS: Final = ("team", "agent", "workflow", "node")
REPEATS: Final = 3
LOADS: Final = {"batch": ("batch-1000", 1_000, 8), "unary": ("client", 0, 64)}
"""The job, batch size and number of callers of each load."""


async def measure(context: Context) -> None:
    if "report" in (context.cases or CASES):
        await _measure_reports(context)
    if "load" in (context.cases or CASES):
        await _measure_load(context)


async def _measure_reports(context: Context) -> None:
    seconds = QUICK_SECONDS if context.quick else DAY_SECONDS
    async with AsyncExitStack() as stack:
        workers, folds = {}, []
        for size, rate in GRANTS_PER_MINUTE.items():
            context.log(f"folding {rate * seconds // 60:,} grants")
            directory = context.directory / f"rollups-{size}"
            directory.mkdir()
            worker = RollupWorker(KeyedSpawner(SystemSpawn()), (WORKER, str(directory), *"000"))
            stack.push_async_callback(worker.close)
            workers[size] = worker
            folds.append(_fold(context.figures, size, worker, directory, seconds))
        await asyncio.gather(*folds)
        until_ms = synthetic_log.START_MS + seconds * 1000
        for _ in range(context.runs * REPEATS):
            for by in GROUPINGS:
                for size, worker in workers.items():
                    context.figures.add(
                        NAME, f"{size}_by_{by}", await _report(worker, by, until_ms), "ms"
                    )
        for size, worker in workers.items():
            context.figures.add(NAME, f"{size}_worker_peak", _peak_mb(_pid(worker)), "MB")


async def _fold(
    figures: Figures, size: str, worker: RollupWorker, directory: Path, seconds: int
) -> None:
    blocks = synthetic_log.blocks(seconds, GRANTS_PER_MINUTE[size])
    await worker.call("offer")
    started = cpu_seconds(_pid(worker))
    page = list(islice(blocks, PAGE_BLOCKS // 2))
    while page:
        is_folded, page = await asyncio.gather(
            worker.call("fold", worker.position.folded_index, page),
            asyncio.to_thread(list, islice(blocks, PAGE_BLOCKS // 2)),
        )
        assert is_folded
    await worker.call("checkpoint")
    grants = GRANTS_PER_MINUTE[size] * seconds // 60
    figures.add(NAME, f"{size}_grants", grants, "")
    figures.add(
        NAME, f"{size}_fold_cpu", (cpu_seconds(_pid(worker)) - started) / grants * 1e6, "us"
    )
    figures.add(NAME, f"{size}_store", _size_mb(directory), "MB")


async def _report(worker: RollupWorker, by: str, until_ms: int) -> float:
    """Time a report whose ends both cut a minute, which is the slowest kind. Return milliseconds."""
    request = ledger_pb2.ReportRequest(
        by=by, from_ms=synthetic_log.START_MS + 20_000, until_ms=until_ms - 1, billing="sum"
    )
    started = perf_counter()
    data = await worker.call(
        "run", "report", until_ms, astuple(CLUSTER_WIDE), 60, [request.SerializeToString()]
    )
    response = ledger_pb2.ReportResponse.FromString(data)
    elapsed = perf_counter() - started
    assert any(line.account == "used" for line in response.lines)
    return elapsed * 1000


async def _measure_load(context: Context) -> None:
    async with harness.started(context.directory / "analytics-load") as cluster:
        replicas = cluster.replicas
        await cluster.start_rollups()
        workers = [
            child
            for name in replicas.replica_ids
            for child in psutil.Process(replicas.pid(name)).children()
            if WORKER in child.cmdline()
        ]
        assert len(workers) == len(replicas.replica_ids)
        for load, (job, size, callers) in LOADS.items():
            caller = await cluster.caller(job, batch=size)
            try:
                while not cluster.is_compiled():
                    await caller.call("load", callers=callers, seconds=WARM_SECONDS)
                for run in range(context.runs):
                    context.log(f"run {run + 1} of {context.runs}: {load}")
                    with _suspended(workers):
                        await _load(context, caller, callers, f"{load}_without")
                    await _load(context, caller, callers, f"{load}_with")
            finally:
                await caller.stop()
        context.figures.add(
            NAME, "load_worker_peak", max(_peak_mb(each.pid) for each in workers), "MB"
        )


async def _load(context: Context, caller: Child, callers: int, case: str) -> None:
    result = await caller.call("load", callers=callers, seconds=context.seconds)
    context.figures.add(NAME, f"{case}_rate", result["grants"] / result["seconds"], "1/s")


@contextmanager
def _suspended(workers: Sequence[psutil.Process]) -> Iterator[None]:
    """A suspended worker takes no blocks, so its replica reads none for it either."""
    try:
        for worker in workers:
            worker.suspend()
        yield
    finally:
        for worker in workers:
            worker.resume()


def _pid(worker: RollupWorker) -> int:
    assert worker._child is not None
    return worker._child.pid


def _peak_mb(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def _size_mb(directory: Path) -> float:
    return sum(file.stat().st_size for file in directory.glob("rollups/*.db")) / (1 << 20)


def relate(figures: Figures) -> None:
    for by in GROUPINGS:
        figures.relate(
            f"report by {by}: a day of grants / a tenth of them",
            (NAME, f"day_by_{by}"),
            [(NAME, f"tenth_by_{by}", 1.0)],
        )
    for load in LOADS:
        figures.relate(
            f"{load} throughput with rollups / without",
            (NAME, f"{load}_with_rate"),
            [(NAME, f"{load}_without_rate", 1.0)],
        )


BENCH: Final = Bench(NAME, "usage reports over a day, and the cost of rollups", measure, relate)
