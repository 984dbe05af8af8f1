"""Fail at once in a forked child, where inherited threads and gRPC state would hang or crash."""

from __future__ import annotations

import gc
import os
import time
import weakref
from collections import deque
from pathlib import Path
from typing import Final

from raftalloc.errors import InvalidRequest

_REMEDY: Final = (
    'start workers with multiprocessing.get_context("spawn"), or first use raftalloc after forking'
)
_FORK_SUPPORT_VARIABLE: Final = "GRPC_ENABLE_FORK_SUPPORT"
_THREADS: Final = Path("/proc/self/task")
_GRPC_THREAD_PREFIXES: Final = (b"grpc_", b"event_engine", b"lifeguard")
_POLL_INTERVAL_S: Final = 0.002
_POLLS_MAX: Final = 1000
"""Bounds the wait, because another library may keep gRPC running."""


class ForkGuard:
    """Remembers whether this process was forked from one that had gRPC channels."""

    def __init__(self) -> None:
        self._channels: weakref.WeakSet[object] = weakref.WeakSet()
        self._is_unsafe = False
        self._has_used_grpc = False
        self._has_closed_channels = False
        self._exiting: deque[str] = deque(maxlen=64)
        os.register_at_fork(before=self._wait_for_shutdown, after_in_child=self._on_fork)

    def track(self, channel: object) -> None:
        self._channels.add(channel)
        self._has_used_grpc = True

    def note_close(self) -> None:
        """Make the next fork free the closed channels, which reference cycles may still hold."""
        self._has_closed_channels = True

    def expect_exit(self, native_id: int | None) -> None:
        """Make the next fork wait until a stopped thread has left the process."""
        self._exiting.append(str(native_id))

    @property
    def can_use_grpc(self) -> bool:
        return not self._is_unsafe

    def check(self) -> None:
        if self._is_unsafe:
            raise InvalidRequest(
                "process", "was forked with a gRPC connection open, so it cannot use gRPC", _REMEDY
            )

    def _wait_for_shutdown(self) -> None:
        """On Linux, let a closed client's threads finish, or the child could inherit their locks.

        gRPC shuts down in the background. And before Python 3.13, `Thread.join` returns before
        OpenSSL's thread destructor, which takes a global lock.
        """
        if self._channels and self._has_closed_channels:
            self._has_closed_channels = False
            gc.collect()
        if self._channels or not (self._has_used_grpc or self._exiting) or not _THREADS.is_dir():
            return
        for _ in range(_POLLS_MAX):
            if self._channels:  # Another thread has connected meanwhile.
                return
            if not any(map(self._is_shutting_down, _THREADS.iterdir())):
                break
            time.sleep(_POLL_INTERVAL_S)
        self._has_used_grpc = False
        self._exiting.clear()

    def _is_shutting_down(self, thread: Path) -> bool:
        try:
            name = (thread / "comm").read_bytes()
        except OSError:
            return True  # It has just exited, and may have started another.
        return thread.name in self._exiting or (
            self._has_used_grpc and name.startswith(_GRPC_THREAD_PREFIXES)
        )

    def _on_fork(self) -> None:
        self._is_unsafe |= bool(self._channels)


def wait_for_destructors(native_id: int | None) -> None:
    """On Linux, wait until a joined thread has left the process, as `join` does from Python 3.13."""
    for _ in range(_POLLS_MAX):
        if not os.access(_THREADS / str(native_id), os.F_OK):
            return
        time.sleep(_POLL_INTERVAL_S)


def _disable_grpc_fork_handlers() -> None:
    """Keep gRPC from restarting its threads in a forked child, unless the user set the variable.

    Those threads complete the parent's asyncio calls, which crashes even a child that never uses
    gRPC, such as a data loader's worker. gRPC reads the variable when it creates its first channel.
    """
    if _FORK_SUPPORT_VARIABLE not in os.environ:
        # `putenv` bypasses `os.environ`, from which the jobs of `raftalloc run` get their environment.
        os.putenv(_FORK_SUPPORT_VARIABLE, "0")


_disable_grpc_fork_handlers()
FORK_GUARD: Final = ForkGuard()


def forked_error() -> InvalidRequest:
    return InvalidRequest("manager", "belongs to the parent process", _REMEDY)
