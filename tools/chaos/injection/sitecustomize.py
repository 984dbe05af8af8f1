"""Runs first in every process of a chaos replica, and applies the `CHAOS_*` variables that cluster.py sets."""

import contextlib
import ctypes
import mmap
import os
import signal
import time
from collections.abc import Callable

_PR_SET_PDEATHSIG = 1


def _follow_clock_offset(path: str) -> None:
    """Add the nanoseconds in a shared file to `time.time_ns`, the product's only wall clock.

    `time.time` must stay as it is, because gRPC compares it with deadlines from its C library.
    """
    with open(path, "rb") as file:
        offset = memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)).cast("q")
    true_ns = time.time_ns
    time.time_ns = lambda: true_ns() + offset[0]


def _hang_syncs_while_exists(path: str) -> None:
    fdatasync = os.fdatasync

    def hanging_sync(descriptor: int) -> None:
        while os.path.exists(path):
            time.sleep(0.05)
        fdatasync(descriptor)

    os.fdatasync = hanging_sync  # type: ignore[assignment]


def _delay_syncs(path: str) -> None:
    """Delay each sync by the seconds in a file, while that exists."""

    def delayed(sync: Callable[[int], None]) -> Callable[[int], None]:
        def slow_sync(descriptor: int) -> None:
            with contextlib.suppress(FileNotFoundError), open(path, encoding="utf-8") as file:
                time.sleep(float(file.read() or 0))
            sync(descriptor)

        return slow_sync

    os.fsync = delayed(os.fsync)  # type: ignore[assignment]
    os.fdatasync = delayed(os.fdatasync)  # type: ignore[assignment]


def _stop_applying_while_exists(path: str) -> None:
    from raftalloc.service.peers.skipped_entries import SkipCoordinator

    may_apply = SkipCoordinator.may_apply
    SkipCoordinator.may_apply = lambda self, index: (
        not os.path.exists(path) and may_apply(self, index)
    )


def _shorten_retention(seconds: float) -> None:
    """The shortest retention that can be configured is a day."""
    from raftalloc.service.fsm.retention import Retention

    create = Retention.__init__
    Retention.__init__ = lambda self, store, **limits: create(
        self, store, **{**limits, "age_ms_max": int(seconds * 1000)}
    )


# The variable is removed, because a replica's own children already exit with it.
if os.environ.pop("CHAOS_EXIT_WITH_PARENT", ""):
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
if _path := os.environ.get("CHAOS_CLOCK"):
    _follow_clock_offset(_path)
if _path := os.environ.get("CHAOS_HUNG_DISK"):
    _hang_syncs_while_exists(_path)
if _path := os.environ.get("CHAOS_SLOW_DISK"):
    _delay_syncs(_path)
if _path := os.environ.pop("CHAOS_LAG", ""):
    _stop_applying_while_exists(_path)
if _seconds := os.environ.pop("CHAOS_RETENTION_SECONDS", ""):
    _shorten_retention(float(_seconds))
if _names := os.environ.get("CHAOS_BUGS"):
    from planted_bugs import plant

    plant(_names.split(","))
