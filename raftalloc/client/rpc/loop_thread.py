"""An event loop on a background thread, usable from blocking code and from other loops.

Unlike with `asyncio.run_coroutine_threadsafe`, a cancelled caller waits for the coroutine's cleanup,
and can undo a result that raced with the cancellation.
"""

import asyncio
import concurrent.futures
import contextlib
import os
import threading
from typing import TYPE_CHECKING, Any, Final

from raftalloc.client.rpc.fork import FORK_GUARD, forked_error
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine


STOP_TIMEOUT_S: Final = 10.0


class LoopThread:
    """A daemon thread that runs an event loop from construction until `stop`."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._is_stopped = False
        self._thread = threading.Thread(target=self._run, name="raftalloc-manager", daemon=True)
        self._thread.start()

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child, in which the thread does not exist."""
        return os.getpid() != self._pid

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    async def call[T](
        self,
        coroutine: Coroutine[Any, Any, T],
        undo: Callable[[T], Coroutine[Any, Any, None]] | None = None,
    ) -> T:
        """Await a coroutine on the thread. `undo` receives a result that the caller missed."""
        if self.is_current:
            return await coroutine
        job = self._submit(coroutine)
        try:
            return await asyncio.wrap_future(job.result)
        except asyncio.CancelledError:
            with contextlib.suppress(InvalidRequest):  # The thread has stopped.
                await asyncio.wrap_future(self._submit(job.abort(undo)).result)
            raise

    def block_on[T](
        self,
        coroutine: Coroutine[Any, Any, T],
        undo: Callable[[T], Coroutine[Any, Any, None]] | None = None,
    ) -> T:
        """Block like `call`. An exception from a signal handler, such as Ctrl-C, cancels."""
        if self.is_current:
            coroutine.close()
            raise RuntimeError(
                "cannot block on the manager's own loop; await manager.asynchronous methods instead"
            )
        job = self._submit(coroutine)
        try:
            job.result.exception()
        except BaseException:
            with contextlib.suppress(InvalidRequest, TimeoutError):
                self._submit(job.abort(undo)).result.result(STOP_TIMEOUT_S)
            raise
        return job.result.result()

    def start(self, coroutine: Coroutine[Any, Any, None]) -> concurrent.futures.Future[None]:
        """Run a coroutine on the thread without waiting for it. `stop` cancels it."""
        return self._submit(coroutine).result

    def stop(self) -> None:
        """Cancel the remaining tasks and end the thread. Call it once."""
        with self._lock:
            self._is_stopped = True
            self.loop.call_soon_threadsafe(self.loop.stop)
        if not self.is_current:
            self._thread.join(STOP_TIMEOUT_S)
        FORK_GUARD.expect_exit(self._thread.native_id)

    def _submit[T](self, coroutine: Coroutine[Any, Any, T]) -> _Job[T]:
        if not self.is_inherited:
            with self._lock:
                if not self._is_stopped:
                    job = _Job(coroutine)
                    self.loop.call_soon_threadsafe(job.start)
                    return job
        coroutine.close()
        raise forked_error() if self.is_inherited else closed_error()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        with contextlib.closing(self.loop) as loop:
            loop.run_forever()
            if tasks := asyncio.all_tasks(loop):
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.wait(tasks, timeout=STOP_TIMEOUT_S))
            loop.run_until_complete(loop.shutdown_asyncgens())


class _Job[T]:
    """A task on the thread, whose `result` any thread can wait for."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self.result: concurrent.futures.Future[T] = concurrent.futures.Future()

    def start(self) -> None:
        self._task = asyncio.create_task(self._coroutine)
        self._task.add_done_callback(self._publish)

    async def abort(self, undo: Callable[[T], Coroutine[Any, Any, None]] | None) -> None:
        task = self._task
        task.cancel()
        await asyncio.wait([task])
        if undo is not None and not task.cancelled() and task.exception() is None:
            await undo(task.result())

    def _publish(self, task: asyncio.Task[T]) -> None:
        # If a caller still waits for a cancelled task, it was cancelled by closing the manager.
        error = closed_error() if task.cancelled() else task.exception()
        if not self.result.set_running_or_notify_cancel():
            return
        if error is None:
            self.result.set_result(task.result())
        else:
            self.result.set_exception(error)


def closed_error() -> InvalidRequest:
    return InvalidRequest("manager", "is closed", "call initialize() again, or create a new one")
