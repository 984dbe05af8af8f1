"""Discover this machine's capacity in canonical units, rounded down to avoid overcommit.

    cpu       CPUs in the process's affinity mask, capped by its cgroup limit
    memory    physical memory, capped by the cgroup limit
    disk      filesystem size, minus the blocks reserved for root
    network   total speed of the interfaces selected by `host.link_speeds_mbps`
    gpu       usable NVIDIA GPUs and MIG instances

Resources and attributes that cannot be detected are omitted.
"""

import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.agent import cgroups, host
from raftalloc.agent.devices import gpu_attributes, usable_gpus
from raftalloc.core.model.quantities import AMOUNT_MAX, NAME_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping

ROOT: Final = Path("/")
MIB: Final = 1 << 20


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
    speeds = host.link_speeds_mbps(root).values()
    gpus = usable_gpus()
    capacity = {
        "cpu": cpu_millicores(root),
        "memory": memory_mib(root),
        "disk": disk_mib(disk_path),
        "network": sum(speeds) * 1000,
    }
    system = os.uname()
    attributes = {
        "hostname": system.nodename,
        "boot_id": host.boot_id(root),
        "os": system.sysname.lower(),
        "arch": system.machine,
        "kernel": system.release,
        "cpu.architecture": system.machine,
        "cpu.frequency_mhz": str(host.cpu_frequency_mhz() or ""),
        "disk.type": host.disk_type(root, disk_path),
        "network.speed_mbps": str(max(speeds, default="")),
        **gpu_attributes(gpus),
    }
    return Machine(
        name=system.nodename[:NAME_BYTES_MAX] or "localhost",
        capacity={kind: min(units, AMOUNT_MAX) for kind, units in capacity.items() if units > 0},
        devices=tuple(gpu.model for gpu in gpus),
        attributes={key: value[:NAME_BYTES_MAX] for key, value in attributes.items() if value},
    )


def cpu_millicores(root: Path = ROOT) -> int:
    available = len(host.usable_cpus()) * 1000
    limit = cgroups.cpu_limit_millicores(root)
    return available if limit is None else min(available, limit)


def memory_mib(root: Path = ROOT) -> int:
    """Return the memory capacity, or 0 if unknown."""
    memory = host.memory()
    size = memory.total if memory else 0
    limit = cgroups.memory_limit_bytes(root)
    return (size if limit is None else min(size, limit)) // MIB


def disk_mib(path: str) -> int:
    """Return the usable size of the filesystem containing `path`, or 0 on error."""
    space = host.filesystem(path)
    return space.total // MIB if space else 0
