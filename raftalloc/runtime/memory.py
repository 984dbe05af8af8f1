"""Process-wide tuning of malloc, the garbage collector and resident memory."""

import _thread
import ctypes
import gc
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_TRIM_THRESHOLD_BYTES: Final = 64 << 20
_MMAP_THRESHOLD_BYTES: Final = 32 << 20
_TRIM_GROWTH_BYTES: Final = 4 << 20
_MADV_DONTNEED: Final = 4
_YOUNG_THRESHOLDS: Final = 20_000, 0
"""Above the objects of a full admission window, whose coming and going would otherwise trigger collections.

The middle generation is collected every other time, because its pause grows with the interval.
"""
_NEVER: Final = 2**31 - 1
_IS_GC_INCREMENTAL: Final = (3, 14) <= sys.version_info < (3, 14, 5)
"""These versions of Python never start a full collection, whatever the thresholds."""


def keep_freed_memory() -> bool:
    """Configure malloc to retain up to 64 MiB of freed memory for reuse.

    Decisions allocate temporary arrays of 100 KB or more. By default, glibc uses mmap for large
    blocks and trims the heap at 128 KiB (mallopt(3)), so every decision would incur page faults.
    All threads share one arena. Otherwise each would retain that much, out of `HeapTrimmer`'s reach.

    Returns whether the C library accepted the settings, which are specific to glibc.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return False
    mallopt(_M_ARENA_MAX, 1)
    trim_set = mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD_BYTES)
    return bool(trim_set and mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES))


class HeapTrimmer:
    """Returns the memory that malloc retains to the system, once a burst of work is over."""

    def __init__(self) -> None:
        self._malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._trimmed_bytes = 0
        self._cpu_seconds = time.thread_time()

    def poll(self, seconds: float) -> None:
        """Trim if the process has grown, and this thread was mostly idle for the last `seconds`."""
        previous, self._cpu_seconds = self._cpu_seconds, time.thread_time()
        is_busy = self._cpu_seconds - previous > seconds / 10
        if self._malloc_trim is None or is_busy:
            return
        if _resident_bytes() > self._trimmed_bytes + _TRIM_GROWTH_BYTES:
            gc.collect(1)  # Young cycles may hold large buffers, which the thresholds do not count.
            self._malloc_trim(0)
            self._trimmed_bytes = _resident_bytes()
        else:
            self._trimmed_bytes = min(self._trimmed_bytes, _resident_bytes())


def _resident_bytes() -> int:
    """Return the resident size of this process, or 0 if it is unknown."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return 0


def drop_tracebacks[Error: BaseException](error: Error) -> Error:
    """Remove the tracebacks of an exception and its causes, and return it.

    A traceback keeps the variables of its frames, such as a request. If one of them leads back to the
    exception, only a collection frees them, and collections are paced by objects and not by bytes.
    """
    chain: list[BaseException] = [error]
    for each in chain:
        each.__traceback__ = None
        causes = {each.__cause__, each.__context__}
        chain += [cause for cause in causes if cause is not None and cause not in chain]
    return error


def pace_garbage_collection(growth_max: int = 2) -> Callable[[], float]:
    """Allow a full collection only when the heap is `growth_max` times its size after the previous one.

    Python schedules one by the number of objects that grew old, even if they have since been freed.
    Every idle connection creates such objects, so a thousand agents would cause a pause every few seconds.

    Returns a function that gives the heap's growth so far, for a caller that wants to collect sooner.
    """
    blocks = surviving_blocks = sys.getallocatedblocks()

    def on_collection(phase: str, info: dict[str, int]) -> None:
        nonlocal blocks, surviving_blocks
        if phase == "stop" and info["generation"]:
            blocks = sys.getallocatedblocks()
            if info["generation"] == 2:
                surviving_blocks = blocks
            is_allowed = blocks >= growth_max * surviving_blocks
            gc.set_threshold(*_YOUNG_THRESHOLDS, 0 if is_allowed else _NEVER)
            if is_allowed and _IS_GC_INCREMENTAL:
                _collect_soon()

    gc.set_threshold(*_YOUNG_THRESHOLDS, _NEVER)
    gc.callbacks.append(on_collection)
    return lambda: blocks / max(surviving_blocks, 1)


def _collect_soon() -> None:
    """Start a full collection from a collector's callback, which may neither collect nor take a lock."""
    with suppress(RuntimeError):  # The interpreter is exiting.
        _thread.start_new_thread(gc.collect, ())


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
    madvise = ctypes.CDLL(None).madvise
    evicted_bytes = 0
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
        first, *rest = line.split(maxsplit=5)  # The last field is a path, which may have spaces.
        if not first.endswith(":"):
            matches = len(rest) > 4 and library in rest[4].rpartition("/")[2] and "w" not in rest[0]
            addresses = first if matches else ""
        elif addresses and line.split()[:2] == ["Anonymous:", "0"]:
            start, end = addresses.split("-")
            yield int(start, 16), int(end, 16)
