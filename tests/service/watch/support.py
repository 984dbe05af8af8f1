"""Readers and a slow store for the tests of watch streams."""

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING

from raftalloc.service.watch.streams import WatchHub
from raftalloc.service.watch.subscriptions import EventFilter
from tests.service.support.fakes import Replica
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.service.watch.streams import WatchBatch
    from raftalloc.service.watch.subscriptions import LoggedEvent

ANY = EventFilter()


def watches_of(replica: Replica, **options: int) -> WatchHub:
    return WatchHub(engine=replica.engine, store=replica.store, clock=replica.clock, **options)


class Reader:
    """Collects a stream in a task of its own."""

    def __init__(self, watches: WatchHub, from_index: int, wanted: EventFilter = ANY) -> None:
        self.batches: list[WatchBatch] = []
        self._task = asyncio.create_task(self._read(watches, from_index, wanted))

    async def _read(self, watches: WatchHub, from_index: int, wanted: EventFilter) -> None:
        async with aclosing(watches.watch(from_index, wanted)) as stream:
            async for batch in stream:
                self.batches.append(batch)

    @property
    def events(self) -> list[LoggedEvent]:
        return [match for batch in self.batches for match in batch.events]

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])

    async def fails(self) -> BaseException:
        await asyncio.wait([self._task], timeout=5)
        error = self._task.exception()
        assert error is not None
        return error


class SlowStore(MemoryStore):
    """Delays appends and reads, so that the log advances during them."""

    async def append(self, index: int, block: bytes, keys: Sequence[str]) -> None:
        await asyncio.sleep(0.001)
        await super().append(index, block, keys)

    async def read(self, from_index: int, limit: int) -> list[tuple[int, bytes]]:
        await asyncio.sleep(0.002)
        return await super().read(from_index, limit)
