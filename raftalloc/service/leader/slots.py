"""A concurrency limit for calls with or without a task."""

import asyncio
from collections import OrderedDict
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.service.steps import Waker


class Slots:
    """A semaphore that serves its callers in arrival order."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._holders: set[Waker] = set()
        self._waiting: OrderedDict[Waker, None] = OrderedDict()

    def enter(self, waker: Waker) -> bool:
        """Take a slot, or return False and resume the call once it has one. Always call `leave`."""
        if len(self._holders) < self._count:
            self._holders.add(waker)
            return True
        self._waiting[waker] = None
        return False

    def leave(self, waker: Waker) -> None:
        """Free a call's slot or its place in the queue, if it has either."""
        self._holders.discard(waker)
        self._waiting.pop(waker, None)
        while self._waiting and len(self._holders) < self._count:
            first, _ = self._waiting.popitem(last=False)
            if not first.done():
                self._holders.add(first)
                first.set_result(None)

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[None]:
        """Hold a slot within a block of a task."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        try:
            if not self.enter(turn):
                await turn
            yield
        finally:
            self.leave(turn)
