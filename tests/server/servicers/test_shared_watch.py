"""Watchers that share a client's stream receive the same events as separate watches would."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from raftalloc.api.v1 import events_pb2
from raftalloc.client.client import Client
from raftalloc.errors import InvalidRequest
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
                assert streams(cluster) == 1
                for each in watchers:
                    await each.check(writer)
                    await each.stop()
                assert sum(len(each.events) for each in watchers) > 100
                await until(lambda: not streams(cluster))

    run(scenario(), timeout=60)


@pytest.mark.slow
def test_invalid_filter_fails_only_its_own_watcher(tmp_path, run, free_ports):
    async def scenario():
        async with running_cluster(tmp_path, free_ports) as cluster:
            leader = await cluster.leader()
            await register(leader.transport)
            async with Client([leader.address]) as client:
                valid = [Watcher(client, agent_id=agent) for agent in AGENTS]
                await until(lambda: all(each.index for each in valid))
                invalid = Watcher(client, types=["Grnted"])
                with pytest.raises(InvalidRequest, match=r"filter\.types: .*Granted"):
                    await invalid.task
                await grant(client, AGENTS[3])
                await until(lambda: valid[3].events)
                assert streams(cluster) == 1
                # The error does not identify the filter, so these fall back to separate streams, then rejoin.
                invalid, new = (
                    Watcher(client, types=["Grnted"]),
                    [Watcher(client) for _ in range(5)],
                )
                with pytest.raises(InvalidRequest):
                    await invalid.task
                await until(lambda: all(each.index for each in new))
                await grant(client, AGENTS[3])
                await until(lambda: all(each.events for each in new))
                await until(lambda: streams(cluster) == 1)
                valid += new
                for each in valid:
                    await each.check(client)
                    await each.stop()

    run(scenario())
