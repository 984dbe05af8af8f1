"""Describe the benchmark machine, and read the resource use of its processes."""

import os
import platform
import time
from contextlib import suppress
from pathlib import Path
from typing import Any


def describe(directory: Path) -> dict[str, Any]:
    """Return the processor, memory, kernel, interpreter, file system and current load."""
    return {
        "processor": _line("/proc/cpuinfo", "model name"),
        "cores": len(os.sched_getaffinity(0)),
        "memory": _line("/proc/meminfo", "MemTotal"),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "file_system": _file_system(directory),
        "load_average": os.getloadavg()[0],
    }


def cpu_seconds(pid: int, *, children: bool = True) -> float:
    """Return the CPU time of a process and its descendants, or 0 if it has exited."""
    try:
        _, own = _name_and_seconds(Path(f"/proc/{pid}/stat"))
        below = child_pids(pid)
    except OSError:
        return 0.0
    return own + sum(cpu_seconds(child) for child in below if children)


def precise_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a live process and its descendants, without rounding to 10 ms ticks."""
    clock = ~pid << 3 | 2  # Linux's result for clock_getcpuclockid(3), which Python lacks.
    return time.clock_gettime(clock) + sum(map(precise_cpu_seconds, child_pids(pid)))


def thread_seconds(pid: int, name: str) -> float:
    """Return the CPU time of a process's live threads that have this name."""
    total = 0.0
    for stat in Path(f"/proc/{pid}/task").glob("*/stat"):
        with suppress(OSError):  # The thread has exited.
            thread, seconds = _name_and_seconds(stat)
            total += seconds if thread == name else 0.0
    return total


def resident_mb(pid: int, *, children: bool = True) -> float:
    """Return the resident memory of a process and its descendants, or 0 if it has exited."""
    resident = _line(f"/proc/{pid}/status", "VmRSS").partition(" ")[0]
    if not resident.isdigit():
        return 0.0
    below = child_pids(pid) if children else []
    return int(resident) / 1024 + sum(map(resident_mb, below))


def _name_and_seconds(stat: Path) -> tuple[str, float]:
    # The name may contain spaces. User and system ticks are fields 14 and 15 of proc(5).
    head, _, rest = stat.read_text(encoding="utf-8", errors="replace").rpartition(")")
    fields = rest.split()
    return head.partition("(")[2], (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def child_pids(pid: int) -> list[int]:
    return list(
        map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="utf-8").split())
    )


def _line(path: str, key: str) -> str:
    try:
        lines = Path(path).read_text(encoding="utf-8").splitlines()
    except OSError:
        return "unknown"
    return next(
        (line.partition(":")[2].strip() for line in lines if line.startswith(key)), "unknown"
    )


def _file_system(directory: Path) -> str:
    """Return the type and source of the mount that holds the directory."""
    here, result = str(directory.resolve()), ("", "unknown")
    for line in Path("/proc/self/mounts").read_text(encoding="utf-8").splitlines():
        source, point, kind, *_ = line.split()
        if (here + "/").startswith(point.rstrip("/") + "/") and len(point) >= len(result[0]):
            result = (point, f"{kind} on {source}")
    return result[1]
