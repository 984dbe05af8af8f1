"""React to an allocation's preemption notice or loss, on the application's event loop."""

from __future__ import annotations

import asyncio
import inspect
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftalloc.errors import AllocationLost, RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Callable

_REMEDY: Final = (
    "catch AllocationLost and acquire again, or pass cancel_on_loss=False if the work may go on "
    "without its grant"
)
_LEASE_REMEDY: Final = f"pass a lease_ttl that outlasts an outage or a pause; or {_REMEDY}"
_LEASE_CODES: Final = ("LEASE_EXPIRED", "LEASE_UNCONFIRMED")
_ENTERING: Final = ("__aenter__", "enter_async_context")

_log = logging.getLogger(__name__)


def on_this_loop(callback: Callable[[], None]) -> Callable[[], None]:
    """Return a function that schedules `callback` on the running loop, from any thread."""
    loop = asyncio.get_running_loop()

    def schedule() -> None:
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


class LossGuard:
    """Cancels a block when its allocation is lost, in the manner of `asyncio.timeout`."""

    def __init__(self, get_loss: Callable[[], RaftallocError | None]) -> None:
        self._get_loss = get_loss
        self._task: asyncio.Task[object] | None = None
        self._earlier_cancellations = 0
        self._cause: RaftallocError | None = None

    @property
    def has_task(self) -> bool:
        """Whether a loss would cancel a block now."""
        return self._task is not None

    def enter(self) -> None:
        """Guard the current task. A blocking `with` has none, and only raises at its end.

        So does a block in an async generator, whose consumer would get the cancellation.
        """
        if _is_entered_by_generator():
            return
        self._task = asyncio.current_task()
        assert self._task is not None
        self._earlier_cancellations = self._task.cancelling()

    def check(self) -> None:
        if self._task is not None and self._cause is None and (loss := self._get_loss()):
            self._cause = loss
            self._task.cancel()

    def exit(self, error: BaseException | None) -> bool:
        """Stop guarding. Return whether a loss may replace `error`, with which the block ended."""
        task = self._task
        self._task = None
        if task is None or self._cause is None:
            return error is None
        is_own = task.uncancel() <= self._earlier_cancellations
        return error is None or (is_own and isinstance(error, asyncio.CancelledError))

    def raise_if_lost(self) -> None:
        loss = self._cause or self._get_loss()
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
