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
    found = {
        "cpu": cpu_milli(root),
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
        capacity={kind: min(units, AMOUNT_MAX) for kind, units in found.items() if units > 0},
        devices=gpu_models(root),
        attributes={key: value[:NAME_BYTES_MAX] for key, value in attributes.items() if value},
    )


def cpu_milli(root: Path = ROOT) -> int:
    own = len(os.sched_getaffinity(0)) * 1000
    limit = cgroups.cpu_milli(root)
    return own if limit is None else min(own, limit)


def memory_mib(root: Path = ROOT) -> int:
    """Return the memory capacity, or 0 if /proc/meminfo does not report it."""
    size = 0
    for line in read_text(root / "proc/meminfo").splitlines():
        words = line.split()
        if words[:1] == ["MemTotal:"] and len(words) >= 2 and words[1].isdigit():
            size = int(words[1]) * 1024
    limit = cgroups.memory_bytes(root)
    return (size if limit is None else min(size, limit)) // MIB


def disk_mib(path: str) -> int:
    """Return the usable size of the filesystem containing `path`, or 0 on error."""
    try:
        found = os.statvfs(path)
    except OSError:
        return 0
    for_root = found.f_bfree - found.f_bavail
    return max(0, found.f_blocks - for_root) * found.f_frsize // MIB


def disk_use_mib(path: str) -> int | None:
    """Return the used space of the filesystem containing `path`, or None on error."""
    try:
        found = os.statvfs(path)
    except OSError:
        return None
    return (found.f_blocks - found.f_bfree) * found.f_frsize // MIB


def network_mbps(root: Path = ROOT) -> int:
    """Return the total link speed, or 0 if no interface reports one."""
    return sum(map(_speed, interfaces(root)))


def interfaces(root: Path = ROOT) -> list[Path]:
    """Return the physical interfaces that report a speed, or else the fastest virtual one."""
    try:
        found = sorted((root / "sys/class/net").iterdir())
    except OSError:
        return []
    found = [each for each in found if _speed(each)]
    physical = [each for each in found if (each / "device").exists()]
    return physical or sorted(found, key=_speed)[-1:]


def _speed(interface: Path) -> int:
    """Return the link speed, or 0 if the interface is down, loopback or reports no speed."""
    state = read_text(interface / "operstate").strip()
    speed = read_text(interface / "speed").strip()
    if state not in ("up", "unknown") or not speed.isdigit() or interface.name == "lo":
        return 0
    return int(speed) if int(speed) <= MBPS_MAX else 0
