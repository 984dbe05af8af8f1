"""Watches, and how they resume after a failure."""

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.api.v1 import events_pb2
from raftalloc.client.client import Client
from raftalloc.errors import Compacted, Overloaded, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from tests.conftest import Run

WATCH = "Events/Watch"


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
