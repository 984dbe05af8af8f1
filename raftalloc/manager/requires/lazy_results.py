"""Keep a decorated function's resources for a returned context manager, iterator or future.

The first two are wrapped, to see when they end. An object with methods outside those protocols, such
as a file or an HTTP response, is returned as it is: its caller may use it without ever ending it.
"""

import sys
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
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
)
from functools import cache, partial
from inspect import isawaitable
from itertools import chain
from os import PathLike
from typing import Any, Final, Self

from raftalloc.manager.requires.futures import FUTURE_TYPES, hold_until_done
from raftalloc.manager.requires.holds import Hold, State, warn_once

_STANDARD_TYPES: Final = (Generator, AsyncGenerator, ExitStack, AsyncExitStack, chain)
_LIFECYCLE_METHODS: Final = frozenset({"start", "close", "aclose"})


def extend_hold(result: Any, hold: Hold) -> Any:
    """Return the result. If it is lazy, it takes over the hold until it ends or is dropped.

    Pass the result straight from the call, because a variable would count as a worker's reference.
    """
    if not isinstance(result, FUTURE_TYPES):
        return _wrap_if_lazy(result, hold)
    # The count for one variable depends on the Python version, and on whether a closure captures it.
    unshared = object()
    is_shared = sys.getrefcount(result) > sys.getrefcount(unshared)
    if not result.done():
        hold_until_done(result, hold, is_shared=is_shared)
    return result


def _wrap_if_lazy(result: Any, hold: Hold) -> Any:
    wrappers = tuple(wrapper for protocol, wrapper in _WRAPPERS if isinstance(result, protocol))
    if not wrappers or _is_data(result):
        return result
    if not _can_wrap(result):
        _warn_of_other_use(result, hold)
        return result
    state = State.OPEN_STACK if isinstance(result, (ExitStack, AsyncExitStack)) else State.UNUSED
    return _combine(wrappers)(result, hold.transfer(state))  # type: ignore[arg-type]  # classes are hashable


def _is_data(result: Any) -> bool:
    """Return whether a result is a value, or iterates over values that already exist."""
    if type(result) in (zip, enumerate):
        return all(_is_data(each) for each in result.__reduce__()[1] if isinstance(each, Iterator))
    is_builtin = type(result).__module__ in ("builtins", "collections", "_collections")
    return isinstance(result, (Sized, PathLike)) or (
        is_builtin and hasattr(result, "__length_hint__")
    )


def _can_wrap(result: object) -> bool:
    """Return whether a wrapper would see every use of a result."""
    if isinstance(result, (*_STANDARD_TYPES, Held)):
        return True
    public = {name for base in type(result).__mro__ for name in vars(base) if name[0] != "_"}
    is_iterable = isinstance(result, (Iterable, AsyncIterable))
    if public and is_iterable and not isinstance(result, (Iterator, AsyncIterator)):
        return False
    return public <= _LIFECYCLE_METHODS and not isinstance(result, Awaitable)


def _warn_of_other_use(result: object, hold: Hold) -> None:
    warn_once(
        hold.name,
        f"returns a {type(result).__name__}, and holds nothing while its methods are used; "
        "use `acquire` in a `with` block around that work",
    )


class Held:
    """Stands in for a result, and ends its hold when it is closed."""

    _result: Any
    _hold: Hold

    def __init__(self, result: Any, hold: Hold) -> None:
        vars(self).update(_result=result, _hold=hold)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self._result.__class__

    def __getattr__(self, name: str) -> Any:
        value = getattr(object.__getattribute__(self, "_result"), name)
        if name in ("send", "throw"):
            return partial(self._step, value)
        if name in ("asend", "athrow"):
            return partial(self._step_async, value)
        if self._hold.state is State.IN_BLOCK or not callable(value):
            return value
        if name == "start":
            _warn_of_other_use(self._result, self._hold)
        elif name == "pop_all":
            return lambda: type(self)(value(), self._hold)
        return partial(self._close, value) if name in ("close", "aclose") else value

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._result, name, value)

    def __reduce_ex__(self, _protocol: Any) -> tuple[Any, ...]:
        """Copy or pickle the plain result."""
        return next, (iter([self._result]),)

    def _close(self, close: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            stack.push(self._hold)
            outcome = close(*args, **kwargs)
            if not isawaitable(outcome):
                return outcome
            stack.pop_all()
        return self._close_async(outcome)

    async def _close_async(self, closing: Awaitable[Any]) -> Any:
        async with self._hold:
            return await closing

    def _step(self, advance: Callable[..., Any], *args: Any) -> Any:
        hold = self._hold
        if hold.state is State.IN_BLOCK:
            return advance(*args)
        hold.resume_blocking(State.IN_STEP)
        try:
            hold.raise_if_lost()
            with hold.call.running():
                return advance(*args)
        except StopIteration:
            hold.__exit__(None, None, None)
            raise
        except BaseException as error:
            if isinstance(self._result, Generator):
                hold.__exit__(type(error), error, None)
            raise
        finally:
            hold.end_step()

    async def _step_async(self, advance: Callable[..., Awaitable[Any]], *args: Any) -> Any:
        hold = self._hold
        if hold.state is State.IN_BLOCK:
            return await advance(*args)
        await hold.resume(State.IN_STEP)
        try:
            hold.raise_if_lost()
            with hold.call.running():
                return await advance(*args)
        except StopAsyncIteration:
            await hold.__aexit__(None, None, None)
            raise
        except BaseException as error:
            if isinstance(self._result, AsyncGenerator):
                await hold.__aexit__(type(error), error, None)
            raise
        finally:
            hold.end_step()


class _HeldIterator(Held):
    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return self._step(next, self._result)


class _HeldAsyncIterator(Held):
    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        return await self._step_async(anext, self._result)


class _HeldBlock(Held):
    def __enter__(self) -> Any:
        self._hold.resume_blocking(State.IN_BLOCK)
        with ExitStack() as stack:
            stack.enter_context(self._hold)
            with self._hold.call.running():
                value = self._result.__enter__()
            stack.pop_all()
        return value

    def __exit__(self, *exception: Any) -> Any:
        stack = ExitStack()
        stack.push(self._hold)
        stack.push(self._result)
        return stack.__exit__(*exception)


class _HeldAsyncBlock(Held):
    async def __aenter__(self) -> Any:
        await self._hold.resume(State.IN_BLOCK)
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._hold)
            with self._hold.call.running():
                value = await self._result.__aenter__()
            stack.pop_all()
        return value

    async def __aexit__(self, *exception: Any) -> Any:
        stack = AsyncExitStack()
        stack.push_async_exit(self._hold)
        stack.push_async_exit(self._result)
        return await stack.__aexit__(*exception)


_WRAPPERS: Final[tuple[tuple[type, type[Held]], ...]] = (
    (Iterator, _HeldIterator),
    (AsyncIterator, _HeldAsyncIterator),
    (AbstractContextManager, _HeldBlock),
    (AbstractAsyncContextManager, _HeldAsyncBlock),
)


@cache
def _combine(wrappers: tuple[type[Held], ...]) -> type[Held]:
    """Return a class with only a result's protocols, because frameworks dispatch on them."""
    return type("Held", wrappers, {})
