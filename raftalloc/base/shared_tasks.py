"""Start, and wait for, a task that outlives its callers."""

import asyncio
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Coroutine


def start_now[T](coroutine: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
    """Create a task and run its first step, which saves an iteration of the loop."""
    # uvloop's `create_task` and an application's task factory may not accept `eager_start`.
    return asyncio.Task(coroutine, loop=asyncio.get_running_loop(), name=name, eager_start=True)


async def wait_for_shared[T](task: asyncio.Task[T]) -> T:
    """Return a task's result. Cancelling the caller leaves the task running.

    The task's owner must handle its failure. `asyncio.shield` instead logs a traceback if the task fails after
    a caller was cancelled, however ordinary the failure is.
    """
    if not task.done():
        await asyncio.wait([task])
    return task.result()
