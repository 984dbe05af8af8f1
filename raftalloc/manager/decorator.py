"""The decorator that `requires` returns, which holds resources during each call of a function."""

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    aclosing,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from typing import Any, Final, cast
from weakref import WeakKeyDictionary, ref

from raftalloc.client.handles.allocation import Allocation, discard
from raftalloc.client.rpc.loop_thread import LoopThread
from raftalloc.errors import InvalidRequest
from raftalloc.manager.requires.futures import is_bare
from raftalloc.manager.requires.holds import Call, Hold, blocking_request, lazy_holds, warn_once
from raftalloc.manager.requires.lazy_results import Held, extend_hold

# All functions that one of these decorators returns share a code object.
_CONTEXT_MANAGER: Final = cast("Any", contextmanager)(iter).__code__
_ASYNC_CONTEXT_MANAGER: Final = cast("Any", asynccontextmanager)(aiter).__code__
_DEFERRED_BODY: Final = (
    "must wait for resources, so its body runs after the call has returned and sees later changes "
    "to its arguments; make it an `async def` and await each call, or pass copies"
)


class _Source:
    """Acquires a requirement's resources."""

    def __init__(
        self,
        acquire: Callable[[], Coroutine[Any, Any, Allocation]],
        is_available: Callable[[], Coroutine[Any, Any, bool]],
        get_thread: Callable[[], LoopThread],
        waits: bool,
    ) -> None:
        self.waits = waits
        self._acquire = acquire
        self._is_available = is_available
        self._get_thread = get_thread
        self._granted: WeakKeyDictionary[Allocation, None] = WeakKeyDictionary()
        self._awaited = 0

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave this process's grants out of the copy that a worker receives."""
        return _Source, (self._acquire, self._is_available, self._get_thread, self.waits)

    def is_contended(self) -> bool:
        """Return whether a new call may have to wait for an earlier one."""
        tasks = [hold.future for hold in lazy_holds() if isinstance(hold.future, asyncio.Future)]
        if asyncio.current_task() in tasks:
            return False  # Its own request is rejected as a deadlock, but a new task would wait.
        if self._awaited:
            return True
        granted = filter(None, (each() for each in self._granted.keyrefs()))
        if not tasks and all(each._is_released for each in granted):
            return False
        return not self._get_thread().block_on(self._is_available())

    async def acquire(self) -> Allocation:
        self._awaited += 1
        try:
            allocation = await self._acquire()
        finally:
            self._awaited -= 1
        self._granted[allocation] = None
        return allocation

    def acquire_blocking(self) -> Allocation:
        thread = self._get_thread()
        with blocking_request():
            return thread.block_on(self.acquire(), discard)


class Requirement:
    """Wraps a plain or async function in a new `acquire` block for each call."""

    def __init__(
        self,
        acquire: Callable[[], Coroutine[Any, Any, Allocation]],
        is_available: Callable[[], Coroutine[Any, Any, bool]],
        get_thread: Callable[[], LoopThread],
        waits: bool,
    ) -> None:
        self._source = _Source(acquire, is_available, get_thread, waits)
        self._async_results: dict[object, type | None] = {}
        """By the code of a plain function, the asynchronous protocol of its last result."""

    def __call__[Function: Callable[..., Any]](self, function: Function) -> Function:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidRequest(
                "requires",
                "cannot decorate a generator, whose body runs after the call has returned",
                "use `acquire` in a `with` block around the loop that reads it",
            )

        code = getattr(function, "__code__", None)
        calls = _Calls(function, self._source, self._async_results)

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            return await calls.call_async(*args, **kwargs)

        def call_blocking(*args: Any, **kwargs: Any) -> Any:
            return calls.call_blocking(*args, **kwargs)

        wrapper: Callable[..., Any] = call_blocking
        if code is _CONTEXT_MANAGER:
            wrapper = contextmanager(calls.enter_blocking)
        elif code is _ASYNC_CONTEXT_MANAGER:
            wrapper = asynccontextmanager(calls.enter_async)
        elif inspect.iscoroutinefunction(function):
            wrapper = call_async
        return cast("Function", functools.wraps(function)(wrapper))


class _Calls:
    """The ways to call one function, each of which acquires first."""

    def __init__(
        self,
        function: Callable[..., Any],
        source: _Source,
        async_results: dict[object, type | None],
    ) -> None:
        self._function = function
        self._name = getattr(function, "__qualname__", "a function")
        self._code = getattr(inspect.unwrap(function), "__code__", self)
        self._is_async = inspect.iscoroutinefunction(function) or (
            getattr(function, "__code__", None) is _ASYNC_CONTEXT_MANAGER
        )
        self._source = source
        self._async_results = async_results

    def enter_blocking(self, /, *args: Any, **kwargs: Any) -> Iterator[Any]:
        hold = self._hold_blocking()
        with hold, hold.call.running(), self._function(*args, **kwargs) as value:
            yield value

    async def enter_async(self, /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        async with await self._hold() as hold:
            with hold.call.running():
                async with self._function(*args, **kwargs) as value:
                    yield value

    async def call_async(self, /, *args: Any, **kwargs: Any) -> Any:
        async with await self._hold() as hold:
            with hold.call.running():
                return extend_hold(await self._function(*args, **kwargs), hold)

    def call_blocking(self, /, *args: Any, **kwargs: Any) -> Any:
        protocol = self._async_results.get(self._code)
        if protocol and asyncio._get_running_loop() and self._source.is_contended():
            # Put the call off, to a coroutine whose wait does not block the loop.
            if protocol is asyncio.Future:
                warn_once(self._name, _DEFERRED_BODY)
                return asyncio.create_task(self._await_future(*args, **kwargs))
            if protocol is AsyncIterator:
                return self._iterate_async(*args, **kwargs)
            return asynccontextmanager(self.enter_async)(*args, **kwargs)
        with self._hold_blocking() as hold, hold.call.running():
            result = extend_hold(self._function(*args, **kwargs), hold)
        if inspect.iscoroutine(result):
            result.close()
            raise InvalidRequest(
                "requires",
                "decorates a plain function that returns a coroutine, which would hold nothing",
                "put it directly above the `async def`",
            )
        self._async_results[self._code] = _async_protocol(result, waits=self._source.waits)
        return result

    async def _await_future(self, /, *args: Any, **kwargs: Any) -> Any:
        async with await self._hold() as hold:
            with hold.call.running():
                result = extend_hold(self._function(*args, **kwargs), hold)
                if inspect.iscoroutine(result):
                    return await result
        return await result if asyncio.isfuture(result) else result

    async def _iterate_async(self, /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        async with await self._hold() as hold:
            with hold.call.running():
                items = extend_hold(self._function(*args, **kwargs), hold)
        async with aclosing(items) if hasattr(items, "aclose") else nullcontext():
            async for item in items:
                yield item

    async def _hold(self) -> Hold:
        return self._to_hold(await self._source.acquire())

    def _hold_blocking(self) -> Hold:
        return self._to_hold(self._source.acquire_blocking())

    def _to_hold(self, allocation: Allocation) -> Hold:
        return Hold(allocation, self._source, Call(self._name, self._is_async, ref(allocation)))


def _async_protocol(result: object, *, waits: bool) -> type | None:
    """Return the protocol of a held result that can only be used asynchronously."""
    if isinstance(result, asyncio.Future):
        # A task can neither stand in for a bare future nor raise a rejection at the call.
        return asyncio.Future if waits and not is_bare(result) else None
    if not isinstance(result, Held) or isinstance(
        result, (AbstractContextManager, Iterator, AsyncExitStack)
    ):
        return None
    protocols = [
        each for each in (AsyncIterator, AbstractAsyncContextManager) if isinstance(result, each)
    ]
    return protocols[0] if len(protocols) == 1 else None
