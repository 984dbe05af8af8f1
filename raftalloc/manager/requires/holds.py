"""The grant of one call of a decorated function, which may pass to the call's lazy result."""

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
from raftalloc.client.handles.nesting import enter_block, leave_block
from raftalloc.client.rpc.wait_log import waiting_thread
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.client.rpc.loop_thread import LoopThread

type AnyFuture = asyncio.Future[Any] | concurrent.futures.Future[Any]

_ABANDON_TIMEOUT_S: Final = 1.0
_BLOCKED: Final[ContextVar[Owner | None]] = ContextVar("raftalloc_blocked", default=None)
_FLOW: Final[ContextVar[_Flow | None]] = ContextVar("raftalloc_flow", default=None)
CURRENT_CALL: Final[ContextVar[Call | None]] = ContextVar("raftalloc_call", default=None)
_LAZY_HOLDS: Final[WeakKeyDictionary[Hold, None]] = WeakKeyDictionary()
os.register_at_fork(after_in_child=_LAZY_HOLDS.clear)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, eq=False)
class _Flow:
    """A thread's work in one context. A web server's worker runs each step of each request in a new one."""

    thread: threading.Thread

    @classmethod
    def current(cls) -> _Flow:
        flow = _FLOW.get()
        if flow is None or flow.thread is not threading.current_thread():
            flow = cls(threading.current_thread())
            _FLOW.set(flow)
        return flow


@dataclass(frozen=True, slots=True)
class Owner:
    """The thread and task that make a request or use a result."""

    flow: _Flow
    loop: asyncio.AbstractEventLoop | None
    task: ref[asyncio.Task[Any]] | None
    """Weak, because a finished task refers to its result."""
    is_blocked: bool = False

    @classmethod
    def current(cls, *, is_blocked: bool = False) -> Owner:
        loop = asyncio._get_running_loop()
        task = asyncio.current_task(loop) if loop else None
        return cls(_Flow.current(), loop, ref(task) if task else None, is_blocked)

    @classmethod
    def of_request(cls) -> Owner:
        """Return the caller, even if the manager's thread is running a blocking call for it."""
        blocked = _BLOCKED.get()
        if blocked is None:
            return cls.current()
        _BLOCKED.set(None)  # Callbacks that inherit this context make requests of their own.
        return blocked

    @property
    def blocks_loop(self) -> bool:
        return self.is_blocked and self.loop is not None

    @property
    def has_ended(self) -> bool:
        if self.task is None:
            return not self.flow.thread.is_alive()
        task = self.task()
        return task is None or task.done()

    def stalls(self, other: Owner) -> bool:
        """Return whether `other` cannot run while this one waits."""
        is_same_thread = self.flow.thread is other.flow.thread
        return is_same_thread and (self.is_blocked or other.task in (None, self.task))

    def continues(self, other: Owner) -> bool:
        """Return whether this is the same task, or else the same thread in the same context."""
        return self.flow is other.flow if other.task is None else self.task == other.task


@contextmanager
def blocking_request() -> Iterator[None]:
    """Attribute the requests that the block hands to the manager's thread to the current one."""
    token = _BLOCKED.set(Owner.current(is_blocked=True))
    try:
        with waiting_thread():
            yield
    finally:
        _BLOCKED.reset(token)


@dataclass(slots=True, eq=False)
class Call:
    """One call of a decorated function, which its lazy result continues."""

    name: str
    is_async: bool
    allocation: ref[Allocation]
    """Weak, because every task that the call starts inherits this object."""

    def running(self) -> _Running:
        """Make this the call that `current_allocation` reads, during a block."""
        return _Running(self, CURRENT_CALL.get())


@dataclass(slots=True)
class _Running:
    """Not a `contextmanager`, which sets an attribute of the function's error and so fails on a frozen one."""

    call: Call
    outer: Call | None

    def __enter__(self) -> None:
        CURRENT_CALL.set(self.call)

    def __exit__(self, *_: object) -> None:
        # A framework may end a block in another context, where `reset` would fail.
        if CURRENT_CALL.get() is self.call:
            CURRENT_CALL.set(self.outer)


class Source(Protocol):
    """Acquires a function's resources."""

    async def acquire(self) -> Allocation: ...

    def acquire_blocking(self) -> Allocation: ...


class State(Enum):
    """The purpose of a hold's allocation. The last three states have no allocation."""

    IN_BLOCK = auto()
    """The call, or the `with` block of its result, is running."""
    UNUSED = auto()
    """The result has yet to be read or entered."""
    IN_STEP = auto()
    """The iterator is producing an item."""
    BETWEEN_ITEMS = auto()
    """The iterator waits for its reader."""
    OPEN_STACK = auto()
    """The result is an exit stack, which has already entered its contexts."""
    WORKING = auto()
    """A task or a worker will complete the future."""
    BARE_FUTURE = auto()
    """The future was returned without anything that could complete it."""
    SUSPENDED = auto()
    """The result gave way to another request, and acquires again at its next use."""
    REVOKED = auto()
    """The iterator gave way to its reader's next request, so it can take no further step."""
    ENDED = auto()


class Hold:
    """An allocation that is released at the end of a plain or async block, or when it is dropped."""

    def __init__(
        self, allocation: Allocation, source: Source, call: Call, state: State = State.IN_BLOCK
    ) -> None:
        self.allocation: Allocation | None = allocation
        self.future: AnyFuture | None = None
        self.call = call
        self.name = call.name
        self._source = source
        self._now = _thread_of(allocation).loop.time
        self.has_resumed = False
        self.lock = threading.RLock()
        self._become(state)

    @property
    def idle_s(self) -> float:
        return self._now() - self._used_at

    @property
    def is_working(self) -> bool:
        """Whether there is work behind the future. The caller may have given a bare one to a worker."""
        is_running = isinstance(self.future, concurrent.futures.Future) and self.future.running()
        return self.state is State.WORKING or is_running

    def transfer(self, state: State) -> Hold:
        """Move the allocation to a hold that outlasts the call, and stop guarding the caller."""
        allocation = self.allocation
        assert allocation is not None
        if allocation._guard is not None:
            allocation._guard.exit(None)
        self.raise_if_lost()
        self._take()
        hold = Hold(allocation, self._source, self.call, state)
        _LAZY_HOLDS[hold] = None
        return hold

    def transfer_to_future(self, future: AnyFuture, *, is_bare: bool) -> Hold:
        """Transfer the allocation, which then no longer encloses the caller's requests."""
        assert self.allocation is not None
        leave_block(self.allocation._trackers)
        hold = self.transfer(State.BARE_FUTURE if is_bare else State.WORKING)
        hold.future = future
        return hold

    def raise_if_lost(self) -> None:
        """Apply `cancel_on_loss` where nothing is cancelled."""
        if (allocation := self.allocation) is not None and allocation._guard is not None:
            allocation._guard.raise_if_lost()

    def resume_blocking(self, state: State) -> None:
        """Begin a step or a block, acquiring again if the hold is suspended."""
        if self._begin(state) is State.SUSPENDED:
            self._resume_with(self._source.acquire_blocking(), state)

    async def resume(self, state: State) -> None:
        if self._begin(state) is State.SUSPENDED:
            self._resume_with(await self._source.acquire(), state)

    def end_step(self) -> None:
        self._use(State.BETWEEN_ITEMS)

    def suspend(self) -> Allocation | None:
        """Give up the allocation until the next use. The caller must release it."""
        with self.lock:
            if self.allocation is None:
                return None
            allocation = self._take(State.SUSPENDED)
        warn_once(
            self.name,
            "returned a result whose resources this program requested again, so the result acquires "
            "them again when it is used; finish or close each result before the next call",
        )
        return allocation

    def revoke(self) -> Allocation | None:
        """Give up the allocation for good. The caller must release it."""
        return self._take(State.REVOKED)

    def finish(self) -> None:
        """Release for a future that is done. Until then, new requests can see the hold and await that."""
        _release_briefly(self.allocation)
        self._take()

    def abandon(self) -> None:
        """Release for a result that was dropped or has lost its grant."""
        _release_briefly(self._take())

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
        if (allocation := self.allocation) is not None and self.state is State.IN_BLOCK:
            await allocation.__aenter__()
        return self

    async def __aexit__(self, kind: Any, error: Any, traceback: Any) -> None:
        if (allocation := self._take()) is not None:
            await allocation.__aexit__(kind, error, traceback)

    def _become(self, state: State) -> None:
        """Enter a state on behalf of the current thread and task."""
        self.state = state
        self.owner = Owner.current()
        self._used_at = self._now()

    def _begin(self, state: State) -> State:
        if (state := self._use(state)) is State.REVOKED:
            raise Rejected(
                "NO_CAPACITY",
                f"the iterator that {self.name} returned gave up its resources to a later request "
                "of its reader, because both did not fit",
                field="requires",
                remedy="read that iterator into a list before the later request",
            )
        return state

    def _use(self, state: State) -> State:
        """Enter a state if the allocation is still held, and return the resulting state."""
        with self.lock:
            if self.allocation is not None:
                self._become(state)
            return self.state

    def _resume_with(self, allocation: Allocation, state: State) -> None:
        with self.lock:
            self.allocation = allocation
            self.call.allocation = ref(allocation)
            self.has_resumed = True
            self._become(state)
        enter_block(allocation._trackers)

    def _take(self, state: State = State.ENDED) -> Allocation | None:
        with self.lock:
            allocation = self.allocation
            self.allocation = None
            self.state = state
            return allocation


def lazy_holds() -> list[Hold]:
    """Return the holds of results that are not in a `with` block, oldest first."""
    holds = (each() for each in _LAZY_HOLDS.keyrefs())
    return [each for each in holds if each and each.allocation and each.state is not State.IN_BLOCK]


@lru_cache(maxsize=1024)
def warn_once(name: str, problem: str) -> None:
    _log.warning("%s, which `requires` decorates, %s", name, problem)


def _release_briefly(allocation: Allocation | None) -> None:
    """Release from a finalizer or a callback, which must not wait for long."""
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


def _thread_of(allocation: Allocation) -> LoopThread:
    thread = allocation._session.thread
    assert thread is not None, "`acquire` uses the background session"
    return thread
