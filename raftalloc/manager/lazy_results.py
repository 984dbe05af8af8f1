"""Keep a decorated function's resources while its result still has work to do.

Generators and futures are always lazy. Another iterator or context manager counts as lazy only if it
has no other use. A file or a client is returned as it is, because its caller may never finish it.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator, Sized
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from typing import TYPE_CHECKING, Any, Final, Self

from raftalloc.client.handles.allocation import Allocation, discard

if TYPE_CHECKING:
    from raftalloc.client.rpc.loop_thread import LoopThread

_ABANDON_TIMEOUT_S: Final = 1.0


class Hold:
    """An allocation that is released at the end of a plain or async block, or when it is dropped."""

    def __init__(self, allocation: Allocation | None, thread: LoopThread) -> None:
        self._allocation = allocation
        self._thread = thread

    def transfer(self) -> Hold:
        """Move the allocation to a new hold, so that the end of this one releases nothing."""
        return Hold(self._take(), self._thread)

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
        if (allocation := self._take()) is not None:
            await allocation.__aexit__(kind, error, traceback)

    def _take(self) -> Allocation | None:
        allocation, self._allocation = self._allocation, None
        return allocation


def extend_hold(result: Any, hold: Hold) -> Any:
    """Return the result. If it is lazy, it takes over `hold` until it ends or is dropped."""
    if isinstance(result, (asyncio.Future, concurrent.futures.Future)):
        if not result.done():
            extended = hold.transfer()
            result.add_done_callback(lambda _: extended.abandon())
        return result
    if isinstance(result, (AbstractContextManager, AbstractAsyncContextManager)):
        is_lazy = type(result).__module__ == "contextlib" or not _has_other_uses(result)
        return _HeldBlock(result, hold.transfer()) if is_lazy else result
    if isinstance(result, Iterator) and (
        isinstance(result, Generator) or not _has_other_uses(result)
    ):
        return _iterate(result, hold.transfer())
    if isinstance(result, AsyncIterator) and (
        isinstance(result, AsyncGenerator) or not _has_other_uses(result)
    ):
        return _iterate_async(result, hold.transfer())
    return result


def _has_other_uses(result: object) -> bool:
    if type(result).__module__ == "itertools":
        return False
    return isinstance(result, Sized) or any(name[0] != "_" for name in dir(type(result)))


def _iterate(iterator: Iterator[Any], hold: Hold) -> Generator[Any, Any, Any]:
    with hold:
        return (yield from iterator)


async def _iterate_async(iterator: AsyncIterator[Any], hold: Hold) -> AsyncIterator[Any]:
    async with hold:
        try:
            async for item in iterator:
                yield item
        finally:
            if isinstance(iterator, AsyncGenerator):
                await iterator.aclose()


class _HeldBlock:
    """A plain or async context manager that also ends a hold."""

    def __init__(self, manager: Any, hold: Hold) -> None:
        self._manager = manager
        self._hold = hold

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_manager"), name)

    def __enter__(self) -> Any:
        with self._hold as hold:
            value = self._manager.__enter__()
            self._hold = hold.transfer()
        return value

    def __exit__(self, *exception: Any) -> Any:
        with self._hold:
            return self._manager.__exit__(*exception)

    async def __aenter__(self) -> Any:
        async with self._hold as hold:
            value = await self._manager.__aenter__()
            self._hold = hold.transfer()
        return value

    async def __aexit__(self, *exception: Any) -> Any:
        async with self._hold:
            return await self._manager.__aexit__(*exception)
