"""Discover this machine's capacity in canonical units, rounded down to avoid overcommit.

    cpu       CPUs in the process's affinity mask, capped by its cgroup limit
    memory    physical memory, capped by the cgroup limit
    disk      filesystem size, minus the blocks reserved for root
    network   total speed of the interfaces selected by `network_interfaces`
    gpu       devices listed by the NVIDIA driver

Resources that cannot be detected are omitted. /proc and /sys are read relative to `root`, which
tests override.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.agent import cgroups
from raftalloc.agent.cgroups import read_text
from raftalloc.agent.devices import gpu_models
from raftalloc.core.model.quantities import AMOUNT_MAX, NAME_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping

ROOT: Final = Path("/")
MIB: Final = 1 << 20
MBPS_MAX: Final = 10_000_000
"""Highest plausible link speed. Some drivers report 2^32 - 1 for an unknown speed."""


@dataclass(frozen=True, slots=True)
class Machine:
    """Discovered properties of a host.

    Attributes:
        capacity: Positive amounts by resource kind, in canonical units.
        devices: The model name of each GPU.
        attributes: Node attributes for placement constraints to match.
    """

    name: str
    capacity: Mapping[str, int]
    devices: tuple[str, ...] = ()
    attributes: Mapping[str, str] = field(default_factory=dict)


def discover(*, root: Path = ROOT, disk_path: str = "/") -> Machine:
    """Inspect this machine, offering the filesystem that contains `disk_path` as disk.

    Blocks while reading a few dozen small files.
    """
    capacity = {
        "cpu": cpu_millicores(root),
        "memory": memory_mib(root),
        "disk": disk_mib(disk_path),
        "network": network_mbps(root) * 1000,
    }
    system = os.uname()
    attributes = {
        "hostname": system.nodename,
        "os": system.sysname.lower(),
        "arch": system.machine,
        "kernel": system.release,
    }
    return Machine(
        name=system.nodename[:NAME_BYTES_MAX] or "localhost",
        capacity={kind: min(units, AMOUNT_MAX) for kind, units in capacity.items() if units > 0},
        devices=gpu_models(root),
        attributes={key: value[:NAME_BYTES_MAX] for key, value in attributes.items() if value},
    )


def cpu_millicores(root: Path = ROOT) -> int:
    available = len(os.sched_getaffinity(0)) * 1000
    limit = cgroups.cpu_limit_millicores(root)
    return available if limit is None else min(available, limit)


def memory_mib(root: Path = ROOT) -> int:
    """Return the memory capacity, or 0 if /proc/meminfo does not report it."""
    size = 0
    for line in read_text(root / "proc/meminfo").splitlines():
        fields = line.split()
        if fields[:1] == ["MemTotal:"] and len(fields) >= 2 and fields[1].isdigit():
            size = int(fields[1]) * 1024
    limit = cgroups.memory_limit_bytes(root)
    return (size if limit is None else min(size, limit)) // MIB


def disk_mib(path: str) -> int:
    """Return the usable size of the filesystem containing `path`, or 0 on error."""
    try:
        stats = os.statvfs(path)
    except OSError:
        return 0
    reserved_blocks = stats.f_bfree - stats.f_bavail
    return max(0, stats.f_blocks - reserved_blocks) * stats.f_frsize // MIB


def disk_used_mib(path: str) -> int | None:
    """Return the used space of the filesystem containing `path`, or None on error."""
    try:
        stats = os.statvfs(path)
    except OSError:
        return None
    return (stats.f_blocks - stats.f_bfree) * stats.f_frsize // MIB


def network_mbps(root: Path = ROOT) -> int:
    """Return the total link speed, or 0 if no interface reports one."""
    return sum(map(_link_speed_mbps, network_interfaces(root)))


def network_interfaces(root: Path = ROOT) -> list[Path]:
    """Return the physical interfaces that report a speed, or else the fastest virtual one."""
    try:
        candidates = sorted((root / "sys/class/net").iterdir())
    except OSError:
        return []
    candidates = [interface for interface in candidates if _link_speed_mbps(interface)]
    physical = [interface for interface in candidates if (interface / "device").exists()]
    return physical or sorted(candidates, key=_link_speed_mbps)[-1:]


def _link_speed_mbps(interface: Path) -> int:
    """Return the link speed, or 0 if the interface is down, loopback or reports no speed."""
    state = read_text(interface / "operstate").strip()
    speed = read_text(interface / "speed").strip()
    if state not in ("up", "unknown") or not speed.isdigit() or interface.name == "lo":
        return 0
    return int(speed) if int(speed) <= MBPS_MAX else 0
