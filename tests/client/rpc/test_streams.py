"""Watches and allocation streams, and how they resume after a failure."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.api.v1 import allocator_pb2, events_pb2, types_pb2
from raftalloc.client.batching.pipeline import MESSAGES_MAX, REQUESTS_IN_FLIGHT_MAX
from raftalloc.client.client import Client
from raftalloc.errors import Compacted, InvalidRequest, Overloaded, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from tests.conftest import Run

WATCH = "Events/Watch"
STREAM = "Allocator/AllocateStream"


def addresses(cluster: list[Any]) -> list[str]:
    return [replica.address for replica in cluster]


def event(index: int, sequence: int) -> events_pb2.Event:
    return events_pb2.Event(index=index, sequence=sequence, type="Granted")


async def first_events(count: int, client: Client, request: events_pb2.WatchRequest) -> list[Any]:
    """Return the (index, sequence) of the first `count` events."""
    seen: list[Any] = []
    async with contextlib.aclosing(client.events.watch(request)) as stream:
        async for response in stream:
            seen += [(each.index, each.sequence) for each in response.events]
            if len(seen) >= count:
                return seen
    raise AssertionError("the stream ended")


@pytest.mark.parametrize("error", [Unavailable("gone"), Overloaded("too slow")])
def test_watch_resumes_after_the_last_delivered_event(
    run: Run, replicas: Any, fail: Callable[..., Any], error: Exception
) -> None:
    async def scenario() -> None:
        async def breaks_within_an_entry(request: Any, context: Any) -> AsyncIterator[Any]:
            yield events_pb2.WatchResponse(events=[event(4, 0)], index=4)
            yield events_pb2.WatchResponse(events=[event(5, 0), event(5, 1)], index=4)
            await fail(context, error)

        async def resumed(request: Any, context: Any) -> AsyncIterator[Any]:
            events = [event(5, each) for each in range(3)]
            yield events_pb2.WatchResponse(events=events, index=5)
            await asyncio.sleep(60)

        async with replicas(2) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[WATCH] = breaks_within_an_entry
            cluster[1].handlers[WATCH] = resumed
            if isinstance(error, Overloaded):  # The same replica is retried.
                cluster[0].handlers[WATCH] = _in_sequence(breaks_within_an_entry, resumed)
            seen = await first_events(4, client, events_pb2.WatchRequest(from_index=3))
            assert seen == [(4, 0), (5, 0), (5, 1), (5, 2)]
            received = cluster[0].requests(WATCH) + cluster[1].requests(WATCH)
            assert [request.from_index for request in received] == [3, 5]

    run(scenario())


def _in_sequence(*handlers: Any) -> Any:
    remaining = list(handlers)

    async def handler(request: Any, context: Any) -> AsyncIterator[Any]:
        async for each in remaining.pop(0)(request, context):
            yield each

    return handler


def test_compacted_watch_reports_the_lowest_index(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        async def compacted(request: Any, context: Any) -> AsyncIterator[Any]:
            await fail(context, Compacted(1, 40))
            yield

        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[WATCH] = compacted
            with pytest.raises(Compacted) as caught:
                await first_events(1, client, events_pb2.WatchRequest(from_index=1))
            assert caught.value.lowest_index == 40

    run(scenario())


async def echo(requests: Any, context: Any) -> AsyncIterator[Any]:
    """Grant each request an allocation whose ID is the request's agent ID."""
    async for request in requests:
        if request.HasField("columns"):
            yield allocator_pb2.AllocateResponse(columns=echo_columns(request.columns))
        else:
            yield granted(request)


def granted(request: allocator_pb2.AllocateRequest) -> allocator_pb2.AllocateResponse:
    allocation = types_pb2.Allocation(id=int(request.agent_id))
    return allocator_pb2.AllocateResponse(granted=allocator_pb2.Granted(allocations=[allocation]))


def echo_columns(request: allocator_pb2.ApplyRequest) -> allocator_pb2.ApplyResponse:
    forms = [request.forms[form - 1] for form in request.form]
    others = [
        allocator_pb2.RowOutcome(row=row, allocate=granted(form)) for row, form in enumerate(forms)
    ]
    return allocator_pb2.ApplyResponse(place=[-1] * len(forms), others=others)


async def numbered(count: int, *, members: int = 1) -> AsyncIterator[allocator_pb2.AllocateRequest]:
    """Yield requests for agents "1" to `count`. Those with several members are not batched."""
    for number in range(1, count + 1):
        yield allocator_pb2.AllocateRequest(agent_id=str(number), count=members)


@pytest.mark.slow
def test_stream_responds_in_order(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[STREAM] = echo
            count = 2 * REQUESTS_IN_FLIGHT_MAX
            stream = client.allocator.allocate_stream(numbered(count))
            ids = [response.granted.allocations[0].id async for response in stream]
            assert ids == list(range(1, count + 1))

    run(scenario())


@pytest.mark.slow
def test_stream_batches_requests_and_bounds_messages_in_flight(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        received: list[Any] = []
        window_full = asyncio.Event()

        async def late(requests: Any, context: Any) -> AsyncIterator[Any]:
            async def read() -> None:
                async for request in requests:
                    received.append(request)
                    if len(received) == MESSAGES_MAX:
                        window_full.set()

            reading = asyncio.create_task(read())
            await window_full.wait()
            await asyncio.sleep(0.05)
            assert len(received) == MESSAGES_MAX
            done = 0
            while done < len(received) or not reading.done():
                if done < len(received):
                    yield await anext(echo(_single(received[done]), context))
                    done += 1
                await asyncio.sleep(0)

        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[STREAM] = late
            count = 2 * REQUESTS_IN_FLIGHT_MAX
            stream = client.allocator.allocate_stream(numbered(count))
            ids = [response.granted.allocations[0].id async for response in stream]
            assert ids == list(range(1, count + 1))
            assert len(received) < count / 100
            keys = [
                name
                for each in received
                for name in zip(each.columns.session, each.columns.sequence, strict=True)
            ]
            assert len(dict.fromkeys(keys)) == count

    run(scenario())


@pytest.mark.slow
def test_older_replica_gets_individual_requests(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        async def older(requests: Any, context: Any) -> AsyncIterator[Any]:
            async for request in requests:
                if request.HasField("columns"):
                    await fail(context, InvalidRequest("field 17", "is not known"))
                yield granted(request)

        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[STREAM] = older
            stream = client.allocator.allocate_stream(numbered(3_000))
            ids = [response.granted.allocations[0].id async for response in stream]
            assert ids == list(range(1, 3_001))
            columns = client.allocator.apply_stream(_single(allocator_pb2.ApplyRequest(form=[0])))
            with pytest.raises(InvalidRequest, match="field 17"):
                await anext(columns)

    run(scenario())


def test_invalid_request_raises_in_place_of_its_response(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async def reject_third(requests: Any, context: Any) -> AsyncIterator[Any]:
            async for request in requests:
                response = echo_columns(request.columns)
                response.others[2].failure.error = "InvalidRequest"
                response.others[2].failure.rejection.field = "resources.cpu"
                yield allocator_pb2.AllocateResponse(columns=response)

        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[STREAM] = reject_third
            stream = client.allocator.allocate_stream(numbered(5))
            ids = [(await anext(stream)).granted.allocations[0].id for _ in range(2)]
            assert ids == [1, 2]
            with pytest.raises(InvalidRequest, match=r"resources\.cpu"):
                await anext(stream)

    run(scenario())


def test_resent_batches_keep_their_sequence_numbers(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        received: list[Any] = []

        async def failing(requests: Any, context: Any) -> AsyncIterator[Any]:
            async for request in requests:
                received.append(request)
                if len(received) == 2:
                    await fail(context, Unavailable("gone"))
                yield await anext(echo(_single(request), context))

        async def messages() -> AsyncIterator[allocator_pb2.ApplyRequest]:
            for first in (1, 3, 5):
                forms = [each async for each in numbered(first + 1)]
                yield allocator_pb2.ApplyRequest(forms=forms, form=[first, first + 1])

        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[STREAM] = failing
            found = [each async for each in client.allocator.apply_stream(messages())]
            ids = [
                [other.allocate.granted.allocations[0].id for other in each.others]
                for each in found
            ]
            assert ids == [[1, 2], [3, 4], [5, 6]]
            assert received[2] == received[1]
            assert [list(each.columns.sequence) for each in received] == [
                [1, 2],
                [3, 4],
                [3, 4],
                [5, 6],
            ]

    run(scenario())


def test_broken_stream_resends_only_unacknowledged_requests(
    run: Run, replicas: Any, fail: Callable[..., Any]
) -> None:
    async def scenario() -> None:
        received: list[list[Any]] = [[], []]

        async def failing(requests: Any, context: Any) -> AsyncIterator[Any]:
            async for request in requests:
                received[0].append(request)
                if len(received[0]) == 5:
                    await fail(context, Unavailable("gone"))
                if len(received[0]) <= 3:
                    yield await anext(echo(_single(request), context))

        async def resumed(requests: Any, context: Any) -> AsyncIterator[Any]:
            async for request in requests:
                received[1].append(request)
                yield await anext(echo(_single(request), context))

        async with replicas(2) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[STREAM] = failing
            cluster[1].handlers[STREAM] = resumed
            stream = client.allocator.allocate_stream(numbered(8, members=2))
            ids = [response.granted.allocations[0].id async for response in stream]
            assert ids == list(range(1, 9))
            assert received[1][:2] == received[0][3:5]
            assert len(received[1]) == 5

    run(scenario())


async def _single(request: Any) -> AsyncIterator[Any]:
    yield request


def test_input_error_is_raised_after_earlier_responses(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async def three_then_error() -> AsyncIterator[allocator_pb2.AllocateRequest]:
            async for request in numbered(3):
                yield request
            raise RuntimeError("out of work")

        async with replicas(1) as cluster, Client(addresses(cluster)) as client:
            cluster[0].handlers[STREAM] = echo
            stream = client.allocator.allocate_stream(three_then_error())
            for number in (1, 2, 3):
                assert (await anext(stream)).granted.allocations[0].id == number
            with pytest.raises(RuntimeError, match="out of work"):
                await anext(stream)

    run(scenario())
