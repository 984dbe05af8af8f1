"""Read this process's CPU and memory limits and usage from cgroup v1 or v2.

Ancestor limits also apply, so the tightest limit on the path to the root wins. Inside a container,
the paths in /proc/self/cgroup may not exist under the mount point; the mount point is then the
process's own cgroup. The `root` parameters are `/` except in tests.
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

MOUNT: Final = "sys/fs/cgroup"
UNLIMITED_V1: Final = 1 << 60
"""Threshold for unlimited memory, which cgroup v1 reports as a very large number."""


def cpu_limit_millicores(root: Path) -> int | None:
    """Return the CPU limit in millicores, rounded down, or None if unlimited."""
    tightest = min(_cpu_limits(root), default=None)
    return tightest[0] if tightest else None


def memory_limit_bytes(root: Path) -> int | None:
    """Return the memory limit in bytes, or None if unlimited."""
    tightest = min(_memory_limits(root), default=None)
    return tightest[0] if tightest else None


def cpu_used_us(root: Path) -> int | None:
    """Return the CPU time used by the limiting cgroup, or None if unlimited or unreported."""
    for _, directory in sorted(_cpu_limits(root))[:1]:
        usage = _read_stats(directory / "cpu.stat").get("usage_usec")
        nanoseconds = read_text(directory / "cpuacct.usage").strip()  # v1, co-mounted with `cpu`
        if usage is not None:
            return usage
        return int(nanoseconds) // 1000 if nanoseconds.isdigit() else None
    return None


def memory_used_bytes(root: Path) -> int | None:
    """Return the limiting cgroup's working set, or None if unlimited or unreported.

    Inactive file pages are excluded because the kernel can reclaim them.
    """
    for _, directory in sorted(_memory_limits(root))[:1]:
        texts = [
            read_text(directory / name) for name in ("memory.current", "memory.usage_in_bytes")
        ]
        used = [int(text) for text in map(str.strip, texts) if text.isdigit()]
        stats = _read_stats(directory / "memory.stat")
        reclaimable = stats.get("total_inactive_file", stats.get("inactive_file", 0))
        return max(0, used[0] - reclaimable) if used else None
    return None


def _cpu_limits(root: Path) -> Iterator[tuple[int, Path]]:
    """Yield (millicores, cgroup directory) for each applicable limit."""
    for directory in _cgroup_directories(root, ""):
        fields = read_text(directory / "cpu.max").split()
        if len(fields) == 2 and fields[0].isdigit() and fields[1].isdigit():
            millicores = _quota_to_millicores(int(fields[0]), int(fields[1]))
            if millicores > 0:
                yield millicores, directory
    for directory in _cgroup_directories(root, "cpu"):
        quota = read_text(directory / "cpu.cfs_quota_us").strip()
        period = read_text(directory / "cpu.cfs_period_us").strip()
        if quota.isdigit() and period.isdigit():  # -1 means unlimited.
            millicores = _quota_to_millicores(int(quota), int(period))
            if millicores > 0:
                yield millicores, directory


def _memory_limits(root: Path) -> Iterator[tuple[int, Path]]:
    """Yield (bytes, cgroup directory) for each applicable limit."""
    # Above memory.high the kernel throttles the cgroup, so that memory is not usable either.
    limit_files = [
        (cgroup, name)
        for cgroup in _cgroup_directories(root, "")
        for name in ("memory.max", "memory.high")
    ]
    limit_files += [
        (cgroup, "memory.limit_in_bytes") for cgroup in _cgroup_directories(root, "memory")
    ]
    for directory, name in limit_files:
        text = read_text(directory / name).strip()
        if text.isdigit() and 0 < int(text) < UNLIMITED_V1:
            yield int(text), directory


def _read_stats(path: Path) -> dict[str, int]:
    """Parse a file of `name value` lines."""
    pairs = (line.split() for line in read_text(path).splitlines())
    return {pair[0]: int(pair[1]) for pair in pairs if len(pair) == 2 and pair[1].isdigit()}


def read_text(path: Path) -> str:
    """Read a file, or return "" on error: many /proc and /sys files are optional."""
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def _quota_to_millicores(quota: int, period: int) -> int:
    return quota * 1000 // period if period else 0


def _cgroup_directories(root: Path, controller: str) -> Iterator[Path]:
    """Yield the process's cgroup directory and its ancestors, which may not exist.

    An empty `controller` selects cgroup v2.
    """
    mount = root / MOUNT / controller if controller else root / MOUNT
    for line in read_text(root / "proc/self/cgroup").splitlines():
        _, controllers, path = (*line.split(":", 2), "", "")[:3]
        if controller not in controllers.split(","):
            continue
        parts = [part for part in path.split("/") if part not in ("", "..")]
        for length in range(len(parts), 0, -1):
            yield mount.joinpath(*parts[:length])
    yield mount
