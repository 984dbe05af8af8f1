"""An asyncio event loop in virtual time, which jumps to the next timer when nothing is ready.

It does no I/O. Callbacks that are due together run in scheduling order, so runs are deterministic.
"""

import asyncio
import contextvars
import heapq
from collections import deque
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

START_SECONDS = 1_000.0
BUSY_ITERATIONS_MAX = 100_000
BUSY_WINDOW_SECONDS = 0.01
"""Iterations are counted over this time, because a message storm still advances it a little."""


class Livelock(Exception):
    """Callbacks keep scheduling each other while time barely advances."""


class _Handle(list[Any]):
    """A minimal `asyncio.Handle`: [context.run, callback, arguments], or empty if cancelled.

    It is a list because a run creates about a hundred thousand.
    """

    __slots__ = ()

    def cancel(self) -> None:
        self.clear()

    def cancelled(self) -> bool:
        return not self


class VirtualLoop(asyncio.AbstractEventLoop):
    """The loop of one simulated run."""

    def __init__(self) -> None:
        self.now = START_SECONDS
        self._busy_iterations = 0
        self._busy_since = self.now
        self.on_task: Callable[[asyncio.Task[Any], contextvars.Context], None] = lambda *_: None
        self.on_unhandled: Callable[[BaseException | None], None] = lambda _error: None
        """Called with each exception that asyncio would have logged."""
        self._ready: deque[_Handle] = deque()
        self._timers: list[tuple[float, int, _Handle]] = []
        """A heap, with ties broken by scheduling order."""
        self._order = 0
        self._closed = False

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run the coroutine and return its result."""
        asyncio.events._set_running_loop(self)
        try:
            task = self.create_task(coroutine)
            while not task.done():
                self._run_once()
            return task.result()
        finally:
            asyncio.events._set_running_loop(None)

    def _run_once(self) -> None:
        self._busy_iterations += 1
        if self._busy_iterations > BUSY_ITERATIONS_MAX:
            raise Livelock(f"{BUSY_ITERATIONS_MAX} iterations at {self.now:.6f} s")
        if not self._ready:
            assert self._timers, "deadlock: no callback or timer is pending"
            self.now = max(self.now, self._timers[0][0])
            if self.now >= self._busy_since + BUSY_WINDOW_SECONDS:
                self._busy_since = self.now
                self._busy_iterations = 0
            while self._timers and self._timers[0][0] <= self.now:
                self._ready.append(heapq.heappop(self._timers)[2])
        self._run_ready()

    def _run_ready(self) -> None:
        ready = self._ready
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle:
                continue
            run, callback, arguments = handle
            try:
                run(callback, *arguments)
            except SystemExit, KeyboardInterrupt:
                raise
            except BaseException as error:  # noqa: BLE001 - as asyncio does
                self.call_exception_handler({"exception": error})

    def time(self) -> float:
        return self.now

    def call_soon(  # type: ignore[override]  # any arguments
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Any:
        context = contextvars.copy_context() if context is None else context
        handle = _Handle((context.run, callback, args))
        self._ready.append(handle)
        return handle

    def call_at(  # type: ignore[override]  # any arguments
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Any:
        context = contextvars.copy_context() if context is None else context
        handle = _Handle((context.run, callback, args))
        self._order += 1
        heapq.heappush(self._timers, (when, self._order, handle))
        return handle

    def call_later(  # type: ignore[override]  # any arguments
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Any:
        return self.call_at(self.now + max(0.0, delay), callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coroutine: Any,
        *,
        name: str | None = None,
        context: contextvars.Context | None = None,
    ) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=self, name=name, context=context)
        self.on_task(task, contextvars.copy_context() if context is None else context)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.on_unhandled(context.get("exception"))

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return self._closed

    def close(self) -> None:
        self._closed = True
        self._ready.clear()
        self._timers.clear()


def new_loop() -> VirtualLoop:
    """Return a loop whose time is `START_SECONDS`."""
    return VirtualLoop()  # type: ignore[abstract]  # sockets, signals and processes are unsupported
