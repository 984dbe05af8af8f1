"""Concurrent `Get` calls are batched without changing their results."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.batching.reads import ReadBatcher
from raftalloc.client.batching.writes import BATCHES_IN_FLIGHT_MAX
from raftalloc.errors import Unavailable

if TYPE_CHECKING:
    from tests.conftest import Run

ENDED = 1_000
"""Allocations from this ID onwards have ended, so batch responses omit them."""


class Replica:
    """Responds while `unblocked` is set, and records the IDs of each call in `received`."""

    def __init__(self) -> None:
        self.received: list[list[int]] = []
        self.unblocked = asyncio.Event()
        self.unblocked.set()
        self.error: Exception | None = None
        self.cancelled: list[list[int]] = []

    async def get(self, request: allocator_pb2.GetRequest) -> allocator_pb2.GetResponse:
        self.received.append([*request.ids] or [request.id])
        try:
            await self.unblocked.wait()
        except asyncio.CancelledError:
            self.cancelled.append(self.received[-1])
            raise
        if self.error:
            raise self.error
        if not request.ids:
            return allocator_pb2.GetResponse(allocation=allocation(request.id))
        columns = allocator_pb2.AllocationColumns(
            id=request.ids,
            holding=[int(number < ENDED) for number in request.ids],
            holdings=[allocator_pb2.AllocationColumns.Holding()],
        )
        return allocator_pb2.GetResponse(columns=columns)


def allocation(number: int) -> types_pb2.Allocation:
    ended = types_pb2.Allocation.STATE_ENDED
    state = ended if number >= ENDED else types_pb2.Allocation.STATE_LIVE
    return types_pb2.Allocation(id=number, state=state)


def start_reads(batcher: ReadBatcher, *ids: int) -> list[asyncio.Task[allocator_pb2.GetResponse]]:
    return [asyncio.create_task(batcher.get(allocator_pb2.GetRequest(id=number))) for number in ids]


async def flush() -> None:
    """Run the event loop until pending calls have been sent."""
    for _ in range(5):
        await asyncio.sleep(0)


async def results(tasks: list[asyncio.Task[allocator_pb2.GetResponse]]) -> list[object]:
    return [each.allocation for each in await asyncio.gather(*tasks)]


def test_concurrent_reads_share_one_call(run: Run):
    async def scenario() -> None:
        replica = Replica()
        batcher = ReadBatcher(replica.get)
        assert await results(start_reads(batcher, 7)) == [allocation(7)]
        ids = [3, 4, ENDED, 3]
        assert await results(start_reads(batcher, *ids)) == [allocation(number) for number in ids]
        assert replica.received == [[7], ids, [ENDED]], "an ended allocation needs its own call"

    run(scenario())


def test_read_never_joins_a_call_already_sent(run: Run):
    async def scenario() -> None:
        replica = Replica()
        replica.unblocked.clear()
        batcher = ReadBatcher(replica.get)
        tasks = []
        for number in range(1, 11):  # One read per loop iteration.
            tasks += start_reads(batcher, number)
            await flush()
        assert replica.received == [[number] for number in range(1, BATCHES_IN_FLIGHT_MAX + 1)]
        replica.unblocked.set()
        assert await results(tasks) == [allocation(number) for number in range(1, 11)]
        assert replica.received[BATCHES_IN_FLIGHT_MAX:] == [[*range(BATCHES_IN_FLIGHT_MAX + 1, 11)]]

    run(scenario())


def test_error_fails_the_whole_batch_but_not_later_reads(run: Run):
    async def scenario() -> None:
        replica = Replica()
        replica.error = Unavailable("gone")
        batcher = ReadBatcher(replica.get)
        for ids in ((1,), (1, 2, 3), (4,)):
            errors = await asyncio.gather(*start_reads(batcher, *ids), return_exceptions=True)
            assert errors == [replica.error] * len(ids)
        replica.error = None
        assert await results(start_reads(batcher, 1, 2)) == [allocation(1), allocation(2)]

    run(scenario())


@pytest.mark.parametrize("count", [1, 3])
def test_call_is_cancelled_with_its_last_reader(run: Run, count: int):
    async def scenario() -> None:
        replica = Replica()
        replica.unblocked.clear()
        batcher = ReadBatcher(replica.get)
        tasks = start_reads(batcher, *range(1, count + 1))
        await flush()
        for task in tasks[1:]:
            task.cancel()
        await flush()
        assert replica.cancelled == [], "one reader is still waiting"
        tasks[0].cancel()
        await asyncio.wait(tasks)
        await flush()
        assert replica.cancelled == [[*range(1, count + 1)]]
        replica.unblocked.set()
        assert await results(start_reads(batcher, 5, 6)) == [allocation(5), allocation(6)]

    run(scenario())
