"""Measure a job's CPU, memory and GPU use, report it to the cluster, and act on overuse."""

from __future__ import annotations

import asyncio
import math
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftalloc.agent import devices, host
from raftalloc.cli.job.supervisor import notify
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.cli.job.process import Job
    from raftalloc.client.handles.allocation import Allocation

SAMPLE_S: Final = 1.0
REPORT_S: Final = 60.0
REPORT_TIMEOUT_S: Final = 2.0
CPU_WINDOW_S: Final = 3.0
CPU_TOLERANCE: Final = 1.25
"""A job overuses its cores if its mean over a window exceeds them by this factor."""
CARD_CHECK_S: Final = 3.0
_GIB: Final = 1 << 30


class UseMeter:
    """Samples a job's processes. Run `watch` while the job runs, and then `finish`."""

    def __init__(
        self, job: Job, allocation: Allocation, visible_devices: str, *, enforce: bool
    ) -> None:
        self._job = job
        self._allocation = allocation
        self._held = allocation.allocated_resources
        # A shared GPU's load includes the work of others.
        self._gpu_uuids = visible_devices.split(",") if self._held.get("gpu", 0) >= 1 else []
        self._sampled_at = loop_time()
        self._cpu_s = 0.0
        self._cpu_mark = self._sampled_at, self._cpu_s
        self._enforce = enforce
        self._warned: set[str] = set()
        self._sums: dict[str, float] = {}
        self._peaks: dict[str, float] = {}
        self._levels: dict[str, float] = {}
        self._window_s = 0.0

    async def watch(self) -> None:
        """Sample and report until cancelled."""
        while True:
            await asyncio.sleep(SAMPLE_S)
            await self._sample()
            self._check_overuse()
            if self._window_s >= REPORT_S:
                await self._report()

    async def watch_cards(self, visible_devices: str) -> None:
        """Warn once if the job computes on a card that is not among `visible_devices`."""

        def find_cards() -> list[str]:
            return devices.other_cards_in_use(self._job.own_process_ids(), visible_devices)

        numbers: list[str] = []
        delay_s = SAMPLE_S
        while not numbers:
            await asyncio.sleep(delay_s)
            numbers = await asyncio.to_thread(find_cards)
            delay_s = CARD_CHECK_S
        excess = f"GPU {', '.join(numbers)}, which allocation {self._allocation.id} does not hold"
        # The cluster does not record which process called `acquire`.
        remedy = "do not set CUDA_VISIBLE_DEVICES in the job, unless it acquired that GPU itself"
        self._warn("gpu", excess, remedy if visible_devices else f"request gpu=1, and {remedy}")

    async def finish(self) -> None:
        """Report the rest. A job that ended before its first sample reports nothing."""
        if self._levels or self._peaks:
            await self._sample()
            await self._report()

    def _measure(self) -> host.ProcessUse:
        """Read the job's use. This walks its page tables, so it runs in a thread."""
        exited_cpu_s = self._job.exited_cpu_s
        use = host.process_use(self._job.process_ids())
        memory_bytes = use.memory_bytes
        if memory_bytes / _GIB > self._peaks.get("memory", 0):
            # A fork or an exit between two reads counts shared pages twice, so confirm a new peak.
            memory_bytes = min(memory_bytes, host.process_use(self._job.process_ids()).memory_bytes)
        return host.ProcessUse(use.cpu_s + exited_cpu_s, memory_bytes)

    def _check_overuse(self) -> None:
        used = self._levels.get("memory", 0)
        held = self._held.get("memory", math.inf)
        if used > held:
            excess = f"{math.ceil(used * 1024)} MiB of memory but holds {held * 1024:.0f} MiB"
            if self._enforce:
                self._job.send(signal.SIGKILL)
            self._warn("memory", excess, "killing it" if self._enforce else "request more")
        since, cpu_s = self._cpu_mark
        if self._sampled_at - since >= CPU_WINDOW_S:
            self._cpu_mark = self._sampled_at, self._cpu_s
            used = (self._cpu_s - cpu_s) / (self._sampled_at - since)
            held = self._held.get("cpu", math.inf)
            if used > held * CPU_TOLERANCE:
                self._warn("cpu", f"{used:.2f} cores but holds {held}", "request more")

    def _warn(self, kind: str, excess: str, action: str) -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            notify(f"warning: the command uses {excess}; {action}")

    async def _sample(self) -> None:
        use = await asyncio.to_thread(self._measure)
        now = loop_time()
        # The total dips when a process exits during the measurement.
        elapsed_s = now - self._sampled_at
        busy_s = max(0.0, use.cpu_s - self._cpu_s)
        self._sampled_at, self._cpu_s = now, self._cpu_s + busy_s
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
        self._sums = {}
        self._peaks = {}
        self._window_s = 0.0
        if used and not self._allocation.lost:
            # A report is optional, so its failure must not disturb the job.
            with suppress(RaftallocError, TimeoutError):
                async with asyncio.timeout(REPORT_TIMEOUT_S):
                    await self._allocation.report_use(used, peak=peak, window=window_s)
