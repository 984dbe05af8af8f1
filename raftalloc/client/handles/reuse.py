"""Catch a handle from `acquire` that is used like a semaphore. Its first block to end releases it."""

from __future__ import annotations

import asyncio
import logging
import threading
import weakref
from typing import Final

from raftalloc.errors import InvalidRequest

_REMEDY: Final = "call `acquire` each time, in the `with` or `async with` statement"

_log = logging.getLogger(__name__)


class ReuseCheck:
    """Checks each block that enters one handle."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._first_user: weakref.ref[object] | None = None
        """Weak, because a task or a thread may refer to the handle."""
        self._has_warned = False

    def enter(self, allocation_id: int, *, is_released: bool) -> None:
        """Reject a released handle, and warn once of one that another thread or task has entered."""
        if is_released:
            raise reuse_error(
                f"allocation {allocation_id} is already released, so this block would hold nothing"
            )
        user = _current_task_or_thread()
        with self._lock:
            if self._first_user is None:
                self._first_user = weakref.ref(user)
            if self._has_warned or self._first_user() is user:
                return
            self._has_warned = True
        _log.warning(
            "allocation %d is already in a block of another thread or task; the blocks share one "
            "grant, which the first to end releases; %s",
            allocation_id,
            _REMEDY,
        )


def reuse_error(problem: str) -> InvalidRequest:
    return InvalidRequest("acquire", problem, _REMEDY)


def _current_task_or_thread() -> object:
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    return task or threading.current_thread()
