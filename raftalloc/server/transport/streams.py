"""Requests as they come, answers in their order, a bounded number under way."""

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
    """What may be under way at a time: so many requests, and so many rows in all of them. One waits for it.

    A request that has more rows than that by itself goes alone.
    """

    requests: int
    rows: int
    _taken: int = 0
    _taken_rows: int = 0
    _given: asyncio.Event = field(default_factory=asyncio.Event)

    async def take(self, rows: int) -> None:
        """Wait until there is room for a request of so many rows."""
        while self._taken and (self._taken >= self.requests or self._taken_rows + rows > self.rows):
            self._given.clear()
            await self._given.wait()
        self._taken += 1
        self._taken_rows += rows

    def give(self, rows: int) -> None:
        """It is answered."""
        self._taken -= 1
        self._taken_rows -= rows
        self._given.set()


async def ordered(
    requests: AsyncIterator[Request],
    answer: Callable[[Request], Coroutine[Any, Any, Answer]],
    room: Room,
    rows_of: Callable[[Request], int] = lambda _: 1,
) -> AsyncGenerator[Answer, None]:
    """Answer each request by `answer`, as many at a time as there is room for; then reading pauses.

    Work on them begins in their order. An exception comes out where its answer would have, and ends the rest.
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
    """End a task, and take what it raised, if nobody has."""
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
