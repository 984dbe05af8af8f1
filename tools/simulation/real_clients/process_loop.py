"""The event loop of one client process, which can be paused, suspended and killed."""

import asyncio
import contextvars
import heapq
import math
from typing import TYPE_CHECKING, Any

from tools.simulation.loop import VirtualLoop

if TYPE_CHECKING:
    from collections.abc import Callable

_TIMER_RESOLUTION_SECONDS = 1e-6


class ProcessLoop(VirtualLoop):
    """A loop with a monotonic clock of its own. The simulation's loop runs its iterations."""

    def __init__(self, host: VirtualLoop) -> None:
        super().__init__()
        self._host = host
        self._suspended_seconds = 0.0
        self._wakes_at = math.inf
        self._wakeup: Any = None
        self._context = contextvars.Context()
        self.is_stopped = False
        self._tasks: list[asyncio.Task[Any]] = []
        self.on_task = lambda task, _: self._tasks.append(task)

    def time(self) -> float:
        return self._host.now - self._suspended_seconds

    def call_soon(self, *arguments: Any, **options: Any) -> Any:  # type: ignore[override]
        self._wake_at(self._host.now)
        return super().call_soon(*arguments, **options)

    call_soon_threadsafe = call_soon

    def call_at(self, when: float, *arguments: Any, **options: Any) -> Any:  # type: ignore[override]
        self._wake_at(when + self._suspended_seconds)
        return _Timer(super().call_at(when, *arguments, **options).cancel, when)

    def call_later(self, delay: float, *arguments: Any, **options: Any) -> Any:  # type: ignore[override]
        return self.call_at(self.time() + max(delay, 0.0), *arguments, **options)

    def resume(self, *, suspended_seconds: float) -> None:
        """Run again after a stop. The clock leaves out `suspended_seconds`, as it does on Linux."""
        self.is_stopped = False
        self._suspended_seconds += suspended_seconds
        self._wake_at(self._host.now)

    def end_tasks(self) -> None:
        """Cancel every task, so that no finalizer runs during a later seed."""
        self.is_stopped = False
        while self._cancel_tasks() or self._ready:
            self._iterate()

    def _cancel_tasks(self) -> int:
        # A task that starts eagerly does not pass through `create_task`.
        tasks = dict.fromkeys((*self._tasks, *asyncio.all_tasks(self)))
        return sum(task.cancel() for task in tasks)

    def _wake_at(self, host_time: float) -> None:
        if host_time < self._wakes_at:
            if self._wakeup is not None:
                self._wakeup.cancel()
            self._wakes_at = host_time
            # Time must pass, because the client repeats a sleep that has ended too early.
            when = max(host_time, self._host.now) + _TIMER_RESOLUTION_SECONDS
            self._wakeup = self._host.call_at(when, self._iterate, context=self._context)

    def _iterate(self) -> None:
        self._wakes_at = math.inf
        if self.is_stopped:
            return
        while self._timers and self._timers[0][0] <= self.time():
            self._ready.append(heapq.heappop(self._timers)[2])
        running = asyncio.events._get_running_loop()
        asyncio.events._set_running_loop(self)
        try:
            self._run_ready()
        finally:
            asyncio.events._set_running_loop(running)
        if self._timers:
            self._wake_at(self._timers[0][0] + self._suspended_seconds)


class _Timer:
    """The part of `asyncio.TimerHandle` that the client uses."""

    def __init__(self, cancel: Callable[[], None], when: float) -> None:
        self.cancel = cancel
        self._when = when

    def when(self) -> float:
        return self._when
