"""React to an allocation's preemption notice or loss, on the application's event loop."""

import asyncio
import inspect
import logging
import signal
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.client.handles.lifespan import is_serving_lifespan
from raftalloc.client.handles.wakeups import WakeupTrace, collects
from raftalloc.errors import AllocationLost, RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Callable

_REMEDY: Final = (
    "catch AllocationLost and acquire again, or call acquire with cancel_on_loss=False if the work "
    "may go on without its grant"
)
_LEASE_REMEDY: Final = f"pass a lease_ttl that outlasts an outage or a pause; or {_REMEDY}"
_LEASE_CODES: Final = ("LEASE_EXPIRED", "LEASE_UNCONFIRMED")
_ENTERING: Final = ("__aenter__", "enter_async_context")

_log = logging.getLogger(__name__)


def on_this_loop(callback: Callable[[], None]) -> Callable[[], None]:
    """Return a function that schedules `callback` on the running loop, from any thread."""
    loop = asyncio.get_running_loop()

    def schedule() -> None:
        if asyncio._get_running_loop() is loop:  # This saves every block a system call.
            loop.call_soon(callback)
            return
        with suppress(RuntimeError):  # The loop has closed.
            loop.call_soon_threadsafe(callback)

    return schedule


class NoticeCallback:
    """Calls a function, or runs a coroutine function, once for each notice."""

    def __init__(self, has_notice: Callable[[], bool], callback: Callable[[], object]) -> None:
        self._has_notice = has_notice
        self._callback = callback
        self._had_notice = False
        self._tasks: set[asyncio.Task[None]] = set()

    def check(self) -> None:
        had_notice = self._had_notice
        self._had_notice = self._has_notice()
        if self._had_notice and not had_notice:
            task = asyncio.create_task(self._call())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _call(self) -> None:
        try:
            if inspect.isawaitable(result := self._callback()):
                await result
        except Exception:  # noqa: BLE001 - the application's own code
            _log.exception("the on_notice callback failed")


class GuardedHandle(Protocol):
    """The parts of an `Allocation` that its guard uses."""

    def _loss_during_use(self) -> RaftallocError | None: ...

    def _loss_of_block(self) -> RaftallocError | None: ...

    def _tasks_told_of_loss(self) -> list[asyncio.Task[object]]: ...


class LossGuard:
    """Stops the work of a block that has lost its allocation, unless `wait_lost` wakes the block.

    It cancels the block, in the manner of `asyncio.timeout`, or stops the server whose lifespan it is.
    """

    def __init__(self, handle: GuardedHandle) -> None:
        self._handle = handle
        self._owner: weakref.ref[asyncio.Task[object]] | None = None
        """The task that entered the block. Weak, so that an abandoned generator is collected."""
        self._task: asyncio.Task[object] | None = None
        """The owner, if a cancellation would reach the block."""
        self._earlier_cancellations = 0
        self._is_told = False
        self._watchers: set[asyncio.Task[object]] | None = None
        """The tasks that may yet wake the block. Chosen once for a loss, so that none can defer it for ever."""
        self._traced: set[asyncio.Task[object]] = set()
        self._cause: RaftallocError | None = None

    @property
    def has_task(self) -> bool:
        """Whether a loss would cancel a block now."""
        return self._task is not None

    def enter(self, *, is_blocking: bool) -> Callable[[], None]:
        """Guard the current task, and return the function to call after each change, from any thread.

        A blocking `with` cannot be cancelled, and only raises at its end. So does a block in an async
        generator, whose consumer would get the cancellation.
        """
        task = asyncio.current_task()
        assert task is not None
        self._owner = weakref.ref(task)
        if not (is_blocking or _is_entered_by_generator()):
            self._task = task
            self._earlier_cancellations = task.cancelling()
        check_soon = on_this_loop(self.check)

        def on_change() -> None:
            # Checks would pile up on a loop that runs only blocking code, as a notebook's does.
            if not is_blocking or self._handle._loss_during_use() is not None:
                check_soon()

        return on_change

    def trace(self, watcher: asyncio.Task[object]) -> WakeupTrace | None:
        """Return a trace of a task that is about to return from `wait_lost`, if it may wake the block."""
        owner = self._owner() if self._owner else None
        if owner is None or owner is watcher or not collects(owner, watcher):
            return None

        def report(is_woken: bool) -> None:
            self._traced.discard(watcher)
            if self._watchers:
                self._watchers.discard(watcher)
            self._is_told |= is_woken
            self.check()

        self._traced.add(watcher)
        return WakeupTrace(owner, watcher, report)

    def end_wait(self, task: asyncio.Task[object]) -> None:
        """Note that a task is leaving `wait_lost`, possibly because it was cancelled."""
        if self._owner and self._owner() is task:
            self._note_loss(task)  # The guard's own check may come only after the return.
        elif self._watchers and task in self._watchers:
            task.get_loop().call_soon(self.check)

    def _note_loss(self, owner: asyncio.Task[object]) -> None:
        """Record whether the block's own task awaits its loss. A lease that survives resets that."""
        if self._handle._loss_during_use() is None:
            self._is_told = False
        elif owner in self._handle._tasks_told_of_loss():
            self._is_told = True

    def _may_be_woken(self, owner: asyncio.Task[object]) -> bool:
        waiting = {*self._handle._tasks_told_of_loss(), *self._traced}
        if self._watchers is None:
            self._watchers = {each for each in waiting if collects(owner, each)} | self._traced
        self._watchers &= waiting
        return bool(self._watchers)

    def check(self) -> None:
        owner = self._owner() if self._owner else None
        if owner is None or self._cause:
            return
        self._note_loss(owner)
        if self._is_told or (loss := self._handle._loss_of_block()) is None:
            self._watchers = None
            return
        if self._may_be_woken(owner):
            return
        if is_serving_lifespan(owner):
            self._cause = loss
            self._task = None  # The server ends the block, after its last request.
            _log.error("stopping the server, whose lifespan has lost its allocation: %s", loss)
            signal.raise_signal(signal.SIGTERM)
        elif self._task is not None:
            self._cause = loss
            self._task.cancel()

    def exit(self, error: BaseException | None) -> bool:
        """Stop guarding. Return whether a loss may replace `error`, with which the block ended."""
        task = self._task
        self._task = self._owner = self._watchers = None
        if task is None or self._cause is None:
            return error is None
        is_own = task.uncancel() <= self._earlier_cancellations
        return error is None or (is_own and isinstance(error, asyncio.CancelledError))

    def raise_if_lost(self) -> None:
        loss = self._cause or self._handle._loss_during_use()
        if isinstance(loss, Rejected):
            remedy = _LEASE_REMEDY if loss.code in _LEASE_CODES else _REMEDY
            raise AllocationLost(loss.code, loss.message, loss.field, remedy, loss.numbers)
        if loss is not None:  # Renewal failed for good, as with a revoked token.
            message = f"the lease could not be renewed: {loss}"
            raise AllocationLost("LEASE_UNCONFIRMED", message, remedy=_REMEDY)


def _is_entered_by_generator() -> bool:
    """Return whether the `async with` being entered is in a generator that can yield from within it."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "__aenter__":
        frame = frame.f_back
    while frame is not None and frame.f_back is not None:
        is_generator = bool(frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR)
        # Under `asynccontextmanager`, a generator only passes the block on to its caller.
        is_manager = is_generator and frame.f_back.f_code.co_name == "__aenter__"
        if not (is_manager or frame.f_code.co_name in _ENTERING):
            return is_generator
        frame = frame.f_back
    return False
