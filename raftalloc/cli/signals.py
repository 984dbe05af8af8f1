"""Graceful SIGINT and SIGTERM handling for commands that must stop child processes."""

from __future__ import annotations

import asyncio
import signal
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Coroutine, Iterator

T = TypeVar("T")

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


@contextmanager
def ending() -> Iterator[asyncio.Event]:
    """Yield an event that is set on SIGINT or SIGTERM."""
    ended = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in SIGNALS:
        loop.add_signal_handler(number, ended.set)
    try:
        yield ended
    finally:
        for number in SIGNALS:
            loop.remove_signal_handler(number)


async def until_ended(course: Coroutine[Any, Any, T]) -> T | None:
    """Return the coroutine's result. On a signal, cancel it, await its cleanup and return None."""
    with ending() as ended:
        playing = asyncio.create_task(course)
        stopping = asyncio.create_task(ended.wait())
        await asyncio.wait((playing, stopping), return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        playing.cancel()
        await asyncio.wait((playing, stopping))
        return None if playing.cancelled() else playing.result()
