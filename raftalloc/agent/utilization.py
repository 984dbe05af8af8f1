"""Measure machine utilization, including load from processes without an allocation.

    cpu       busy time of the usable CPUs, or of the cgroup if it has a CPU limit
    memory    total minus available memory, or the cgroup's working set if it has a limit
    disk      used space on the filesystem
    network   the busier direction across the registered interfaces

CPU and network use are exponential moving averages over about `SMOOTHING_S`. Resources that
cannot be measured are omitted. `card_monitor` measures the GPUs.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.agent import cgroups, host
from raftalloc.agent.machine import MIB, ROOT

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
        disk = host.filesystem(self._disk_path)
        used = {
            "cpu": self._update_rate("cpu", self._cpu_us(), now),
            "memory": self._memory_mib(),
            "disk": disk.used // MIB if disk else None,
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
        rate = (counter - previous[1]) / 1000 / elapsed
        self._means[kind] = smooth(self._means.get(kind), rate, elapsed)
        return self._means[kind]

    def _cpu_us(self) -> int | None:
        """Return the cumulative CPU time in microseconds."""
        if cgroups.cpu_limit_millicores(self._root) is not None:
            return cgroups.cpu_used_us(self._root)
        return host.cpu_busy_us(self._root)

    def _memory_mib(self) -> int | None:
        if cgroups.memory_limit_bytes(self._root) is not None:
            used = cgroups.memory_used_bytes(self._root)
            return used // MIB if used is not None else None
        memory = host.memory()
        return memory.used // MIB if memory else None

    def _network_kbps(self, now: float) -> float | None:
        """Return the higher of the receive and transmit rates."""
        counters = host.network_bytes(host.link_speeds_mbps(self._root))
        if counters is None:
            return None
        rates = [
            self._update_rate(direction, 8 * count, now)
            for direction, count in zip(("received", "sent"), counters, strict=True)
        ]
        return max((rate for rate in rates if rate is not None), default=None)


def smooth(mean: float | None, latest: float, elapsed_s: float) -> float:
    """Return the next value of an exponential moving average, which is None at first."""
    return latest if mean is None else mean + (latest - mean) * min(1.0, elapsed_s / SMOOTHING_S)
