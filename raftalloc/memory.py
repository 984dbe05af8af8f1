"""What this process keeps in memory, as far as its C library and the kernel can be told."""

from __future__ import annotations

import ctypes
import gc
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_KEPT_BYTES: Final = 64 << 20
_MAPPED_BYTES: Final = 32 << 20
_MADV_DONTNEED: Final = 4


def keep_freed_memory() -> bool:
    """Have this process keep up to 64 MB that were freed instead of giving them back to the kernel at once.

    A decision makes and drops arrays of 100 KB and more. By default glibc maps the large ones and trims its heap at
    128 KB (mallopt(3)), so that each decision begins with page faults: half of what placement by fragments costs.
    Answers whether the C library does so (glibc).
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return False
    kept = mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)
    return bool(kept and mallopt(_M_MMAP_THRESHOLD, _MAPPED_BYTES))


@contextmanager
def uncollected() -> Iterator[None]:
    """For what makes much that stays, as reading a large state does: a quarter of its time went to the collector."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def freeze_anew() -> None:
    """Collect also what `gc.freeze` had put aside, and put aside what is left. A pause of a tenth of a second."""
    gc.unfreeze()
    gc.collect()
    gc.freeze()


def let_go(library: str) -> int:
    """Let go of the pages of a loaded library, which come back from its file where they are used again.

    For what is large and used once. Only of what was never written to: what the loader has relocated stands nowhere
    else (madvise(2), MADV_DONTNEED). Answers how many bytes that were; 0 where it is not loaded.
    """
    madvise, gone = ctypes.CDLL(None).madvise, 0
    for start, end in _unwritten(library):
        if not madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MADV_DONTNEED):
            gone += end - start
    return gone


def _unwritten(library: str) -> Iterator[tuple[int, int]]:
    """Where its file is mapped read-only, without a page of our own; see proc_pid_smaps(5)."""
    addresses = ""
    for line in Path("/proc/self/smaps").read_text(encoding="utf-8", errors="replace").splitlines():
        first, *rest = line.split()
        if not first.endswith(":"):
            is_its = len(rest) > 4 and library in rest[4].rpartition("/")[2] and "w" not in rest[0]
            addresses = first if is_its else ""
        elif addresses and line.split()[:2] == ["Anonymous:", "0"]:
            start, end = addresses.split("-")
            yield int(start, 16), int(end, 16)
