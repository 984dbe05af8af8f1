"""Process a request stream with bounded concurrency, responding in request order."""

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftalloc.runtime.memory import drop_tracebacks

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Coroutine
    from typing import Any


@dataclass(slots=True)
class InFlightWindow:
    """Limits in-flight requests and their total rows. Supports a single waiter.

    A request that exceeds the row limit by itself runs alone.
    """

    requests: int
    rows: int
    _active_requests: int = 0
    _active_rows: int = 0
    _released: asyncio.Event = field(default_factory=asyncio.Event)

    async def acquire(self, rows: int) -> None:
        """Wait until a request with `rows` rows fits in the window."""
        while self._active_requests and (
            self._active_requests >= self.requests or self._active_rows + rows > self.rows
        ):
            self._released.clear()
            await self._released.wait()
        self._active_requests += 1
        self._active_rows += rows

    def release(self, rows: int) -> None:
        self._active_requests -= 1
        self._active_rows -= rows
        self._released.set()


async def map_ordered[Request, Response](
    requests: AsyncGenerator[Request],
    handle: Callable[[Request], Coroutine[Any, Any, Response]],
    window: InFlightWindow,
    count_rows: Callable[[Request], int] = lambda _: 1,
) -> AsyncGenerator[Response]:
    """Run `handle` on requests concurrently and yield the responses in order.

    Handlers start in request order, and reading pauses while the window is full. An exception is
    raised in place of its response and cancels the remaining handlers. `requests` is closed at the end.
    """
    in_flight: asyncio.Queue[tuple[asyncio.Task[Response], int] | None] = asyncio.Queue()

    async def read() -> None:
        try:
            async for request in requests:
                rows = count_rows(request)
                await window.acquire(rows)
                in_flight.put_nowait((asyncio.create_task(handle(request)), rows))
        finally:
            in_flight.put_nowait(None)

    reader = asyncio.create_task(read())
    task: asyncio.Task[Response] | None = None
    try:
        while (first := await in_flight.get()) is not None:
            task, rows = first
            yield await task
            window.release(rows)
        await reader
    finally:
        await _cancel(reader)
        if task is not None:
            await _cancel(task)
        while not in_flight.empty():
            rest = in_flight.get_nowait()
            if rest is not None:
                await _cancel(rest[0])
        await requests.aclose()


async def _cancel(task: asyncio.Task[Any]) -> None:
    """Cancel a task, wait for it and discard its exception."""
    task.cancel()
    outcomes = await asyncio.gather(task, return_exceptions=True)
    if isinstance(outcomes[0], BaseException):
        drop_tracebacks(outcomes[0])
