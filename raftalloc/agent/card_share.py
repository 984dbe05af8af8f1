"""Measure how much of a shared card a job's processes hold."""

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.agent import devices, host

if TYPE_CHECKING:
    from collections.abc import Collection

CONTEXT_MIB: Final = 1024
"""The allowance of each process beyond the share, for the driver's context."""
DEVICE_FILES: Final = "/dev/nvidia"


class ShareUse(NamedTuple):
    """The memory that a job's processes hold on one card."""

    used_mib: int
    process_count: int
    card_mib: int

    @property
    def charged_share(self) -> float:
        return (self.used_mib - CONTEXT_MIB * self.process_count) / self.card_mib


def measure_share(pids: Collection[int], uuid: str, number: str) -> ShareUse | None:
    """Total the processes that are certainly among `pids`. Return None if the card's size is unknown."""
    gpu = next((each for each in devices.read_gpus([number]) if each.uuid == uuid), None)
    if gpu is None or not gpu.memory_bytes:
        return None
    card_mib = gpu.memory_bytes >> 20
    sizes = [
        each.used_mib if each.used_mib <= card_mib else 0  # A driver can give impossible sizes.
        for each in gpu.processes
        if each.pid in pids and _is_confirmed(each.pid)
    ]
    return ShareUse(sum(sizes), len(sizes), card_mib)


def _is_confirmed(pid: int) -> bool:
    # Many drivers report the host's process IDs, which in a container may match by chance.
    return host.has_host_pids() or host.has_open_file(pid, DEVICE_FILES)
