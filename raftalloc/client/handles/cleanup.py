"""Run releases to completion, whatever happens to their callers."""

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2

if TYPE_CHECKING:
    from collections.abc import Coroutine

CLEANUP_TIMEOUT_S: Final = 5.0
"""Longest time that cleanup may delay a rejected caller or a closing manager."""
CANCEL_GRACE_S: Final = 0.5
"""How long a cancelled caller waits for cleanup, so that a healthy cluster has finished it."""

_log = logging.getLogger(__name__)


class CleanupTasks:
    """The cleanups in progress on one event loop.

    AnyIO cancels a task again at every await, so a `finally` block cannot do this work itself.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def is_idle(self) -> bool:
        return not self._tasks

    async def run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Await a coroutine, which continues in the background if the caller is cancelled."""
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            task.add_done_callback(_log_failure)
            raise
        task.result()

    async def wait(self, timeout: float) -> None:
        """Give the cleanups in progress `timeout` seconds to finish."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout)


def build_renew_request(allocation: types_pb2.Allocation) -> allocator_pb2.RenewRequest:
    return allocator_pb2.RenewRequest(
        allocation_id=allocation.id,
        fencing_token=allocation.fencing_token,
        agent_id=allocation.agent_id,
    )


def build_release_request(allocation: types_pb2.Allocation) -> allocator_pb2.ReleaseRequest:
    return allocator_pb2.ReleaseRequest(
        allocation_id=allocation.id,
        fencing_token=allocation.fencing_token,
        agent_id=allocation.agent_id,
    )


def _log_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()):
        _log.warning("a release failed after its caller was cancelled: %s", error)
