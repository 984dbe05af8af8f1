"""Files that stand in for /proc and /sys."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def write(root: Path, files: dict[str, str]) -> Path:
    """Create text files under `root`, and return it."""
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    return root


def meminfo(total_kb: int, available_kb: int = 1) -> dict[str, str]:
    sizes = dict.fromkeys(("MemFree", "Buffers", "Cached", "Shmem", "Active", "Inactive"), 1)
    sizes |= {"MemTotal": total_kb, "MemAvailable": available_kb}
    return {"proc/meminfo": "".join(f"{name}: {size} kB\n" for name, size in sizes.items())}
