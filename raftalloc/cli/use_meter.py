"""Measure a job's CPU, memory and GPU use, and report it to the cluster."""

from __future__ import annotations

import asyncio
import resource
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftalloc.agent import devices, host
from raftalloc.client.rpc.retry import loop_time
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.cli.job import Job
    from raftalloc.client.handles.allocation import Allocation

SAMPLE_S: Final = 1.0
REPORT_S: Final = 60.0
REPORT_TIMEOUT_S: Final = 2.0
_GIB: Final = 1 << 30


class UseMeter:
    """Samples a job's process group. Run `watch` while the job runs, and then `finish`."""

    def __init__(self, job: Job, allocation: Allocation, visible_devices: str) -> None:
        self._job, self._allocation = job, allocation
        self._held = allocation.allocated_resources
        # A shared GPU's load includes the work of others.
        self._gpu_uuids = visible_devices.split(",") if self._held.get("gpu", 0) >= 1 else []
        self._sampled_at, self._cpu_s = loop_time(), _reaped_cpu_s()
        self._sums: dict[str, float] = {}
        self._peaks: dict[str, float] = {}
        self._levels: dict[str, float] = {}
        self._window_s = 0.0

    async def watch(self) -> None:
        """Sample and report until cancelled."""
        while True:
            await asyncio.sleep(SAMPLE_S)
            self._sample()
            if self._window_s >= REPORT_S:
                await self._report()

    async def finish(self) -> None:
        """Report the rest. A job that ended before its first sample reports nothing."""
        if self._levels or self._peaks:
            self._sample()
            await self._report()

    def _sample(self) -> None:
        now, use = loop_time(), host.process_use(self._job.process_ids())
        elapsed_s, cpu_s = now - self._sampled_at, use.cpu_s + _reaped_cpu_s()
        # An orphan takes its CPU time with it when it exits, so the total can fall.
        busy_s = max(0.0, cpu_s - self._cpu_s)
        self._sampled_at, self._cpu_s = now, cpu_s
        if use.memory_bytes:  # After the job's exit, the last levels stand for the final moments.
            self._levels = {"memory": use.memory_bytes / _GIB}
            if self._gpu_uuids and (busy := devices.busy_gpus(self._gpu_uuids)) is not None:
                self._levels["gpu"] = busy
        self._window_s += elapsed_s
        amounts = {kind: level * elapsed_s for kind, level in self._levels.items()}
        for kind, amount in {**amounts, "cpu": busy_s}.items():
            self._sums[kind] = self._sums.get(kind, 0) + amount
        # Clock ticks would exaggerate the rate of a short last sample.
        for kind, level in {**self._levels, "cpu": busy_s / max(elapsed_s, SAMPLE_S)}.items():
            self._peaks[kind] = max(self._peaks.get(kind, 0), level)

    async def _report(self) -> None:
        window_s = self._window_s
        used = {kind: total / window_s for kind, total in self._sums.items() if kind in self._held}
        peak = {kind: max(mean, self._peaks[kind]) for kind, mean in used.items()}
        self._sums, self._peaks, self._window_s = {}, {}, 0.0
        if used and not self._allocation.lost:
            # A report is optional, so neither an outage nor an older cluster may disturb the job.
            with suppress(RaftallocError, TimeoutError):
                async with asyncio.timeout(REPORT_TIMEOUT_S):
                    await self._allocation.report_use(used, peak=peak, window=window_s)


def _reaped_cpu_s() -> float:
    """Return the CPU time of this process's children that have exited."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
