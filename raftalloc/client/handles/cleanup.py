"""Run releases to completion, whatever happens to their callers."""

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.base.shared_tasks import start_now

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
        ended = asyncio.get_running_loop().create_future()
        task = start_now(self._track(coroutine, ended), name="cleanup")
        try:
            await ended
        except asyncio.CancelledError:
            task.add_done_callback(_log_failure)
            raise
        task.result()

    async def _track(
        self, coroutine: Coroutine[Any, Any, None], ended: asyncio.Future[None]
    ) -> None:
        """Wake the caller from within the task. A done callback would cost an iteration of the loop."""
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        try:
            await coroutine
        finally:
            self._tasks.discard(task)
            if not (ended.done() or ended.get_loop().is_closed()):
                ended.set_result(None)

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
