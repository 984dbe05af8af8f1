"""An event loop on a background thread, usable from blocking code and from other loops.

Unlike with `asyncio.run_coroutine_threadsafe`, a cancelled caller waits for the coroutine's cleanup,
and can undo a result that raced with the cancellation.
"""

import asyncio
import concurrent.futures
import contextlib
import os
import threading
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftalloc.base.shared_tasks import start_now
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
        ended = asyncio.get_running_loop().create_future()
        job = self._submit(coroutine, partial(_wake_from_thread, ended))
        try:
            await ended
        except asyncio.CancelledError:
            with contextlib.suppress(InvalidRequest):  # The thread has stopped.
                await asyncio.wrap_future(self.start(job.abort(undo)))
            raise
        return job.take_result()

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
        running = threading.Lock()
        running.acquire()
        job = self._submit(coroutine, lambda _: running.release())
        try:
            running.acquire()
        except BaseException:
            with contextlib.suppress(InvalidRequest, TimeoutError):
                self.start(job.abort(undo)).result(STOP_TIMEOUT_S)
            raise
        return job.take_result()

    def start(self, coroutine: Coroutine[Any, Any, None]) -> concurrent.futures.Future[None]:
        """Run a coroutine on the thread without waiting for it. `stop` cancels it."""
        result: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._submit(coroutine, partial(_publish, result))
        return result

    def stop(self) -> None:
        """Cancel the remaining tasks and end the thread. Call it once."""
        with self._lock:
            self._is_stopped = True
            self.loop.call_soon_threadsafe(self.loop.stop)
        if not self.is_current:
            self._thread.join(STOP_TIMEOUT_S)
        FORK_GUARD.expect_exit(self._thread.native_id)

    def _submit[T](
        self, coroutine: Coroutine[Any, Any, T], on_end: Callable[[_Job[T]], None]
    ) -> _Job[T]:
        if not self.is_inherited:
            with self._lock:
                if not self._is_stopped:
                    job: _Job[T] = _Job()
                    self.loop.call_soon_threadsafe(job.start, coroutine, on_end)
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
    """A task on the thread. It starts and reports its end without waiting for the loop's next iteration."""

    def __init__(self) -> None:
        self._results: list[T] = []
        self._errors: list[BaseException] = []

    def start(self, coroutine: Coroutine[Any, Any, T], on_end: Callable[[_Job[T]], None]) -> None:
        self._task = start_now(self._run(coroutine, on_end), name="call")

    def take_result(self) -> T:
        """Return or raise the outcome, once and from any thread. Keeping an error would form a cycle."""
        if self._errors:
            raise self._errors.pop()
        return self._results.pop()

    async def abort(self, undo: Callable[[T], Coroutine[Any, Any, None]] | None) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])
        self._errors.clear()
        if undo is not None and self._results:
            await undo(self._results.pop())

    async def _run(
        self, coroutine: Coroutine[Any, Any, T], on_end: Callable[[_Job[T]], None]
    ) -> None:
        try:
            self._results.append(await coroutine)
        except asyncio.CancelledError:
            # If a caller still waits for a cancelled task, it was cancelled by closing the manager.
            self._errors.append(closed_error())
        except GeneratorExit:  # The loop is gone, as in a forked child.
            raise
        except BaseException as error:  # noqa: BLE001 - raised by `take_result`
            self._errors.append(error)
        on_end(self)


def _wake_from_thread(ended: asyncio.Future[None], _job: object) -> None:
    def wake() -> None:
        if not ended.done():
            ended.set_result(None)

    with contextlib.suppress(RuntimeError):  # The caller's loop has closed.
        ended.get_loop().call_soon_threadsafe(wake)


def _publish(result: concurrent.futures.Future[None], job: _Job[None]) -> None:
    if result.set_running_or_notify_cancel():
        try:
            result.set_result(job.take_result())
        except BaseException as error:  # noqa: BLE001 - raised by the future
            result.set_exception(error)


def closed_error() -> InvalidRequest:
    return InvalidRequest("manager", "is closed", "call initialize() again, or create a new one")
