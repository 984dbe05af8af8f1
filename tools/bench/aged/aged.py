"""The cost of a replica after a simulated month of steady work, against its cost after ten days.

One real replica with default settings runs on a clock that advances between steps of `workload`.
It is never restarted during the month, since that would hide a leak. Instead, its data directory is
copied at both times, and the copies are started afterwards.

CPU per task is the mean over the first and the last third, because retention's cost comes in lumps
that are days apart. A shared machine's speed drifts by more than the target allows, so it is also
divided by the CPU time of a fixed workload that runs between the steps.

The replica has 50 nodes and serves 1,000 holders, beside 100,000 tasks under names that never recur.
"""

import asyncio
import os
import shutil
import signal
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Final

import psutil

from raftalloc.api.v1 import admin_pb2
from raftalloc.client.client import Client
from raftalloc.service.reads.past_states import IDLE_SECONDS
from tools.bench.aged.clock import ClockOffset, OffsetCluster
from tools.bench.aged.workload import STEP_MS, STEPS_PER_DAY, Size, Workload
from tools.bench.figures import Figures
from tools.bench.guard import reference_workload
from tools.bench.profiling.machine import child_pids, cpu_seconds, resident_mb
from tools.bench.registry import Bench, Context
from tools.bench.support.harness import BenchCluster
from tools.support.metrics import fetch_metrics

NAME: Final = "aged"
MONTH: Final = Size(days=30, holders=1_000, clients=20_000)
QUICK: Final = Size(days=3, holders=20, clients=60)
STEPS_PER_REFERENCE: Final = 4
TARGET: Final = 1.25
THIRD: Final = "a third"
END: Final = "the end"
_QUERY_WORKER: Final = "raftalloc.server.worker.main"
_REPLICA: Final = "n1"
_COMPARED: Final = ("memory", "memory with workers", "snapshot", "restart", "relative CPU per task")


@dataclass(frozen=True, slots=True)
class _Progress:
    """The replica's CPU time, the finished tasks and the runs of the fixed workload, up to a day's end."""

    cpu_seconds: float
    tasks: int
    reference_runs: int


@dataclass(frozen=True, slots=True)
class _SavedData:
    """A copy of the data directory, and the clock offset at which it was taken."""

    label: str
    directory: Path
    offset_ms: int


async def measure(context: Context) -> None:
    """Run the month once, then restart from each copy `context.runs` times."""
    size = QUICK if context.quick else MONTH
    async with OffsetCluster.create(
        context.directory / NAME, replicas=1, any_ports=True
    ) as cluster:
        offset = ClockOffset(cluster.offset_path)
        cluster.start()
        running = BenchCluster(cluster, await cluster.wait_leader())
        await running.wait_compiled()
        await running.start_rollups()
        copies = await _run_month(context, cluster, offset, size)
        await cluster.stop()
        for _ in range(context.runs):
            for saved in copies:
                seconds = await _restart(cluster, offset, saved)
                context.figures.add(NAME, f"restart at {saved.label}", seconds, "s")


async def _run_month(
    context: Context, cluster: OffsetCluster, offset: ClockOffset, size: Size
) -> list[_SavedData]:
    """Run the workload, record the figures at a third and at the end, and return both copies."""
    workload = Workload(cluster, size)
    await workload.set_up()
    pid = cluster.pid(_REPLICA)
    labels = {size.days // 3: THIRD, size.days: END}
    progress = [_Progress(_total_cpu_seconds(pid), 0, 0)]
    reference_ms: list[float] = []
    copies = []
    peak_mb = 0.0
    for day in range(1, size.days + 1):
        for step in range((day - 1) * STEPS_PER_DAY, day * STEPS_PER_DAY):
            offset.ms += STEP_MS
            await workload.run_step(step)
            if step % STEPS_PER_REFERENCE == 0:
                reference_ms.append(_time_reference_ms())
        await _observe(cluster, workload)
        tasks = workload.counts["tasks"]
        progress.append(_Progress(_total_cpu_seconds(pid), tasks, len(reference_ms)))
        peak_mb = max(peak_mb, resident_mb(pid))
        context.log(
            f"day {day}: {resident_mb(pid, children=False):.0f} MB, "
            f"{resident_mb(pid):.0f} MB with workers, {_cpu_ms_per_task(progress[-2:]):.1f} ms per task"
        )
        if label := labels.get(day):
            _record_cpu(context.figures, label, progress[day - size.days // 3 :], reference_ms)
            await _record_sizes(context.figures, cluster, label)
            copies.append(_copy_data(cluster, label, offset.ms))
    context.figures.add(NAME, "highest daily memory with workers", peak_mb, "MB")
    for name, count in workload.counts.items():
        context.figures.add(NAME, name, count, "in all")
    return copies


def _total_cpu_seconds(pid: int) -> float:
    """Return the CPU time of the replica and its workers, including those that have exited."""
    times = psutil.Process(pid).cpu_times()
    return cpu_seconds(pid) + times.children_user + times.children_system


def _cpu_ms_per_task(days: list[_Progress]) -> float:
    seconds = days[-1].cpu_seconds - days[0].cpu_seconds
    return 1000 * seconds / (days[-1].tasks - days[0].tasks)


def _time_reference_ms() -> float:
    started = time.thread_time()
    reference_workload()
    return 1000 * (time.thread_time() - started)


def _record_cpu(
    figures: Figures, label: str, days: list[_Progress], reference_ms: list[float]
) -> None:
    """Record CPU per task over some days, in milliseconds and relative to the fixed workload."""
    cpu_ms = _cpu_ms_per_task(days)
    mean_reference_ms = fmean(reference_ms[days[0].reference_runs : days[-1].reference_runs])
    figures.add(NAME, f"CPU per task at {label}", cpu_ms, "ms")
    figures.add(NAME, f"fixed workload at {label}", mean_reference_ms, "ms")
    figures.add(NAME, f"relative CPU per task at {label}", cpu_ms / mean_reference_ms, "workloads")


async def _observe(cluster: OffsetCluster, workload: Workload) -> None:
    """Scrape the metrics and read a report, which also waits for the rollup worker."""
    await asyncio.to_thread(fetch_metrics, cluster.config, _REPLICA)
    async with workload.connect() as manager:
        await manager.get_allocation_history(time_range="1h")


async def _record_sizes(figures: Figures, cluster: OffsetCluster, label: str) -> None:
    async with Client(cluster.endpoints, tls=cluster.tls, timeout=600) as client:
        snapshot = await client.admin.snapshot(admin_pb2.SnapshotRequest())
    state_bytes = (Path(snapshot.path) / "state").stat().st_size
    pid = cluster.pid(_REPLICA)
    await asyncio.to_thread(_wait_for_query_workers, pid)
    figures.add(NAME, f"snapshot at {label}", state_bytes / 1e6, "MB")
    figures.add(NAME, f"memory at {label}", resident_mb(pid, children=False), "MB")
    figures.add(NAME, f"memory with workers at {label}", resident_mb(pid), "MB")


def _wait_for_query_workers(pid: int) -> None:
    """Wait until the workers that retention has started exit, and fail if one does not.

    Their idle timer runs on real time, so it spans several simulated days.
    """
    for child in psutil.Process(pid).children():
        with suppress(psutil.NoSuchProcess):
            if _QUERY_WORKER in child.cmdline():
                child.wait(timeout=3 * IDLE_SECONDS)


def _copy_data(cluster: OffsetCluster, label: str, offset_ms: int) -> _SavedData:
    """Copy the data directory as a crash would leave it, pausing the replica and its workers."""
    saved = _SavedData(label, cluster.directory / f"data at {label}", offset_ms)
    processes = [cluster.pid(_REPLICA), *child_pids(cluster.pid(_REPLICA))]
    for pid in processes:
        os.kill(pid, signal.SIGSTOP)
    try:
        shutil.copytree(cluster.config.data_directory(_REPLICA), saved.directory)
    finally:
        for pid in processes:
            os.kill(pid, signal.SIGCONT)
    return saved


async def _restart(cluster: OffsetCluster, offset: ClockOffset, saved: _SavedData) -> float:
    """Start the replica on a copy, and return the seconds until it leads."""
    data_directory = cluster.config.data_directory(_REPLICA)
    shutil.rmtree(data_directory)
    shutil.copytree(saved.directory, data_directory)
    os.sync()  # Otherwise the replica's first sync would wait for the copy.
    offset.ms = saved.offset_ms
    started = time.perf_counter()
    cluster.start()
    await cluster.wait_leader()
    seconds = time.perf_counter() - started
    await cluster.stop()
    return seconds


def relate(figures: Figures) -> None:
    """Compare each figure at the end with that at a third of the run."""
    for name in _COMPARED:
        figures.relate(
            f"{name} at {END} / at {THIRD} (target: at most {TARGET})",
            (NAME, f"{name} at {END}"),
            [(NAME, f"{name} at {THIRD}", 1.0)],
        )
    figures.relate(
        f"CPU per task at {END} / at {THIRD}, uncorrected for the machine's speed",
        (NAME, f"CPU per task at {END}"),
        [(NAME, f"CPU per task at {THIRD}", 1.0)],
    )


BENCH: Final = Bench(NAME, "a replica's cost after a simulated month of work", measure, relate)
