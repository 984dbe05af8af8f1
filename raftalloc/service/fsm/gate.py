"""Bound the work per event loop iteration while keeping access to the state exclusive.

Code that uses the state assumes that nothing else runs between two of its awaits. The gate keeps
that true for the code that it runs, but pauses a long step at its `core.work` checkpoints. Raft,
sockets and health probes run during the pause. Other gated steps wait, in arrival order.

A step that has begun always finishes: cancellation takes effect at its next await, as usual.

A *step* is the code between two awaits. Garbage collection and single library calls cannot pause.
The applied index advances only when an entry is complete. The simulator uses a small budget, so
that faults arrive in the middle of entries.
"""

import asyncio
import types
from collections import deque
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.work import PAUSED, Runner

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Generator


WORK_BUDGET: Final = 10_000
"""Work per event loop iteration, in the estimated microseconds of `core.work`."""
_WAKE_MAX: Final = 32
"""Waiting steps to wake at once. Waking all of them after every pause would be quadratic."""


class Gate:
    """Runs the steps of one replica's state machine, RPC handlers and timers, one at a time."""

    def __init__(self, budget: int = WORK_BUDGET, pause_seconds: float = 0) -> None:
        """Create an open gate. The simulator sets `pause_seconds`, so that work takes time."""
        self._budget = budget
        self._pause_seconds = pause_seconds
        self._runner = Runner(budget)
        self._is_closed = False
        self._is_refill_scheduled = False
        self._waiting: deque[asyncio.Event] = deque()

    @property
    def is_paused(self) -> bool:
        """Whether a step is unfinished and the calling code is not part of it."""
        return self._is_closed and not self._runner.is_running

    def call[*Arguments, Result](
        self, function: Callable[[*Arguments], Result], *arguments: *Arguments
    ) -> Result | asyncio.Future[Result]:
        """Call a function as one step. Return its result, or a future if it has to wait or pause."""
        if self._is_closed or self._waiting:
            return self.spawn(_as_coroutine, partial(function, *arguments))
        result: Result = self._advance(partial(function, *arguments))
        if result is not PAUSED:
            return result
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Result] = loop.create_future()
        # Not a task, which could be cancelled before it starts and leave the gate closed.
        loop.call_later(self._pause_seconds, self._resume, future)
        return future

    def _resume(self, future: asyncio.Future[Any]) -> None:
        try:
            result = self._advance()
        except Exception as error:  # noqa: BLE001 - passed to the caller
            if not future.cancelled():
                future.set_exception(error)
            return
        if result is PAUSED:
            future.get_loop().call_later(self._pause_seconds, self._resume, future)
        elif not future.cancelled():
            future.set_result(result)

    async def run[*Arguments, Result](
        self, function: Callable[[*Arguments], Awaitable[Result]], *arguments: *Arguments
    ) -> Result:
        """Await an async function, running the code between any two of its awaits as one step.

        Tasks that it creates are not gated, unless it uses `spawn`.
        """
        if self._runner.is_running:
            return await function(*arguments)
        result: Result = await self._drive(function(*arguments).__await__())
        return result

    def spawn[*Arguments, Result](
        self,
        function: Callable[[*Arguments], Awaitable[Result]],
        *arguments: *Arguments,
        name: str | None = None,
    ) -> asyncio.Task[Result]:
        """Start a task that runs under the gate. Use it for every task that reads the state."""
        return asyncio.create_task(self.run(function, *arguments), name=name)

    @types.coroutine
    def _drive(self, coroutine: Generator[Any, None, Any]) -> Generator[Any, None, Any]:
        """Stand between a task and its coroutine, relaying futures and exceptions."""
        error: BaseException | None = None
        while True:
            if self._is_closed or self._waiting:
                error = (yield from self._wait_for_turn().__await__()) or error
            outcome = self._advance(partial(_step, coroutine, error))
            if outcome is PAUSED:
                outcome = yield from self._finish_step().__await__()
            is_done, value = outcome
            if is_done:
                return value
            try:
                error = yield value
            except GeneratorExit:
                coroutine.close()
                raise
            except BaseException as thrown:  # noqa: BLE001 - thrown into the coroutine
                error = thrown

    async def _wait_for_turn(self) -> asyncio.CancelledError | None:
        """Wait even if cancelled, because cleanup code needs its turn too."""
        turn = asyncio.Event()
        cancelled = None
        self._waiting.append(turn)
        while self._is_closed or self._waiting[0] is not turn:
            turn.clear()
            cancelled = await _catch_cancellation(turn.wait()) or cancelled
        self._waiting.popleft()
        return cancelled

    async def _finish_step(self) -> tuple[bool, Any]:
        """Resume a paused step until it ends, then pass on any cancellation that arrived."""
        outcome: Any = PAUSED
        cancelled = None
        while outcome is PAUSED:
            cancelled = await _catch_cancellation(asyncio.sleep(self._pause_seconds)) or cancelled
            outcome = self._advance()
        is_done, value = outcome
        task = asyncio.current_task()
        if cancelled is not None and task is not None and task.cancelling():
            if is_done:
                raise cancelled
            # Deliver it again without counting it twice, which would confuse `asyncio.timeout`.
            task.uncancel()
            task.cancel()
        return is_done, value

    def _advance(self, function: Callable[[], object] | None = None) -> Any:
        """Start a step or resume the paused one. Return its result or `PAUSED`."""
        result = None
        try:
            if function is None:
                self._runner.budget = self._budget
                result = self._runner.resume()
            else:
                result = self._runner.start(function)
            return result
        finally:
            if result is not PAUSED:
                self._end_step()
            else:
                self._is_closed = True

    def _end_step(self) -> None:
        self._is_closed = False
        if self._waiting:
            for turn in islice(self._waiting, _WAKE_MAX):
                turn.set()
        # The steps of one iteration share the budget. Refilling it lazily keeps small ones cheap.
        if 2 * self._runner.budget < self._budget and not self._is_refill_scheduled:
            self._is_refill_scheduled = True
            asyncio.get_running_loop().call_soon(self._refill)

    def _refill(self) -> None:
        self._runner.budget = self._budget
        self._is_refill_scheduled = False


def _step(coroutine: Generator[Any, None, Any], error: BaseException | None) -> tuple[bool, Any]:
    """Run to the next await. Return (False, what it awaits), or (True, its result) at the end."""
    try:
        return False, coroutine.send(None) if error is None else coroutine.throw(error)
    except StopIteration as stop:
        return True, stop.value


async def _as_coroutine[Result](function: Callable[[], Result]) -> Result:
    return function()


async def _catch_cancellation(awaitable: Awaitable[object]) -> asyncio.CancelledError | None:
    try:
        await awaitable
    except asyncio.CancelledError as error:
        return error
    return None
