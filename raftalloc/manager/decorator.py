"""The decorator that `requires` returns, which holds resources during each call of a function."""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from raftalloc.client.handles.allocation import Allocation, discard
from raftalloc.client.handles.nesting import enter_block
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.manager.lazy_results import Hold, LazyResults, running_loop_holds

if TYPE_CHECKING:
    from raftalloc.client.rpc.loop_thread import LoopThread

Function = TypeVar("Function", bound=Callable[..., Any])

# All functions that one of these decorators returns share a code object.
_CONTEXT_MANAGER: Final = cast("Any", contextmanager)(iter).__code__
_ASYNC_CONTEXT_MANAGER: Final = cast("Any", asynccontextmanager)(aiter).__code__
_SHORTAGES: Final = ("NO_CAPACITY", "QUOTA_EXCEEDED", "RESERVATION_EXHAUSTED")


class Requirement:
    """Wraps a plain or async function in a new `acquire` block for each call."""

    def __init__(
        self,
        acquire: Callable[..., Coroutine[Any, Any, Allocation]],
        get_thread: Callable[[], LoopThread],
        kinds: frozenset[str],
        *,
        waits: bool,
    ) -> None:
        self._kinds = kinds
        self._waits = waits
        self._acquire = acquire
        self._get_thread = get_thread

    async def _hold(self) -> Hold:
        allocation = await self._acquire()
        return Hold(await allocation.__aenter__(), self._get_thread())

    def _hold_blocking(self) -> Hold:
        """Acquire. The hold is empty if a wait would block the loop that the holder needs."""
        thread = self._get_thread()
        options = {"wait": 0} if self._waits and running_loop_holds(self._kinds) else {}
        try:
            allocation = thread.block_on(self._acquire(**options), discard)
        except Rejected as error:
            if options and error.code in _SHORTAGES:
                return Hold(None, thread)
            raise
        enter_block(allocation._trackers)
        return Hold(allocation, thread)

    def __call__(self, function: Function) -> Function:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidRequest(
                "requires",
                "cannot decorate a generator, whose body runs after the call has returned",
                "use `acquire` in a `with` block around the loop that reads it",
            )

        results = LazyResults(
            getattr(function, "__qualname__", "a function"), self._hold, self._kinds
        )

        @contextmanager
        def enter_blocking(*args: Any, **kwargs: Any) -> Iterator[Any]:
            with self._hold_blocking().transfer() as hold:
                results.check(hold)
                with function(*args, **kwargs) as value:
                    yield value

        @asynccontextmanager
        async def enter_async(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
            async with await results.acquire(), function(*args, **kwargs) as value:
                yield value

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            async with await self._hold() as hold:
                return results.extend(await function(*args, **kwargs), hold)

        def call_blocking(*args: Any, **kwargs: Any) -> Any:
            with self._hold_blocking() as hold:
                result = results.extend(function(*args, **kwargs), hold)
            if inspect.iscoroutine(result):
                result.close()
                raise InvalidRequest(
                    "requires",
                    "decorates a plain function that returns a coroutine, which would hold nothing",
                    "put it directly above the `async def`",
                )
            return result

        code = getattr(function, "__code__", None)
        wrapper: Callable[..., Any] = call_blocking
        if code is _CONTEXT_MANAGER:
            wrapper = enter_blocking
        elif code is _ASYNC_CONTEXT_MANAGER:
            wrapper = enter_async
        elif inspect.iscoroutinefunction(function):
            wrapper = call_async
        return cast("Function", functools.wraps(function)(wrapper))


def not_a_decorator() -> TypeError:
    """Build the error for `@manager.acquire(...)`."""
    return TypeError(
        "acquire is not a decorator; use @manager.requires(...), with the same arguments"
    )
