"""Fail at once in a forked child, where inherited threads and gRPC state would hang or crash."""

import gc
import os
import signal
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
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
_POLLS_BEFORE_COLLECTION: Final = 100
_INTERRUPT_DELAY_S: Final = 0.1


class ForkGuard:
    """Remembers whether this process was forked from one that had gRPC channels."""

    def __init__(self) -> None:
        self._channels: weakref.WeakSet[object] = weakref.WeakSet()
        self._is_unsafe = False
        self._has_used_grpc = False
        self._has_closed_channels = False
        self._exiting: deque[int | None] = deque(maxlen=64)
        self._requires_shutdown = False
        self.is_grpc_shared = False
        """Whether gRPC has kept running without our channels, as it does for another library."""
        os.register_at_fork(
            before=keeping_interrupts(self._wait_for_shutdown), after_in_child=self._on_fork
        )

    @contextmanager
    def opening(self) -> Iterator[None]:
        """Count a channel that is being built as open, because another thread may fork meanwhile."""
        placeholder = threading.Event()
        self.track(placeholder)
        try:
            yield
        finally:
            self._channels.discard(placeholder)

    def track(self, channel: object) -> None:
        self._channels.add(channel)
        self._has_used_grpc = True

    def require_shutdown(self) -> None:
        """Let a child use gRPC only after a complete shutdown. Call this to close channels unasked."""
        self._requires_shutdown = True

    def note_close(self) -> None:
        """Make the next fork free the closed channels, which reference cycles may still hold."""
        self._has_closed_channels = True

    def expect_exit(self, native_id: int | None) -> None:
        """Make the next fork wait until a stopped thread has left the process."""
        self._exiting.append(native_id)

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

        gRPC shuts down in the background. An unjoined thread may also still be running OpenSSL's
        thread destructor, which takes a global lock.
        """
        if self._channels and self._has_closed_channels:
            self._has_closed_channels = False
            gc.collect()
        if self._channels or not (self._has_used_grpc or self._exiting) or not _THREADS.is_dir():
            return
        for native_id in self._exiting.copy():
            _wait_for_destructors(native_id)
        self._exiting.clear()
        if self._has_used_grpc:
            self._wait_for_grpc_threads()

    def _wait_for_grpc_threads(self) -> None:
        for poll in range(1 if self.is_grpc_shared else _POLLS_MAX):
            is_running = any(map(_may_be_grpc_thread, _THREADS.iterdir()))
            if self._channels:  # Another thread has connected meanwhile.
                return
            if not is_running:
                self._has_used_grpc = self._requires_shutdown = self.is_grpc_shared = False
                return
            if poll == _POLLS_BEFORE_COLLECTION:
                gc.collect()  # A finished call in a reference cycle also keeps gRPC running.
            time.sleep(_POLL_INTERVAL_S)
        self.is_grpc_shared = True

    def _on_fork(self) -> None:
        self._is_unsafe |= bool(self._channels) or (self._requires_shutdown and self._has_used_grpc)


def _may_be_grpc_thread(thread: Path) -> bool:
    try:
        return (thread / "comm").read_bytes().startswith(_GRPC_THREAD_PREFIXES)
    except OSError:
        return True  # It has just exited, and may have started another.


def keeping_interrupts(hook: Callable[[], None]) -> Callable[[], None]:
    """Wrap a fork hook, whose exceptions Python discards, so that Ctrl-C takes effect after the fork."""

    def run() -> None:
        try:
            hook()
        except KeyboardInterrupt:
            threading.Timer(_INTERRUPT_DELAY_S, os.kill, (os.getpid(), signal.SIGINT)).start()

    return run


def _wait_for_destructors(native_id: int | None) -> None:
    """On Linux, wait until a stopped thread has left the process."""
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
