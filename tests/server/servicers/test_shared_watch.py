"""Many watches on one client, and many filters on one `WatchMany` stream, receive exactly their events."""

import asyncio
import contextlib

import grpc
import pytest

from raftalloc.api.v1 import events_pb2, events_pb2_grpc
from raftalloc.client.client import Client
from tests.server.support.calls import allocate_request, register
from tests.server.support.cluster import InProcessCluster, running_cluster
from tools.support.choices import SeededRandom
from tools.support.waiting import until

AGENTS = [f"agent_{row}" for row in range(12)]


class Watcher:
    """Collects the events of one watch, which covers the indexes after `began`."""

    def __init__(self, client: Client, from_index: int = 0, **filters: object) -> None:
        self.from_index = from_index
        self.filter = events_pb2.EventFilter(**filters)
        self.events: list[events_pb2.Event] = []
        self.began = self.index = max(0, from_index - 1)
        self.task = asyncio.create_task(self._watch(client))

    async def _watch(self, client: Client) -> None:
        request = events_pb2.WatchRequest(from_index=self.from_index, filter=self.filter)
        async with contextlib.aclosing(client.events.watch(request)) as stream:
            async for response in stream:
                first = response.events[0].index - 1 if response.events else response.index
                self.began = self.began or first
                assert response.index >= self.index
                self.index = response.index
                self.events += response.events

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)

    async def check(self, client: Client) -> None:
        """Compare the received events with the log."""
        page = events_pb2.ReadRequest(
            from_index=self.began + 1, page_size=1_000, filter=self.filter
        )
        expected = (await client.events.read(page)).events
        assert self.events == [each for each in expected if each.index <= self.index]


async def grant(client: Client, agent: str) -> int:
    """Allocate, and return the log index."""
    request = allocate_request(agent_id=agent, resources={"cpu": 1})
    return (await client.allocator.allocate(request)).index


def streams(cluster: InProcessCluster) -> int:
    """Count the open watch streams."""
    return sum(each.replica._watches.watchers for each in cluster.members)


@pytest.mark.slow
def test_each_event_is_delivered_once_across_a_failover(tmp_path, run, free_ports):
    rng = SeededRandom(5)

    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            addresses = [member.address for member in cluster.members]
            async with Client(addresses) as client, Client(addresses) as writer:
                await register((await cluster.leader()).transport)
                watchers = [Watcher(client, agent_id=agent) for agent in AGENTS]
                watchers += [Watcher(client), Watcher(client, types=["Granted"])]
                await until(lambda: all(each.index for each in watchers))
                for step in range(60):
                    if step == 30:
                        leader = await cluster.leader()
                        cluster.members.remove(leader)
                        await leader.close()
                    index = await grant(writer, rng.choice(AGENTS))
                    if step % 7 == 0:
                        watchers.append(Watcher(client, agent_id=rng.choice(AGENTS)))
                    if step % 9 == 0:
                        from_index = rng.choice(range(1, index + 3))
                        watchers.append(Watcher(client, from_index, agent_id=rng.choice(AGENTS)))
                    if step % 10 == 9:
                        await watchers.pop(rng.choice(range(len(AGENTS)))).stop()
                        watchers.append(Watcher(client, types=["Granted", "Ended"]))
                await until(lambda: all(each.index > index for each in watchers))
                await until(lambda: streams(cluster) == len(watchers))
                for each in watchers:
                    await each.check(writer)
                    await each.stop()
                assert sum(len(each.events) for each in watchers) > 100
                await until(lambda: not streams(cluster))

    run(scenario(), timeout=60)


@pytest.mark.slow
def test_filters_of_one_stream_can_be_added_and_dropped(tmp_path, run, free_ports):
    async def change(call, filters_after, agents, dropped=()):
        added = [events_pb2.EventFilter(agent_id=each, types=["Granted"]) for each in agents]
        await call.write(events_pb2.WatchManyRequest(added=added, dropped=dropped))
        while (await call.read()).filters < filters_after:
            pass

    async def next_match(call):
        while not (events := (await call.read()).events):
            pass
        (passed,) = events
        return passed.event.index, sorted(passed.filters)

    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            leader = await cluster.leader()
            await register(leader.transport)
            async with (
                Client([leader.address]) as client,
                grpc.aio.insecure_channel(leader.address) as channel,
            ):
                call = events_pb2_grpc.EventsStub(channel).WatchMany()
                await change(call, 3, ["a", "b", "a"])
                await grant(client, "unwatched")
                assert (await grant(client, "a"), [0, 2]) == await next_match(call)
                await change(call, 4, ["c"], dropped=[0, 1])
                await grant(client, "b")
                assert (await grant(client, "a"), [2]) == await next_match(call)
                assert (await grant(client, "c"), [3]) == await next_match(call)
                assert streams(cluster) == 1
                await call.write(events_pb2.WatchManyRequest(added=[{"types": ["Grnted"]}]))
                with pytest.raises(grpc.aio.AioRpcError, match=r"types: .*Granted") as raised:
                    await next_match(call)
                assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
                await until(lambda: not streams(cluster))

    run(scenario())
