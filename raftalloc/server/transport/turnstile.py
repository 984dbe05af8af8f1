"""Spread a burst from many connections over event loop iterations, so that Raft keeps running."""

import asyncio
from collections import deque
from typing import Final

PER_ITERATION: Final = 16


class Turnstile:
    """Lets a fixed number of tasks through per iteration, in arrival order."""

    def __init__(self, per_iteration: int = PER_ITERATION) -> None:
        self._per_iteration = per_iteration
        self._free = per_iteration
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def wait(self) -> None:
        if self._free:
            self._free -= 1
            if not self._free:  # Refilling only now keeps the usual case cheap.
                asyncio.get_running_loop().call_soon(self._refill)
            return
        self._waiting.append(asyncio.get_running_loop().create_future())
        await self._waiting[-1]

    def _refill(self) -> None:
        self._free = self._per_iteration
        while self._free and self._waiting:
            turn = self._waiting.popleft()
            if not turn.done():
                turn.set_result(None)
                self._free -= 1
        if not self._free:
            asyncio.get_running_loop().call_soon(self._refill)
