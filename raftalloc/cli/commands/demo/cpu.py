"""Measure how much of the machine the demo's own processes use."""

import os

from raftalloc.agent import host
from raftalloc.agent.machine import cpu_millicores


class CpuMeter:
    """The CPU time of this process and its descendants since the meter was created."""

    def __init__(self) -> None:
        self._seconds_by_pid: dict[int, float] = {}
        self.sample()
        self._seconds_before = sum(self._seconds_by_pid.values())

    def sample(self) -> None:
        """Read the processes. Call it before killing one, whose time would otherwise be lost."""
        for pid in (os.getpid(), *host.descendants(os.getpid())):
            if seconds := host.process_cpu_seconds(pid):
                self._seconds_by_pid[pid] = seconds

    def utilization(self, elapsed_seconds: float) -> float:
        """Return the mean share of the usable cores, which a container may limit."""
        self.sample()
        used = sum(self._seconds_by_pid.values()) - self._seconds_before
        available = elapsed_seconds * cpu_millicores() / 1000
        return min(1.0, used / available)
