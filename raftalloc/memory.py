"""Process-wide tuning of malloc, the garbage collector and resident memory."""

from __future__ import annotations

import ctypes
import gc
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_TRIM_THRESHOLD_BYTES: Final = 64 << 20
_MMAP_THRESHOLD_BYTES: Final = 32 << 20
_MADV_DONTNEED: Final = 4


def keep_freed_memory() -> bool:
    """Configure malloc to retain up to 64 MiB of freed memory for reuse.

    Decisions allocate temporary arrays of 100 KB or more. By default, glibc uses mmap for large
    blocks and trims the heap at 128 KiB (mallopt(3)), so every decision would incur page faults.

    Returns whether the C library accepted the settings, which are specific to glibc.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return False
    trim_set = mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD_BYTES)
    return bool(trim_set and mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES))


@contextmanager
def gc_paused() -> Iterator[None]:
    """Pause garbage collection while creating many long-lived objects, as in a restore."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def refreeze_gc() -> None:
    """Collect all garbage, including frozen objects, then freeze the survivors.

    This pauses the process for about 100 ms.
    """
    gc.unfreeze()
    gc.collect()
    gc.freeze()


def evict_library_pages(library: str) -> int:
    """Drop the resident pages of a large, rarely used shared library.

    The kernel reloads them from the file on demand. Only unmodified mappings are dropped, because
    MADV_DONTNEED would discard the loader's relocations (madvise(2)).

    Returns the size of those mappings in bytes, or 0 if the library is not loaded.
    """
    madvise, evicted_bytes = ctypes.CDLL(None).madvise, 0
    for start, end in _clean_mappings(library):
        if not madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MADV_DONTNEED):
            evicted_bytes += end - start
    return evicted_bytes


def _clean_mappings(library: str) -> Iterator[tuple[int, int]]:
    """Yield the library's read-only ranges that have no anonymous pages (proc_pid_smaps(5))."""
    try:
        mappings = Path("/proc/self/smaps").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return  # Not Linux.
    addresses = ""
    for line in mappings.splitlines():
        first, *rest = line.split()
        if not first.endswith(":"):
            matches = len(rest) > 4 and library in rest[4].rpartition("/")[2] and "w" not in rest[0]
            addresses = first if matches else ""
        elif addresses and line.split()[:2] == ["Anonymous:", "0"]:
            start, end = addresses.split("-")
            yield int(start, 16), int(end, 16)
