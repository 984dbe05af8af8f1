"""A client's watchers share one `WatchMany` stream."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.api.v1 import events_pb2
from raftalloc.client.batching import watch_mux
from raftalloc.client.client import Client
from raftalloc.errors import Compacted, InvalidRequest, Unavailable
from tests.client.conftest import fail_with
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tests.conftest import Run

WATCH = "Events/Watch"
MANY = "Events/WatchMany"


class FakeEvents:
    """Handlers for `WatchMany` and `Watch` over one event log.

    `received` holds every `WatchMany` request, and `agents` the current stream's filters.
    `open` and `open_dedicated` count the streams of each kind.
    """

    def __init__(self) -> None:
        self.index = 10
        self.open = self.open_dedicated = 0
        self.log: list[events_pb2.Event] = []
        self.received: list[Any] = []
        self.agents: list[str] = []
        self._outgoing: asyncio.Queue[Any] = asyncio.Queue()

    async def watch_many(self, requests: Any, context: Any) -> AsyncIterator[Any]:
        self.open += 1
        self.agents, self._outgoing = [], asyncio.Queue()
        reading = asyncio.create_task(self._read(requests))
        try:
            while True:
                item = await self._outgoing.get()
                if isinstance(item, Exception):
                    await fail_with(context, item)
                yield item
        finally:
            self.open -= 1
            reading.cancel()

    async def _read(self, requests: Any) -> None:
        async for request in requests:
            self.received.append(request)
            self.agents += [each.agent_id for each in request.added]
            self.emit()

    def emit(self, *agents: str) -> None:
        """Append an entry with one event per agent."""
        self.index += 1
        entry_events = [
            events_pb2.Event(index=self.index, sequence=row, agent_id=agent)
            for row, agent in enumerate(agents)
        ]
        self.log += entry_events
        events = [
            events_pb2.WatchManyResponse.Passed(
                event=event,
                filters=[row for row, agent in enumerate(self.agents) if agent == event.agent_id],
            )
            for event in entry_events
        ]
        self._outgoing.put_nowait(
            events_pb2.WatchManyResponse(events=events, index=self.index, filters=len(self.agents))
        )

    async def watch(self, request: Any, context: Any) -> AsyncIterator[Any]:
        self.open_dedicated += 1
        try:
            events = [
                each
                for each in self.log
                if each.index >= request.from_index and each.agent_id == request.filter.agent_id
            ]
            yield events_pb2.WatchResponse(events=events, index=self.index)
            await asyncio.sleep(60)
        finally:
            self.open_dedicated -= 1

    def fail(self, error: Exception) -> None:
        """End the stream with this error."""
        self._outgoing.put_nowait(error)


class Watcher:
    """Collects the (index, agent) of each event in `seen`."""

    def __init__(self, client: Client, agent: str, from_index: int = 0, **options: Any) -> None:
        self.seen: list[tuple[int, str]] = []
        self.index = 0
        wanted = events_pb2.EventFilter(agent_id=agent)
        request = events_pb2.WatchRequest(from_index=from_index, filter=wanted)
        self.stream = client.events.watch(request, **options)
        self.task = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        async with contextlib.aclosing(self.stream) as stream:
            async for response in stream:
                self.index = response.index
                self.seen += [(each.index, each.agent_id) for each in response.events]

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


async def wait_registered(*watchers: Watcher) -> None:
    await until(lambda: all(each.index for each in watchers))


def test_watchers_share_one_stream_until_the_last_leaves(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        service = FakeEvents()
        async with replicas(1) as cluster, Client([cluster[0].address]) as client:
            cluster[0].handlers[MANY] = service.watch_many
            names = [f"a{row}" for row in range(50)]
            watchers = [Watcher(client, name) for name in names]
            await wait_registered(*watchers)
            assert [[each.agent_id for each in request.added] for request in service.received] == [
                names
            ]
            duplicate = Watcher(client, "a3")
            await wait_registered(duplicate)
            start_index = service.index
            service.emit("a3", "a4", "a3")
            await until(lambda: duplicate.seen and watchers[4].seen)
            assert watchers[3].seen == duplicate.seen == [(start_index + 1, "a3")] * 2
            assert watchers[4].seen == [(start_index + 1, "a4")]
            await watchers[3].stop()
            await until(lambda: list(service.received[-1].dropped) == [3])
            assert service.open == 1
            for each in (*watchers, duplicate):
                await each.stop()
            await until(lambda: not service.open)
            later = Watcher(client, "a5")
            await wait_registered(later)
            assert service.agents == ["a5"]
            await later.stop()

    run(scenario())


def test_broken_stream_resumes_after_the_last_index(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        service = FakeEvents()
        async with (
            replicas(2) as cluster,
            Client([each.address for each in cluster]) as client,
        ):
            for each in cluster:
                each.handlers[MANY] = service.watch_many
            old = [Watcher(client, name) for name in ("a", "b")]
            await wait_registered(*old)
            service.emit("b")
            await until(lambda: old[1].seen)
            index, received = service.index, len(service.received)
            service.fail(Unavailable("gone"))
            await until(lambda: not service.open)
            new = Watcher(client, "c")
            await wait_registered(new)
            first, second = service.received[received:]
            assert (first.from_index, len(first.added)) == (index + 1, 2)
            assert (second.from_index, [each.agent_id for each in second.added]) == (0, ["c"])
            service.emit("a", "b", "c")
            await until(lambda: all(each.seen for each in (*old, new)))
            assert [len(each.seen) for each in (*old, new)] == [1, 2, 1]
            for each in (*old, new):
                await each.stop()

    run(scenario())


def test_watcher_catches_up_on_a_dedicated_stream(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        service = FakeEvents()
        for agent in "abcab":
            service.emit(agent)
        async with replicas(1) as cluster, Client([cluster[0].address]) as client:
            cluster[0].handlers |= {MANY: service.watch_many, WATCH: service.watch}
            watchers = [Watcher(client, "a", from_index) for from_index in (1, 12, 16)]
            await wait_registered(*watchers)
            await until(lambda: len(cluster[0].requests(WATCH)) == 3 and not service.open_dedicated)
            service.emit("b", "a")
            await until(lambda: all(each.index == service.index for each in watchers))
            of_a = [(each.index, "a") for each in service.log if each.agent_id == "a"]
            assert [each.seen for each in watchers] == [of_a, of_a[1:], of_a[2:]]
            ahead = Watcher(client, "b", service.index + 3)
            await wait_registered(ahead)
            for _ in range(3):
                service.emit("b")
            await until(lambda: len(ahead.seen) == 2)
            assert ahead.seen[0][0] == service.index - 1
            assert (service.open, len(cluster[0].requests(WATCH))) == (1, 3)
            for each in (*watchers, ahead):
                await each.stop()

    run(scenario())


def test_slow_watcher_is_evicted_without_delaying_others(
    run: Run, replicas: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_mux, "UNREAD_EVENTS_MAX", 3)

    async def scenario() -> None:
        service = FakeEvents()
        async with replicas(1) as cluster, Client([cluster[0].address]) as client:
            cluster[0].handlers |= {MANY: service.watch_many, WATCH: service.watch}
            quick = Watcher(client, "a")
            await wait_registered(quick)
            request = events_pb2.WatchRequest(filter=events_pb2.EventFilter(agent_id="a"))
            async with contextlib.aclosing(client.events.watch(request)) as slow:
                start_index = (await anext(slow)).index
                for _ in range(5):
                    service.emit("a")
                    await until(lambda: quick.index == service.index)
                await until(lambda: list(service.received[-1].dropped) == [1])
                assert len(quick.seen) == 5
                kept, missed = await anext(slow), await anext(slow)
                assert (len(kept.events), kept.events[0].index) == (3, start_index + 1)
                assert [*kept.events, *missed.events] == service.log
                service.emit("a")
                while not (later := await anext(slow)).events:
                    assert later.index <= service.index
                assert [each.index for each in later.events] == [service.index]
                await until(lambda: not service.open_dedicated)
                assert service.open == 1
            await quick.stop()

    run(scenario())


def test_stream_with_many_watchers_moves_to_a_follower(
    run: Run, replicas: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_mux, "LEADER_WATCHERS_MAX", 2)

    async def history(request: Any, context: Any) -> Any:
        return events_pb2.HistoryResponse()

    async def scenario() -> None:
        async with replicas(2) as cluster, Client([each.address for each in cluster]) as client:
            service = [FakeEvents(), FakeEvents()]
            for replica, fake in zip(cluster, service, strict=True):
                replica.handlers |= {MANY: fake.watch_many, "Events/History": history}
                replica.leader = cluster[0].address
            await client.events.history(events_pb2.HistoryRequest(agent_id="a"))
            few = [Watcher(client, "a"), Watcher(client, "b")]
            await wait_registered(*few)
            assert [each.open for each in service] == [1, 0]
            index = service[0].index
            service[1].index = index + 1
            third = Watcher(client, "c")
            await until(lambda: service[1].received and not service[0].open)
            assert (service[1].received[0].from_index, len(service[1].received[0].added)) == (
                index + 2,
                3,
            )
            service[1].emit("a", "b", "c")
            await until(lambda: all(each.seen for each in (*few, third)))
            for each in (*few, third):
                assert len(each.seen) == 1
                await each.stop()

    run(scenario())


async def echo_start_index(request: Any, context: Any) -> AsyncIterator[Any]:
    """Handle `Watch` with one event at the requested start index."""
    yield events_pb2.WatchResponse(
        events=[events_pb2.Event(index=request.from_index, agent_id="alone")],
        index=request.from_index + 1,
    )
    await asyncio.sleep(60)


def test_older_replica_gets_one_stream_per_watcher(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(1) as cluster, Client([cluster[0].address]) as client:
            cluster[0].handlers[WATCH] = echo_start_index
            watchers = [Watcher(client, name) for name in ("a", "b")]
            await until(lambda: all(each.seen for each in watchers))
            received = {
                each.filter.agent_id: each.from_index for each in cluster[0].requests(WATCH)
            }
            assert received == {"a": 0, "b": 0}
            for each in watchers:
                await each.stop()

    run(scenario())


@pytest.mark.parametrize("error", [InvalidRequest("added[1].types", "no"), Compacted(1, 40)])
def test_rejection_fails_new_watchers_first(run: Run, replicas: Any, error: Exception) -> None:
    async def scenario() -> None:
        async def reject(request: Any, context: Any) -> AsyncIterator[Any]:
            await fail_with(context, error)
            yield

        service = FakeEvents()
        async with replicas(1) as cluster, Client([cluster[0].address]) as client:
            cluster[0].handlers |= {MANY: service.watch_many, WATCH: reject}
            old = Watcher(client, "old")
            await wait_registered(old)
            service.emit = lambda *_: service.fail(error)  # type: ignore[method-assign]
            new = Watcher(client, "new")
            with pytest.raises(type(error)):
                await new.task
            with pytest.raises(type(error)):
                await old.task
            assert [each.from_index for each in cluster[0].requests(WATCH)] == [0, old.index + 1]

    run(scenario())


@pytest.mark.slow
def test_new_and_existing_watchers_leave_a_silent_replica(
    run: Run, replicas: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with replicas(2) as cluster, Client([each.address for each in cluster]) as client:
            service = [FakeEvents(), FakeEvents()]
            for replica, fake in zip(cluster, service, strict=True):
                replica.handlers[MANY] = fake.watch_many
            old = Watcher(client, "a")
            await wait_registered(old)
            client._router.set_leader(cluster[1].address)
            new = Watcher(client, "b")
            await wait_registered(new)
            assert [each.agents for each in service] == [["a"], ["b"]]
            monkeypatch.setattr(watch_mux, "IDLE_TIMEOUT_S", 0.2)
            service[0].emit("a")
            await until(lambda: service[1].agents == ["a"])
            await old.stop()
            await new.stop()

    run(scenario())


@pytest.mark.slow
def test_each_watcher_has_its_own_timeout(run: Run, replicas: Any) -> None:
    async def scenario() -> None:
        async with replicas(1) as cluster, Client([cluster[0].address], timeout=60) as client:
            service = FakeEvents()
            cluster[0].handlers[MANY] = service.watch_many
            short_timeout, long_timeout = Watcher(client, "a", timeout=0.2), Watcher(client, "b")
            await wait_registered(short_timeout, long_timeout)
            await cluster[0].stop()
            with pytest.raises(Unavailable):
                await short_timeout.task
            assert not long_timeout.task.done()
        with pytest.raises(Unavailable, match="the client is closed"):
            await long_timeout.task

    run(scenario())
