"""Measure a write outage by sending small writes until one is acknowledged."""

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

INTERVAL_SECONDS: Final = 0.01
RESOLUTION: Final = 0.03
"""In a long outage, probes are this share of its length apart, so that their backlog does not prolong it."""
TIMEOUT_SECONDS: Final = 60.0


async def until_written(
    write: Callable[[int], Awaitable[bool]], since: float, *, seconds: float = TIMEOUT_SECONDS
) -> float | None:
    """Return the seconds from `since` (loop time) to the first successful write, or None on timeout.

    The writes run concurrently, so that a stuck one does not hide the recovery. All are awaited.
    """
    loop = asyncio.get_running_loop()
    acknowledged: asyncio.Future[float] = loop.create_future()

    async def attempt(number: int) -> None:
        if await write(number) and not acknowledged.done():
            acknowledged.set_result(loop.time())

    began = loop.time()
    probes: list[asyncio.Task[None]] = []
    try:
        while not acknowledged.done() and loop.time() < began + seconds:
            probes.append(asyncio.create_task(attempt(len(probes))))
            pause = max(INTERVAL_SECONDS, RESOLUTION * (loop.time() - began))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.shield(acknowledged), pause)
        await asyncio.gather(*probes)
    finally:
        for probe in probes:
            probe.cancel()
    return acknowledged.result() - since if acknowledged.done() else None
