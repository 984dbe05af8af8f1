"""Read the host's hardware, counters and processes. This is the only module that uses psutil.

`root` locates the few /sys files that psutil does not cover, and is `/` except in tests.
"""

import hashlib
import os
import re
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import psutil

from raftalloc.agent.cgroups import read_text

if TYPE_CHECKING:
    from collections.abc import Collection

MBPS_MAX: Final = 10_000_000
"""Highest plausible link speed. Some drivers report 2^32 - 1 for an unknown speed."""
_BUSY_STATES: Final = ("user", "nice", "system", "irq", "softirq", "steal")
_PF_FORKNOEXEC: Final = 0x40
_HOST_PID_NAMESPACE: Final = 0xEFFFFFFC
"""The kernel's fixed inode number for the initial PID namespace."""
_UNREADABLE: Final = (OSError, ValueError, LookupError, TypeError, NotImplementedError)
"""Errors from psutil when a sandbox hides or truncates a /proc file."""


class Space(NamedTuple):
    """The size and use of memory or a filesystem, in bytes."""

    total: int
    used: int


class ProcessUse(NamedTuple):
    """The CPU time and resident memory of some processes."""

    cpu_s: float
    memory_bytes: int


def usable_cpus() -> list[int]:
    """Return the IDs of the CPUs that this process may run on."""
    if hasattr(os, "sched_getaffinity"):
        return sorted(os.sched_getaffinity(0))
    return list(range(psutil.cpu_count() or 1))


@cache
def cpu_frequency_mhz() -> int:
    """Return the maximum frequency, else the current one, else 0.

    The result is cached because a varying attribute would make the agent register repeatedly.
    """
    try:
        frequency = psutil.cpu_freq() if hasattr(psutil, "cpu_freq") else None
    except (*_UNREADABLE, RuntimeError):
        return 0
    return round(frequency.max or frequency.current) if frequency else 0


def cpu_busy_us(root: Path) -> int | None:
    """Return the cumulative busy time of the usable CPUs, or None if unknown."""
    try:
        times = psutil.cpu_times(percpu=True)
    except _UNREADABLE:
        return None
    # psutil omits offline CPUs, so a position in its list is not always the CPU's ID.
    online = _online_cpus(root)
    ids = online if len(online) == len(times) else range(len(times))
    usable = set(usable_cpus())
    if len(times) > len(usable):  # Some containers already list only their own CPUs.
        times = [each for cpu, each in zip(ids, times, strict=True) if cpu in usable]
    seconds = sum(getattr(each, state, 0.0) for each in times for state in _BUSY_STATES)
    return round(seconds * 1_000_000) if times else None


def _online_cpus(root: Path) -> list[int]:
    """Expand the kernel's list of online CPUs, such as `0-3,6`."""
    spans = read_text(root / "sys/devices/system/cpu/online").strip().split(",")
    bounds = [span.split("-") for span in spans if span]
    return [cpu for each in bounds for cpu in range(int(each[0]), int(each[-1]) + 1)]


def memory() -> Space | None:
    """Return physical memory, counting reclaimable caches as free, or None if unknown."""
    try:
        sizes = psutil.virtual_memory()
    except _UNREADABLE:
        return None
    return Space(sizes.total, sizes.total - sizes.available)


def filesystem(path: str) -> Space | None:
    """Return the filesystem containing `path`, less the blocks reserved for root, or None."""
    try:
        sizes = psutil.disk_usage(path)
    except OSError:
        return None
    return Space(sizes.used + sizes.free, sizes.used)


def disk_type(root: Path, path: str) -> str:
    """Return `nvme`, `ssd` or `hdd` for the device behind `path`, or "" if unknown or mixed."""
    try:
        number = os.stat(path).st_dev
    except OSError:
        return ""
    return _block_device_type(root / f"sys/dev/block/{os.major(number)}:{os.minor(number)}")


def _block_device_type(link: Path) -> str:
    device = link.resolve()
    if (device / "partition").exists():
        device = device.parent
    # LVM, dm-crypt and RAID devices have the type of their members.
    if types := {_block_device_type(member) for member in device.glob("slaves/*")}:
        return types.pop() if len(types) == 1 else ""
    if device.name.startswith("nvme"):
        return "nvme"
    return {"0": "ssd", "1": "hdd"}.get(read_text(device / "queue/rotational").strip(), "")


def link_speeds_mbps(root: Path) -> dict[str, int]:
    """Return the speed of each active physical interface, or else of the fastest virtual one."""
    try:
        interfaces = psutil.net_if_stats()
    except _UNREADABLE:
        return {}
    speeds = {
        name: link.speed
        for name, link in sorted(interfaces.items())
        if link.isup and 0 < link.speed <= MBPS_MAX and "loopback" not in link.flags
    }
    physical = [name for name in speeds if (root / "sys/class/net" / name / "device").exists()]
    return {name: speeds[name] for name in physical or sorted(speeds, key=speeds.__getitem__)[-1:]}


def network_bytes(interfaces: Collection[str]) -> tuple[int, int] | None:
    """Return the total bytes received and sent on `interfaces`, or None if unknown."""
    try:
        by_name = psutil.net_io_counters(pernic=True)
        counters = [by_name[name] for name in interfaces]
    except _UNREADABLE:
        return None
    if not counters:
        return None
    return sum(each.bytes_recv for each in counters), sum(each.bytes_sent for each in counters)


def descendants(pid: int) -> list[int]:
    """Return the IDs of a process's children, their children and so on. This reads every process."""
    try:
        return [child.pid for child in psutil.Process(pid).children(recursive=True)]
    except psutil.Error:
        return []


def sample_descendants(pid: int) -> list[int]:
    """Like `descendants`, but on Linux read only the tree itself.

    The kernel's lists of children may skip one while a sibling exits, so they are unfit for sending signals.
    """
    if not os.path.exists("/proc/thread-self/children"):
        return descendants(pid)
    found = _listed_children(pid)
    for each in found:
        found += _listed_children(each)
    return list(dict.fromkeys(found))  # A child is listed twice if it gets a new parent meanwhile.


def _listed_children(pid: int) -> list[int]:
    children: list[int] = []
    with suppress(OSError):  # The process has just exited.
        for thread in os.listdir(f"/proc/{pid}/task"):
            children += map(int, read_text(Path(f"/proc/{pid}/task/{thread}/children")).split())
    return children


def ancestors(pid: int) -> list[int]:
    """Return the IDs of a process's parent, its parent and so on, or none if the process has exited."""
    try:
        process = psutil.Process(pid)
        has_exited = process.status() == psutil.STATUS_ZOMBIE
        return [] if has_exited else [parent.pid for parent in process.parents()]
    except psutil.Error:
        return []


def pipe_ends(pid: int, access: int) -> dict[int, str]:
    """Return the pipes that a process has open for `stat.S_IRUSR` or `S_IWUSR`, by descriptor. This needs Linux."""
    pipes = {}
    with suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # The descriptor has just been closed.
                target = os.readlink(link)
                if target.startswith("pipe:") and link.lstat().st_mode & access:
                    pipes[int(link.name)] = target
    return pipes


def has_open_file(pid: int, prefix: str) -> bool:
    """Return whether a process has a file or device open whose path begins so. This needs Linux."""
    with suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # The descriptor has just been closed.
                if os.readlink(link).startswith(prefix):
                    return True
    return False


def is_fork(pid: int) -> bool:
    """Return whether a process still runs the program of the one that forked it. This needs Linux."""
    with suppress(OSError, IndexError):
        flags = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[6]
        return bool(int(flags) & _PF_FORKNOEXEC)
    return False


def process_signals(pid: int, *fields: str) -> set[int]:
    """Return the signals in some masks of a process's status, such as `SigIgn`. This needs Linux."""
    mask = 0
    with suppress(OSError, IndexError):
        status = Path(f"/proc/{pid}/status").read_bytes()
        for field in fields:
            mask |= int(status.partition(f"\n{field}:".encode())[2].split()[0], 16)
    return {bit + 1 for bit in range(mask.bit_length()) if mask & (1 << bit)}


def has_host_pids() -> bool:
    """Return whether process IDs are those of the host, which in a container they usually are not."""
    with suppress(OSError):
        return os.stat("/proc/self/ns/pid").st_ino == _HOST_PID_NAMESPACE
    return False


def group_members(group: int) -> list[int]:
    """Return the IDs of the processes in a process group."""
    members = []
    for pid in psutil.pids():
        with suppress(OSError):
            if os.getpgid(pid) == group:
                members.append(pid)
    return members


def process_name(pid: int) -> str:
    try:
        return psutil.Process(pid).name()
    except psutil.Error:
        return ""


def initial_variable(pid: int, name: str) -> str:
    """Return a variable of the environment with which a process started, or ""."""
    try:
        return psutil.Process(pid).environ().get(name, "")
    except psutil.Error, OSError:
        return ""


def command_line(pid: int) -> list[str]:
    try:
        return psutil.Process(pid).cmdline()
    except psutil.Error:
        return []


def process_use(pids: Collection[int]) -> ProcessUse:
    """Sum the processes' use. CPU time includes the children that they have waited for."""
    cpu_s = 0.0
    memory_bytes = 0
    for pid in pids:
        with suppress(psutil.Error, ValueError):  # The process has just exited.
            process = psutil.Process(pid)
            cpu_s += sum(process.cpu_times()[:4])
            memory_bytes += _memory_share(process)
    return ProcessUse(cpu_s, memory_bytes)


def _memory_share(process: psutil.Process) -> int:
    """Return the proportional set size, in which a shared page counts once over all its users.

    Mapped files are left out, as the kernel can drop their pages. Other systems give only the RSS.
    """
    text = read_text(Path(f"/proc/{process.pid}/smaps_rollup"))
    sizes = re.findall(r"Pss_(?:Anon|Shmem): +(\d+)", text) or re.findall(r"\bPss: +(\d+)", text)
    return 1024 * sum(map(int, sizes)) if sizes else process.memory_info().rss


def process_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, or 0 if it has exited."""
    try:
        times = psutil.Process(pid).cpu_times()
    except psutil.Error:
        return 0.0
    return times.user + times.system


def process_files(pid: int) -> list[str]:
    """Return the paths of a process's open files, or none if it cannot be inspected."""
    try:
        return [file.path for file in psutil.Process(pid).open_files()]
    except psutil.Error, OSError:
        return []


def process_ports(pid: int) -> set[int]:
    """Return the TCP ports that a process listens on, or none if it cannot be inspected."""
    try:
        sockets = psutil.Process(pid).net_connections("tcp")
    except psutil.Error, OSError:
        return set()
    return {each.laddr.port for each in sockets if each.status == psutil.CONN_LISTEN}


def boot_id(root: Path) -> str:
    """Identify this boot of the machine or container, whatever its host name. Return "" if unknown."""
    try:
        kernel = (root / "proc/sys/kernel/random/boot_id").read_text()
        namespace = (root / "proc/self/ns/uts").readlink()
    except OSError:
        return ""
    # Containers share the kernel's ID, and a later one can reuse a namespace's number.
    identity = f"{kernel} {namespace} {process_start_ticks(1)}"
    return hashlib.sha256(identity.encode()).hexdigest()[:16]


def find_group_members(group_id: int, *, with_file: str) -> list[int]:
    """Return the processes of a process group that have a file open."""
    pids = []
    for process in psutil.process_iter():
        with suppress(OSError, psutil.Error):
            is_member = os.getpgid(process.pid) == group_id
            if is_member and any(each.path == with_file for each in process.open_files()):
                pids.append(process.pid)
    return pids


def process_start_ticks(pid: int) -> int:
    """Return a process's start time in clock ticks, or 0 if it is missing or a zombie."""
    try:
        process = psutil.Process(pid)
        if process.status() in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
            return 0
        seconds = process.create_time()
    except psutil.Error, ValueError:
        return 0
    if sys.platform == "linux":
        seconds -= psutil.boot_time()  # psutil added it, but it moves when the clock is set.
    return round(seconds * os.sysconf("SC_CLK_TCK"))
