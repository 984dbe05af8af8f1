"""The decorator that `requires` returns, which holds resources during each call of a function."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar, cast

from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager, AbstractContextManager

Function = TypeVar("Function", bound=Callable[..., Any])


class Requirement:
    """Wraps a plain or async function in a new `acquire` block for each call."""

    def __init__(
        self,
        acquire: Callable[[], AbstractAsyncContextManager[object]],
        acquire_blocking: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self._acquire = acquire
        self._acquire_blocking = acquire_blocking

    def __call__(self, function: Function) -> Function:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidRequest(
                "requires",
                "cannot decorate a generator, whose body runs after the call has returned",
                "use `acquire` in a `with` block around the loop that reads it",
            )

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            async with self._acquire():
                return await function(*args, **kwargs)

        def call_blocking(*args: Any, **kwargs: Any) -> Any:
            with self._acquire_blocking():
                result = function(*args, **kwargs)
            if inspect.iscoroutine(result):
                result.close()
                raise InvalidRequest(
                    "requires",
                    "decorates a plain function that returns a coroutine, which would hold nothing",
                    "put it directly above the `async def`",
                )
            return result

        wrapper = call_async if inspect.iscoroutinefunction(function) else call_blocking
        return cast("Function", functools.wraps(function)(wrapper))


def not_a_decorator() -> TypeError:
    """Build the error for `@manager.acquire(...)`."""
    return TypeError(
        "acquire is not a decorator; use @manager.requires(...), with the same arguments"
    )
