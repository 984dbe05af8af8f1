"""Process a request stream with bounded concurrency, responding in request order."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
    from typing import Any

Request = TypeVar("Request")
Answer = TypeVar("Answer")


@dataclass(slots=True)
class Room:
    """Limits in-flight requests and their total rows. Supports a single waiter.

    A request that exceeds the row limit by itself runs alone.
    """

    requests: int
    rows: int
    _taken: int = 0
    _taken_rows: int = 0
    _given: asyncio.Event = field(default_factory=asyncio.Event)

    async def take(self, rows: int) -> None:
        """Wait until a request with `rows` rows fits in the window."""
        while self._taken and (self._taken >= self.requests or self._taken_rows + rows > self.rows):
            self._given.clear()
            await self._given.wait()
        self._taken += 1
        self._taken_rows += rows

    def give(self, rows: int) -> None:
        self._taken -= 1
        self._taken_rows -= rows
        self._given.set()


async def ordered(
    requests: AsyncIterator[Request],
    answer: Callable[[Request], Coroutine[Any, Any, Answer]],
    room: Room,
    rows_of: Callable[[Request], int] = lambda _: 1,
) -> AsyncGenerator[Answer, None]:
    """Run `handle` on requests concurrently and yield the responses in order.

    Handlers start in request order, and reading pauses while the window is full. An exception is
    raised in place of its response and cancels the remaining handlers.
    """
    under_way: asyncio.Queue[tuple[asyncio.Task[Answer], int] | None] = asyncio.Queue()

    async def read() -> None:
        try:
            async for request in requests:
                rows = rows_of(request)
                await room.take(rows)
                under_way.put_nowait((asyncio.create_task(answer(request)), rows))
        finally:
            under_way.put_nowait(None)

    reader = asyncio.create_task(read())
    task: asyncio.Task[Answer] | None = None
    try:
        while (first := await under_way.get()) is not None:
            task, rows = first
            yield await task
            room.give(rows)
        await reader
    finally:
        await _cancel(reader)
        if task is not None:
            await _cancel(task)
        while not under_way.empty():
            rest = under_way.get_nowait()
            if rest is not None:
                await _cancel(rest[0])


async def _cancel(task: asyncio.Task[Any]) -> None:
    """Cancel a task, wait for it and discard its exception."""
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
