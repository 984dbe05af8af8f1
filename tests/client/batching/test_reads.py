"""Gets that are made at the same time go as one, and nobody notices."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.client.batching.reads import ReadBatcher
from raftalloc.client.batching.writes import BATCHES_IN_FLIGHT_MAX
from raftalloc.errors import InvalidRequest, Unavailable

if TYPE_CHECKING:
    from tests.conftest import Run

ENDED = 1_000
"""From this id on allocations have ended: columns do not have them."""


class Replica:
    """Answers when it is told to. `asked`: the ids of each call."""

    def __init__(self) -> None:
        self.asked: list[list[int]] = []
        self.answers = asyncio.Event()
        self.answers.set()
        self.error: Exception | None = None
        self.knows_many = True
        self.given_up: list[list[int]] = []

    async def get(self, request: allocator_pb2.GetRequest) -> allocator_pb2.GetResponse:
        self.asked.append([*request.ids] or [request.id])
        try:
            await self.answers.wait()
        except asyncio.CancelledError:
            self.given_up.append(self.asked[-1])
            raise
        if self.error:
            raise self.error
        if not request.ids:
            return allocator_pb2.GetResponse(allocation=allocation(request.id))
        if not self.knows_many:
            raise InvalidRequest("field 2", "is not known")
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


def reads(looking: ReadBatcher, *ids: int) -> list[asyncio.Task[allocator_pb2.GetResponse]]:
    return [asyncio.create_task(looking.get(allocator_pb2.GetRequest(id=number))) for number in ids]


async def turns() -> None:
    """Of the event loop, as many as it takes for a call to leave."""
    for _ in range(5):
        await asyncio.sleep(0)


async def answers(tasks: list[asyncio.Task[allocator_pb2.GetResponse]]) -> list[object]:
    return [each.allocation for each in await asyncio.gather(*tasks)]


def test_what_is_asked_together_is_one_call_and_what_is_asked_alone_its_own(run: Run):
    async def scene() -> None:
        replica = Replica()
        looking = ReadBatcher(replica.get)
        assert await answers(reads(looking, 7)) == [allocation(7)]
        ids = [3, 4, ENDED, 3]
        assert await answers(reads(looking, *ids)) == [allocation(number) for number in ids]
        assert replica.asked == [[7], ids, [ENDED]], "how it ended is asked for by itself"

    run(scene())


def test_nobody_is_answered_by_a_call_that_was_sent_before(run: Run):
    async def scene() -> None:
        replica = Replica()
        replica.answers.clear()
        looking = ReadBatcher(replica.get)
        tasks = []
        for number in range(1, 11):  # each in a turn of its own
            tasks += reads(looking, number)
            await turns()
        assert replica.asked == [[number] for number in range(1, BATCHES_IN_FLIGHT_MAX + 1)]
        replica.answers.set()
        assert await answers(tasks) == [allocation(number) for number in range(1, 11)]
        assert replica.asked[BATCHES_IN_FLIGHT_MAX:] == [[*range(BATCHES_IN_FLIGHT_MAX + 1, 11)]]

    run(scene())


def test_an_error_is_everybodys_and_the_next_call_is_made(run: Run):
    async def scene() -> None:
        replica = Replica()
        replica.error = Unavailable("gone")
        looking = ReadBatcher(replica.get)
        for ids in ((1,), (1, 2, 3), (4,)):
            found = await asyncio.gather(*reads(looking, *ids), return_exceptions=True)
            assert found == [replica.error] * len(ids)
        replica.error = None
        assert await answers(reads(looking, 1, 2)) == [allocation(1), allocation(2)]

    run(scene())


def test_an_older_replica_is_asked_one_by_one(run: Run):
    async def scene() -> None:
        replica = Replica()
        replica.knows_many = False
        looking = ReadBatcher(replica.get)
        for _ in range(2):
            assert await answers(reads(looking, 1, 2)) == [allocation(1), allocation(2)]
        assert replica.asked == [[1, 2], [1], [2], [1], [2]]

    run(scene())


@pytest.mark.parametrize("count", [1, 3])
def test_a_call_that_nobody_waits_for_is_given_up(run: Run, count: int):
    async def scene() -> None:
        replica = Replica()
        replica.answers.clear()
        looking = ReadBatcher(replica.get)
        tasks = reads(looking, *range(1, count + 1))
        await turns()
        for task in tasks[1:]:
            task.cancel()
        await turns()
        assert replica.given_up == [], "one waits"
        tasks[0].cancel()
        await asyncio.wait(tasks)
        await turns()
        assert replica.given_up == [[*range(1, count + 1)]]
        replica.answers.set()
        assert await answers(reads(looking, 5, 6)) == [allocation(5), allocation(6)]

    run(scene())
