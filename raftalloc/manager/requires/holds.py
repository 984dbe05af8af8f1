"""The grant of one call of a decorated function, which may pass to the call's lazy result."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import os
import sys
import threading
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Protocol, Self
from weakref import WeakKeyDictionary, ref

from raftalloc.client.handles.allocation import Allocation, discard
from raftalloc.client.handles.nesting import enter_block

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.client.rpc.loop_thread import LoopThread

_ABANDON_TIMEOUT_S: Final = 1.0
_BLOCKED: Final[ContextVar[Owner | None]] = ContextVar("raftalloc_blocked", default=None)
_LAZY_HOLDS: Final[WeakKeyDictionary[Hold, None]] = WeakKeyDictionary()
os.register_at_fork(after_in_child=_LAZY_HOLDS.clear)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Owner:
    """The thread and task that make a request or use a result."""

    thread: threading.Thread
    loop: asyncio.AbstractEventLoop | None
    task: ref[asyncio.Task[Any]] | None
    """Weak, because a finished task refers to its result."""
    is_blocked: bool = False

    @classmethod
    def current(cls, *, is_blocked: bool = False) -> Owner:
        loop = asyncio._get_running_loop()
        task = asyncio.current_task(loop) if loop else None
        return cls(threading.current_thread(), loop, ref(task) if task else None, is_blocked)

    @classmethod
    def of_request(cls) -> Owner:
        """Return the caller, even if the manager's thread is running a blocking call for it."""
        blocked = _BLOCKED.get()
        if blocked is None:
            return cls.current()
        _BLOCKED.set(None)  # Callbacks that inherit this context make requests of their own.
        return blocked

    @property
    def has_ended(self) -> bool:
        if self.task is None:
            return not self.thread.is_alive()
        task = self.task()
        return task is None or task.done()

    def stalls(self, other: Owner) -> bool:
        """Return whether `other` cannot run while this one waits."""
        return self.thread is other.thread and (self.is_blocked or other.task in (None, self.task))


@contextmanager
def blocking_request() -> Iterator[None]:
    """Attribute the requests that the block hands to the manager's thread to the current one."""
    token = _BLOCKED.set(Owner.current(is_blocked=True))
    try:
        yield
    finally:
        _BLOCKED.reset(token)


class Source(Protocol):
    """Acquires a function's resources."""

    async def acquire(self) -> Allocation: ...

    def acquire_blocking(self) -> Allocation: ...


class Use(Enum):
    """The state of a held result."""

    UNUSED = auto()
    BETWEEN_ITEMS = auto()
    RUNNING = auto()
    IN_BLOCK = auto()


class Hold:
    """An allocation that is released at the end of a plain or async block, or when it is dropped."""

    def __init__(self, allocation: Allocation, source: Source, name: str) -> None:
        self.allocation: Allocation | None = allocation
        self.future: asyncio.Future[Any] | concurrent.futures.Future[Any] | None = None
        self.name = name
        self._source = source
        self._now = _thread_of(allocation).loop.time
        self._is_suspended = False
        self.has_resumed = False
        self.lock = threading.RLock()
        self.mark(Use.IN_BLOCK)

    @property
    def idle_s(self) -> float:
        return self._now() - self._used_at

    def mark(self, use: Use) -> None:
        """Record that the current thread and task use the result."""
        with self.lock:
            self.use = use
            self.owner = Owner.current()
            self._used_at = self._now()

    def transfer(self, use: Use) -> Hold:
        """Move the allocation to a hold that outlasts the call, and stop guarding the caller."""
        allocation = self.allocation
        assert allocation is not None
        if allocation._guard is not None:
            allocation._guard.exit(None)
        self.raise_if_lost()
        self.allocation = None
        hold = Hold(allocation, self._source, self.name)
        hold.mark(use)
        _LAZY_HOLDS[hold] = None
        return hold

    def raise_if_lost(self) -> None:
        """Apply `cancel_on_loss` where nothing is cancelled."""
        if (allocation := self.allocation) is not None and allocation._guard is not None:
            allocation._guard.raise_if_lost()

    def resume_blocking(self, use: Use) -> None:
        """Mark a use, and acquire again if the hold was suspended."""
        self.mark(use)
        if self._is_suspended:
            self._resume_with(self._source.acquire_blocking())

    async def resume(self, use: Use) -> None:
        self.mark(use)
        if self._is_suspended:
            self._resume_with(await self._source.acquire())

    def give_way(self, *, suspend: bool) -> Allocation | None:
        """Give up the allocation, for good or until the next use. The caller must release it."""
        with self.lock:
            if (allocation := self._take()) is None:
                return None
            self._is_suspended = suspend
        effect = "acquires them again when it is used" if suspend else "continues without them"
        warn_once(
            self.name,
            f"returned a result whose resources this program requested again, so the result {effect}; "
            "finish or close each result before the next call",
        )
        return allocation

    def abandon(self) -> None:
        """Release from a finalizer or a callback, which must not wait for long."""
        allocation = self._take()
        if allocation is None or not allocation._releases_on_exit or sys.is_finalizing():
            return
        thread = _thread_of(allocation)
        release = discard(allocation, _ABANDON_TIMEOUT_S)
        try:
            future = asyncio.run_coroutine_threadsafe(release, thread.loop)
        except RuntimeError:  # The manager is closed.
            release.close()
            return
        if not thread.is_current:  # Let the caller's next request find the resources free.
            with suppress(TimeoutError, concurrent.futures.CancelledError):
                future.result(_ABANDON_TIMEOUT_S)

    __del__ = abandon

    def __enter__(self) -> Self:
        if (allocation := self.allocation) is not None:
            enter_block(allocation._trackers)
        return self

    def __exit__(self, kind: Any, error: Any, traceback: Any) -> None:
        if kind is GeneratorExit:  # The garbage collector may be closing a generator.
            self.abandon()
        elif (allocation := self._take()) is not None and allocation._releases_on_exit:
            _thread_of(allocation).block_on(allocation.__aexit__(kind, error, traceback))

    async def __aenter__(self) -> Self:
        if (allocation := self.allocation) is not None and self.use is Use.IN_BLOCK:
            await allocation.__aenter__()
        return self

    async def __aexit__(self, kind: Any, error: Any, traceback: Any) -> None:
        if (allocation := self._take()) is not None:
            await allocation.__aexit__(kind, error, traceback)

    def _resume_with(self, allocation: Allocation) -> None:
        self.allocation = allocation
        self._is_suspended = False
        self.has_resumed = True
        enter_block(allocation._trackers)

    def _take(self) -> Allocation | None:
        with self.lock:
            allocation = self.allocation
            self.allocation = None
            self._is_suspended = False
            return allocation


def lazy_holds() -> list[Hold]:
    """Return the holds of results that are not in a `with` block, oldest first."""
    holds = (each() for each in _LAZY_HOLDS.keyrefs())
    return [each for each in holds if each and each.allocation and each.use is not Use.IN_BLOCK]


@lru_cache(maxsize=1024)
def warn_once(name: str, problem: str) -> None:
    _log.warning("%s, which `requires` decorates, %s", name, problem)


def _thread_of(allocation: Allocation) -> LoopThread:
    thread = allocation._session.thread
    assert thread is not None, "`acquire` uses the background session"
    return thread
