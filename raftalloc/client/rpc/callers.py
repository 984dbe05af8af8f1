"""Identify the thread and task of the program for which a coroutine runs, even on a `LoopThread`."""

import asyncio
import threading
import weakref
from contextvars import ContextVar
from typing import Any, Final, NamedTuple


class Caller(NamedTuple):
    """A thread, its current task if any, and whether the call blocks the whole thread."""

    thread: threading.Thread
    task: weakref.ref[asyncio.Task[Any]] | None
    is_blocking: bool

    def is_continued_by(self, other: Caller) -> bool:
        """Return whether `other` is this caller, or follows it in its thread like a notebook's next cell."""
        task = self.task() if self.task and not self.is_blocking else None
        is_beside = task is not None and not task.done() and other.task != self.task
        return other.thread is self.thread and not is_beside


_SERVED: Final[ContextVar[tuple[threading.Thread, Caller] | None]] = ContextVar(
    "raftalloc_served_caller", default=None
)


def current_caller(*, is_blocking: bool = False) -> Caller:
    """Return the caller that this task serves, or else this thread and task."""
    thread = threading.current_thread()
    # The context may have been copied to another thread, as by `asyncio.to_thread`.
    if (served := _SERVED.get()) and served[0] is thread:
        return served[1]
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    return Caller(thread, weakref.ref(task) if task else None, is_blocking)


def serve(caller: Caller) -> None:
    """Let the current task, and those that it starts, act for a caller on another thread."""
    _SERVED.set((threading.current_thread(), caller))
