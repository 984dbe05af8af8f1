"""Measure a job's CPU, memory and GPU use, report it to the cluster, and act on overuse."""

import asyncio
import math
import signal
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.agent import devices, host
from raftalloc.agent.card_share import ShareUse, measure_share
from raftalloc.agent.threads import in_daemon_thread
from raftalloc.cli.job.grant_end import ask_for_changes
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
_ASK_TIMEOUT_S: Final = 1.0
_GIB: Final = 1 << 30


class UseMeter:
    """Samples a job's processes. Run `watch` while the job runs, and then `finish`."""

    def __init__(self, job: Job, allocation: Allocation, *, enforce: bool) -> None:
        self._job = job
        self._allocation = allocation
        self._granted_id = allocation.id
        self._granted_devices = allocation.devices
        self._busy_gpus: float | None = None
        self._sampled_at = loop_time()
        self._cpu_s = 0.0
        self._cpu_mark = self._sampled_at, self._cpu_s
        self._enforce = enforce
        self._warned: set[str] = set()
        self._sums: dict[str, float] = {}
        self._measured_s: dict[str, float] = {}
        self._peaks: dict[str, float] = {}
        self._levels: dict[str, float] = {}
        self._window_s = 0.0

    @property
    def _held(self) -> dict[str, int | float]:
        """The amounts as last known, since anyone with the permission can resize the allocation."""
        return self._allocation.allocated_resources

    async def watch(self) -> None:
        """Sample and report until cancelled."""
        while True:
            await asyncio.sleep(SAMPLE_S)
            await self._sample()
            await self._check_overuse()
            if self._window_s >= REPORT_S:
                await self._report()

    async def watch_gpu_use(self, visible_devices: str, card_numbers: str) -> None:
        """Read the job's own cards until cancelled, apart from `watch`, as the driver may be slow."""
        while self._held.get("gpu", 0) >= 1:  # A shared GPU's load includes the work of others.
            uuids, numbers = self._still_held(visible_devices), self._still_held(card_numbers)
            self._busy_gpus = await in_daemon_thread(partial(devices.busy_gpus, uuids, numbers))
            await asyncio.sleep(SAMPLE_S)
        self._busy_gpus = None

    async def watch_share(self, uuid: str, card_number: str) -> None:
        """Warn once, or kill the job, if it holds more of a card's memory than its share."""

        def measure() -> ShareUse | None:
            pids = self._job.own_process_ids(host.sample_descendants)
            return measure_share(pids, uuid, card_number)

        while True:
            await asyncio.sleep(CARD_CHECK_S)
            use = await in_daemon_thread(measure) if 0 < self._held.get("gpu", 0) < 1 else None
            if use and await self._exceeds("gpu", use.charged_share):
                break
        share_mib = self._held["gpu"] * use.card_mib
        self._act_on_memory(
            "gpu", f"{use.used_mib} MiB of GPU memory but holds {share_mib:.0f} MiB"
        )

    def _still_held(self, names: str) -> list[str]:
        """Return the entries of a list of the job's cards, without those that a resize has taken."""
        is_current = self._allocation.id == self._granted_id and not self._allocation.lost
        held = self._allocation.devices if is_current else self._granted_devices
        taken = [place for place, each in enumerate(self._granted_devices) if each not in held]
        return [name for place, name in enumerate(names.split(",")) if place not in taken]

    async def watch_cards(self, visible_devices: str) -> None:
        """Warn once if the job computes on a card that is not among `visible_devices`."""

        def find_cards() -> list[str]:
            allowed = ",".join(self._still_held(visible_devices))
            pids = self._job.own_process_ids(host.sample_descendants)
            return devices.other_cards_in_use(pids, allowed)

        numbers: list[str] = []
        delay_s = SAMPLE_S
        while not numbers:
            await asyncio.sleep(delay_s)
            numbers = await in_daemon_thread(find_cards)
            delay_s = CARD_CHECK_S
        excess = f"GPU {', '.join(numbers)}, which allocation {self._allocation.id} does not hold"
        # The cluster does not record which process called `acquire`.
        remedy = "do not set CUDA_VISIBLE_DEVICES in the job, unless it acquired that GPU itself"
        self._warn("cards", excess, remedy if visible_devices else f"request gpu=1, and {remedy}")

    async def finish(self) -> None:
        """Report the rest. A job that ended before its first sample reports nothing."""
        if self._levels or self._peaks:
            await self._sample()
            await self._report()

    def _measure(self) -> host.ProcessUse:
        """Read the job's use. This walks its page tables, so it runs in a thread."""
        exited_cpu_s = self._job.exited_cpu_s
        use = self._read_processes()
        memory_bytes = use.memory_bytes
        if memory_bytes / _GIB > self._peaks.get("memory", 0):
            # A fork or an exit between two reads counts shared pages twice, so confirm a new peak.
            memory_bytes = min(memory_bytes, self._read_processes().memory_bytes)
        return host.ProcessUse(use.cpu_s + exited_cpu_s, memory_bytes)

    def _read_processes(self) -> host.ProcessUse:
        return host.process_use(self._job.process_ids(host.sample_descendants))

    async def _check_overuse(self) -> None:
        used = self._levels.get("memory", 0)
        if await self._exceeds("memory", used):
            held = self._held["memory"]
            excess = f"{math.ceil(used * 1024)} MiB of memory but holds {held * 1024:.0f} MiB"
            self._act_on_memory("memory", excess)
        since, cpu_s = self._cpu_mark
        if self._sampled_at - since >= CPU_WINDOW_S:
            self._cpu_mark = self._sampled_at, self._cpu_s
            used = (self._cpu_s - cpu_s) / (self._sampled_at - since)
            if await self._exceeds("cpu", used / CPU_TOLERANCE):
                self._warn("cpu", f"{used:.2f} cores but holds {self._held['cpu']}", "request more")

    def _act_on_memory(self, kind: str, excess: str) -> None:
        if self._enforce:
            self._job.send(signal.SIGKILL)
        self._warn(kind, excess, "killing it" if self._enforce else "request more")

    async def _exceeds(self, kind: str, used: float) -> bool:
        """Ask the cluster before the first finding, because it sends no notice of a resize."""
        if used > self._held.get(kind, math.inf) and kind not in self._warned:
            with suppress(RaftallocError, TimeoutError):
                async with asyncio.timeout(_ASK_TIMEOUT_S):
                    await ask_for_changes(self._allocation)
        return used > self._held.get(kind, math.inf)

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
            if self._busy_gpus is not None:
                self._levels["gpu"] = self._busy_gpus
        self._window_s += elapsed_s
        amounts = {kind: level * elapsed_s for kind, level in self._levels.items()}
        for kind, amount in {**amounts, "cpu": busy_s}.items():
            self._sums[kind] = self._sums.get(kind, 0) + amount
            self._measured_s[kind] = self._measured_s.get(kind, 0) + elapsed_s
        # Clock ticks would exaggerate the rate of a short last sample.
        for kind, level in {**self._levels, "cpu": busy_s / max(elapsed_s, SAMPLE_S)}.items():
            self._peaks[kind] = max(self._peaks.get(kind, 0), level)

    async def _report(self) -> None:
        window_s = self._window_s
        # The time without a reading does not count as time without use.
        means = {kind: total / self._measured_s[kind] for kind, total in self._sums.items()}
        used = {kind: mean for kind, mean in means.items() if kind in self._held}
        peak = {kind: max(mean, self._peaks[kind]) for kind, mean in used.items()}
        self._sums = {}
        self._measured_s = {}
        self._peaks = {}
        self._window_s = 0.0
        if used and not self._allocation.lost:
            # A report is optional, so its failure must not disturb the job.
            with suppress(RaftallocError, TimeoutError):
                async with asyncio.timeout(REPORT_TIMEOUT_S):
                    await self._allocation.report_use(used, peak=peak, window=window_s)
