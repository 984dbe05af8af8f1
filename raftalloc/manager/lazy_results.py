"""Keep a decorated function's resources while its result still has work to do.

Generators and futures are always lazy. Another iterator or context manager counts as lazy only if it
has no other use. A file or a client is returned as it is, with a warning, because its caller may
never finish it.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import sys
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Iterator,
    Sized,
)
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    suppress,
)
from inspect import ismethod
from os import PathLike
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import WeakKeyDictionary, WeakSet

from raftalloc.client.handles.allocation import Allocation, discard

if TYPE_CHECKING:
    from raftalloc.client.rpc.loop_thread import LoopThread

_ABANDON_TIMEOUT_S: Final = 1.0
_CLAIMS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, WeakSet[_Claim]]] = WeakKeyDictionary()

_log = logging.getLogger(__name__)


class _Claim:
    """Kinds that stay held or requested unless the running event loop, if any, goes on."""

    def __init__(self, kinds: Iterable[str]) -> None:
        self.kinds = frozenset(kinds)
        if self.kinds and (loop := asyncio._get_running_loop()):
            _CLAIMS.setdefault(loop, WeakSet()).add(self)

    def end(self) -> None:
        self.kinds = frozenset()


class Hold:
    """An allocation that is released at the end of a plain or async block, or when it is dropped."""

    def __init__(self, allocation: Allocation | None, thread: LoopThread) -> None:
        self._allocation = allocation
        self._thread = thread
        self._claim = _Claim(())

    def __bool__(self) -> bool:
        return self._allocation is not None

    def empty(self) -> Hold:
        return Hold(None, self._thread)

    def transfer(self, *, needs_loop: bool = True) -> Hold:
        """Move the allocation to a hold that outlasts the call, so that this one releases nothing."""
        hold = Hold(self._take(), self._thread)
        if needs_loop and hold._allocation is not None:
            hold._claim = _Claim(hold._allocation.allocated_resources)
        return hold

    def abandon(self) -> None:
        """Release from a finalizer or a callback, which must not take a lock or wait for long."""
        allocation = self._take()
        if allocation is None or not allocation._releases_on_exit or sys.is_finalizing():
            return
        release = discard(allocation)
        try:
            future = asyncio.run_coroutine_threadsafe(release, self._thread.loop)
        except RuntimeError:  # The manager is closed.
            release.close()
            return
        if not self._thread.is_current:  # Let the caller's next request find the resources free.
            with suppress(TimeoutError, concurrent.futures.CancelledError):
                future.result(_ABANDON_TIMEOUT_S)

    __del__ = abandon

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: Any, error: Any, traceback: Any) -> None:
        if kind is GeneratorExit:  # The garbage collector may be closing a generator.
            self.abandon()
        elif (allocation := self._take()) is not None and allocation._releases_on_exit:
            self._thread.block_on(allocation.__aexit__(kind, error, traceback))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: Any, error: Any, traceback: Any) -> None:
        claim = _Claim(self._claim.kinds)  # The release needs the loop too.
        try:
            if (allocation := self._take()) is not None:
                await allocation.__aexit__(kind, error, traceback)
        finally:
            claim.end()

    def _take(self) -> Allocation | None:
        self._claim.end()
        allocation, self._allocation = self._allocation, None
        return allocation


def running_loop_holds(kinds: frozenset[str]) -> bool:
    """Return whether a lazy result claims one of `kinds`, and needs the running loop to end."""
    loop = asyncio._get_running_loop()
    return loop is not None and any(kinds & each.kinds for each in _CLAIMS.get(loop, ()))


class LazyResults:
    """Holds resources for the results of one function, and warns once where it cannot."""

    def __init__(
        self, name: str, acquire: Callable[[], Awaitable[Hold]], kinds: frozenset[str]
    ) -> None:
        self._kinds = kinds
        self._name = name
        self._acquire = acquire
        self._warned: set[str] = set()

    async def acquire(self) -> Hold:
        """Acquire for asynchronous work that is about to start."""
        claim = _Claim(self._kinds)  # The grant may come before this task resumes.
        try:
            return (await self._acquire()).transfer()
        finally:
            claim.end()

    def extend(self, result: Any, hold: Hold) -> Any:
        """Return the result. If it is lazy, it has a hold until it ends or is dropped."""
        is_block = isinstance(result, AbstractContextManager)
        is_async = isinstance(result, (AbstractAsyncContextManager, AsyncIterator))
        if is_async and not is_block and _is_lazy(result):
            # It acquires when it starts, which can wait without blocking the loop.
            if isinstance(result, AsyncIterator):
                return _iterate_async(result, self)
            return _HeldBlock(result, hold.empty(), self)
        self.check(hold)
        if isinstance(result, (asyncio.Future, concurrent.futures.Future)):
            if not result.done():
                extended = hold.transfer(needs_loop=isinstance(result, asyncio.Future))
                result.add_done_callback(lambda _: extended.abandon())
        elif type(result) in (ExitStack, AsyncExitStack):
            callbacks = result.pop_all()
            push = result.push if is_block else result.push_async_exit
            push(hold.transfer())
            push(callbacks)
        elif (is_block or is_async or isinstance(result, Iterator)) and not _is_data(result):
            if not _is_lazy(result):
                self.warn_of_other_use(result)
            elif is_block:
                return _HeldBlock(result, hold.transfer(), self)
            elif isinstance(result, Generator):
                return _iterate(result, hold.transfer())
            else:
                return _HeldIterator(result, hold.transfer())
        return result

    def check(self, hold: Hold) -> None:
        """Warn if a call could not wait for its resources."""
        if not hold:
            self._warn(
                "runs without its resources, because waiting would block the event loop that their "
                "holder needs; make it an `async def` that awaits its work"
            )

    def warn_of_other_use(self, result: object) -> None:
        self._warn(
            f"returns a {type(result).__name__}, and holds nothing while its methods are used; "
            "use `acquire` in a `with` block around that work"
        )

    def _warn(self, problem: str) -> None:
        if problem not in self._warned:
            self._warned.add(problem)
            _log.warning("%s, which `requires` decorates, %s", self._name, problem)


def _is_data(result: Any) -> bool:
    """Return whether a result is a value, or iterates over values that already exist."""
    if type(result) in (zip, enumerate):
        return all(_is_data(each) for each in result.__reduce__()[1] if isinstance(each, Iterator))
    is_builtin = type(result).__module__ in ("builtins", "collections", "_collections")
    return isinstance(result, (Sized, PathLike)) or (
        is_builtin and hasattr(result, "__length_hint__")
    )


def _is_lazy(result: object) -> bool:
    """Return whether a context manager or an iterator can be wrapped, as it has no other use."""
    kind = type(result)
    if isinstance(result, (Sized, Awaitable, AsyncExitStack)):
        return False
    return (
        isinstance(result, (Generator, AsyncGenerator))
        or kind.__module__ in ("contextlib", "itertools")
        or kind.__name__.endswith("ContextManager")
        or all(name[0] == "_" for name in dir(kind))
    )


def _iterate(iterator: Iterator[Any], hold: Hold) -> Generator[Any, Any, Any]:
    with hold:
        return (yield from iterator)


async def _iterate_async(iterator: AsyncIterator[Any], results: LazyResults) -> AsyncIterator[Any]:
    async with await results.acquire():
        try:
            async for item in iterator:
                yield item
        finally:
            if isinstance(iterator, AsyncGenerator):
                await iterator.aclose()


class _HeldIterator:
    """An iterator that ends a hold. A copy or a pickle is the plain iterator."""

    def __init__(self, iterator: Iterator[Any], hold: Hold) -> None:
        self._iterator = iterator
        self._hold = hold

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        try:
            return next(self._iterator)
        except StopIteration:
            with self._hold:
                raise

    def __reduce__(self) -> tuple[Any, ...]:
        return iter, (self._iterator,)


class _HeldBlock:
    """A plain or async context manager that also ends a hold."""

    def __init__(self, manager: Any, hold: Hold, results: LazyResults) -> None:
        self._manager = manager
        self._hold = hold
        self._results = results

    def __getattr__(self, name: str) -> Any:
        value = getattr(object.__getattribute__(self, "_manager"), name)
        if ismethod(value) and name[0] != "_":
            self._results.warn_of_other_use(self._manager)
        return value

    def __enter__(self) -> Any:
        with self._hold as hold:
            value = self._manager.__enter__()
            self._hold = hold.transfer()
        return value

    def __exit__(self, *exception: Any) -> Any:
        with self._hold:
            return self._manager.__exit__(*exception)

    async def __aenter__(self) -> Any:
        async with self._hold or await self._results.acquire() as hold:
            value = await self._manager.__aenter__()
            self._hold = hold.transfer()
        return value

    async def __aexit__(self, *exception: Any) -> Any:
        async with self._hold:
            return await self._manager.__aexit__(*exception)
