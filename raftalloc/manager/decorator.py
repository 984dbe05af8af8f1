"""The decorator that `requires` returns, which holds resources during each call of a function."""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from raftalloc.client.handles.allocation import Allocation, discard
from raftalloc.client.handles.nesting import enter_block
from raftalloc.errors import InvalidRequest
from raftalloc.manager.lazy_results import Hold, extend_hold

if TYPE_CHECKING:
    from raftalloc.client.rpc.loop_thread import LoopThread

Function = TypeVar("Function", bound=Callable[..., Any])

# All functions that one of these decorators returns share a code object.
_CONTEXT_MANAGER: Final = cast("Any", contextmanager)(iter).__code__
_ASYNC_CONTEXT_MANAGER: Final = cast("Any", asynccontextmanager)(aiter).__code__


class Requirement:
    """Wraps a plain or async function in a new `acquire` block for each call."""

    def __init__(
        self,
        acquire: Callable[[], Coroutine[Any, Any, Allocation]],
        get_thread: Callable[[], LoopThread],
    ) -> None:
        self._acquire = acquire
        self._get_thread = get_thread

    async def _hold(self) -> Hold:
        allocation = await self._acquire()
        return Hold(await allocation.__aenter__(), self._get_thread())

    def _hold_blocking(self) -> Hold:
        thread = self._get_thread()
        allocation = thread.block_on(self._acquire(), discard)
        enter_block(allocation._trackers)
        return Hold(allocation, thread)

    def __call__(self, function: Function) -> Function:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidRequest(
                "requires",
                "cannot decorate a generator, whose body runs after the call has returned",
                "use `acquire` in a `with` block around the loop that reads it",
            )

        @contextmanager
        def enter_blocking(*args: Any, **kwargs: Any) -> Iterator[Any]:
            with self._hold_blocking(), function(*args, **kwargs) as value:
                yield value

        @asynccontextmanager
        async def enter_async(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
            async with await self._hold(), function(*args, **kwargs) as value:
                yield value

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            async with await self._hold() as hold:
                return extend_hold(await function(*args, **kwargs), hold)

        def call_blocking(*args: Any, **kwargs: Any) -> Any:
            with self._hold_blocking() as hold:
                result = extend_hold(function(*args, **kwargs), hold)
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
