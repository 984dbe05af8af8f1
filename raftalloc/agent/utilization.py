"""Measure machine utilization, including load from processes without an allocation.

    cpu       busy time of the host, or of the cgroup if it has a CPU limit
    memory    total minus available memory, or the cgroup's working set if it has a limit
    disk      used space on the filesystem
    network   the busier direction across the registered interfaces

CPU and network rates are exponential moving averages over about `SMOOTHING_S`. Resources that
cannot be measured are omitted, including GPUs: the driver's files do not report utilization. Each
sample reads a few dozen small files.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from raftalloc.agent import cgroups
from raftalloc.agent.cgroups import read_text
from raftalloc.agent.machine import MIB, ROOT, disk_used_mib, network_interfaces

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

SMOOTHING_S: Final = 60.0
_PER_MILLE: Final = 1000


class UtilizationMeter:
    """Sampler that keeps the previous counter values in order to compute rates."""

    def __init__(self, root: Path = ROOT, disk_path: str = "/") -> None:
        self._root = root
        self._disk_path = disk_path
        self._counters: dict[str, tuple[float, int]] = {}
        self._means: dict[str, float] = {}

    def sample(self, capacity: Mapping[str, int], now: float) -> dict[str, int]:
        """Return utilization by resource kind, in thousandths of `capacity`.

        `capacity` is in canonical units and `now` in monotonic seconds. The first sample omits CPU
        and network, because a rate needs two readings.
        """
        used = {
            "cpu": self._update_rate("cpu", self._cpu_us(), now),
            "memory": self._memory_mib(),
            "disk": disk_used_mib(self._disk_path),
            "network": self._network_kbps(now),
        }
        return {
            kind: max(0, min(_PER_MILLE, round(_PER_MILLE * amount / capacity[kind])))
            for kind, amount in used.items()
            if amount is not None and capacity.get(kind, 0) > 0
        }

    def _update_rate(self, kind: str, counter: int | None, now: float) -> float | None:
        """Record a counter reading and return its smoothed increase per millisecond.

        This converts CPU microseconds to millicores and bits to kbit/s.
        """
        if counter is None:
            return None
        previous = self._counters.get(kind)
        self._counters[kind] = now, counter
        if previous is None or now <= previous[0] or counter < previous[1]:
            return self._means.get(kind)
        elapsed = now - previous[0]
        latest = (counter - previous[1]) / 1000 / elapsed
        mean = self._means.get(kind, latest)
        mean += (latest - mean) * min(1.0, elapsed / SMOOTHING_S)
        self._means[kind] = mean
        return mean

    def _cpu_us(self) -> int | None:
        """Return the cumulative CPU time in microseconds."""
        if cgroups.cpu_limit_millicores(self._root) is not None:
            return cgroups.cpu_used_us(self._root)
        for line in read_text(self._root / "proc/stat").splitlines():
            fields = line.split()
            if fields[:1] == ["cpu"] and len(fields) >= 9 and all(map(str.isdigit, fields[1:9])):
                user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, fields[1:9])
                ticks = user + nice + system + irq + softirq + steal
                return ticks * 1_000_000 // os.sysconf("SC_CLK_TCK")
        return None

    def _memory_mib(self) -> int | None:
        if cgroups.memory_limit_bytes(self._root) is not None:
            used = cgroups.memory_used_bytes(self._root)
            return used // MIB if used is not None else None
        sizes = {}
        for line in read_text(self._root / "proc/meminfo").splitlines():
            fields = line.split()
            if len(fields) >= 2 and fields[1].isdigit():
                sizes[fields[0]] = int(fields[1])
        if "MemTotal:" not in sizes or "MemAvailable:" not in sizes:
            return None
        return (sizes["MemTotal:"] - sizes["MemAvailable:"]) // 1024

    def _network_kbps(self, now: float) -> float | None:
        """Return the higher of the receive and transmit rates."""
        interface_paths = network_interfaces(self._root)
        rates = []
        for name in ("rx_bytes", "tx_bytes"):
            texts = [read_text(path / "statistics" / name).strip() for path in interface_paths]
            readable = bool(texts) and all(map(str.isdigit, texts))
            rates.append(
                self._update_rate(name, 8 * sum(map(int, texts)) if readable else None, now)
            )
        return max((rate for rate in rates if rate is not None), default=None)
