"""A simulated process's clock, which can drift, jump and pause.

All tasks and timers of a process run in its `contextvars` context, which selects the clock that
pysyncobj reads.
"""

import asyncio
import contextvars
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from tools.simulation.loop import VirtualLoop

WALL_START_MS = 1_800_000_000_000
READING_SECONDS = 1e-6
CURRENT: contextvars.ContextVar[ReplicaClock] = contextvars.ContextVar("CURRENT")


def current_monotonic() -> float:
    """Return `monotonic()` of the running process, inlined for speed."""
    clock = CURRENT.get()
    clock.readings = readings = clock.readings + 1
    return clock.loop.now * clock.drift + readings * READING_SECONDS


class ReplicaTimer:
    """A timer that is deferred while its process is paused."""

    __slots__ = ("_callback", "_clock", "_is_cancelled")

    def __init__(self, clock: ReplicaClock, callback: Callable[[], None]) -> None:
        self._clock, self._callback, self._is_cancelled = clock, callback, False

    def cancel(self) -> None:
        self._is_cancelled = True

    def run(self) -> None:
        if self._is_cancelled or self._clock.is_dead:
            return
        if self._clock.is_paused:
            self._clock.deferred.append(self)
            return
        self._callback()


class ReplicaClock:
    """The `ports.Clock` of one process."""

    def __init__(self, loop: VirtualLoop, *, drift: float, wall_offset_ms: int) -> None:
        """Create a clock that advances `drift` seconds per simulated second."""
        self.loop = loop
        self.drift = drift
        self.wall_offset_ms = wall_offset_ms
        self.readings = 0
        self.is_paused = False
        self.is_dead = False
        self.resumed_at = 0.0
        self.deferred: list[ReplicaTimer] = []
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.context = contextvars.copy_context()
        self.context.run(CURRENT.set, self)

    def monotonic(self) -> float:
        # Each reading advances the clock: pysyncobj has loops that end only when time passes.
        self.readings += 1
        return self.loop.now * self.drift + self.readings * READING_SECONDS

    def wall_ms(self) -> int:
        return WALL_START_MS + self.wall_offset_ms + int(self.loop.now * 1000)

    async def sleep(self, seconds: float) -> None:
        woken: asyncio.Future[None] = self.loop.create_future()

        def wake() -> None:
            if not woken.done():
                woken.set_result(None)

        self.call_later(seconds, wake)
        await woken

    def call_later(self, seconds: float, callback: Callable[[], None]) -> ReplicaTimer:
        timer = ReplicaTimer(self, callback)
        self.loop.call_later(seconds / self.drift, timer.run, context=self.context)
        return timer

    def call_soon(self, callback: Callable[[], None]) -> ReplicaTimer:
        timer = ReplicaTimer(self, callback)
        self.loop.call_soon(timer.run, context=self.context)
        return timer

    def kill(self) -> None:
        """Cancel all tasks and timers, like SIGKILL."""
        self.is_dead = True
        self.deferred.clear()
        for task in sorted(self.tasks, key=lambda task: task.get_name()):
            task.cancel()

    def pause(self) -> None:
        """Defer all timers until `resume`, like SIGSTOP."""
        self.is_paused = True

    def resume(self) -> None:
        """Run the deferred timers in order, like SIGCONT."""
        self.is_paused = False
        self.resumed_at = self.loop.now
        deferred, self.deferred = self.deferred, []
        for timer in deferred:
            self.loop.call_soon(timer.run, context=self.context)

    def spawn(self, coroutine: Any, name: str) -> asyncio.Task[Any]:
        """Start a task in this process."""
        return self.loop.create_task(coroutine, name=name, context=self.context)


def register_task(task: asyncio.Task[Any], context: contextvars.Context) -> None:
    """Register a task with its process, so that a crash cancels it."""
    clock = context.get(CURRENT)
    if clock is not None:
        clock.tasks[task] = None
        task.add_done_callback(lambda done: clock.tasks.pop(done, None))
