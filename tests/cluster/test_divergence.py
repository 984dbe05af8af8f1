"""A replica whose state is not the others' any more: it is found out, serves nobody, and can be made anew."""

from __future__ import annotations

import asyncio
import dataclasses
import signal
import urllib.error
import urllib.request
from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.cli.commands.demo import collect
from raftalloc.cli.local_cluster import GroupError, LocalCluster
from raftalloc.client.client import Client
from raftalloc.core.codec import entries
from raftalloc.core.model.events import Granted
from raftalloc.errors import Unavailable
from raftalloc.storage.directory import DIVERGED
from raftalloc.storage.rocks import RocksStore
from raftalloc.system import SystemDisk

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(180)]


async def allocate(client: Client, agent_id: str) -> None:
    request = allocator_pb2.AllocateRequest(agent_id=agent_id, resources={"cpu": 10})
    assert (await client.allocator.allocate(request, timeout=20.0)).granted.allocations


async def falsify(events: Path) -> int:
    """Another grant than there was, and a chain that fits it: checksums and chain are right, only it is not so."""
    store = RocksStore(SystemDisk(), str(events))
    chain, falsified = entries.CHAIN_START, 0
    for index, data in await store.read(1, 10_000):
        block = entries.decode_block(data)
        happened = entries.decode_events(block.events)
        if not falsified and any(isinstance(item.event, Granted) for item in happened):
            falsified = index
            happened = tuple(
                dataclasses.replace(item, event=dataclasses.replace(item.event, agent_id="mallory"))
                if isinstance(item.event, Granted)
                else item
                for item in happened
            )
        packed = entries.encode_events(happened)
        chain = entries.next_chain(chain, index, block.entry, packed)
        block = dataclasses.replace(block, events=packed, chain=chain)
        await store.append(index, entries.encode_block(block), [])
    await store.close()
    return falsified


def page(group: LocalCluster, replica_id: str, path: str) -> tuple[int, str]:
    address = group.config.replica(replica_id).http
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=5) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


async def found_out(group: LocalCluster, client: Client, replica_id: str) -> str:
    """Go on until the replica says that it differs."""
    for number in range(100):
        await allocate(client, f"go-on-{number}")
        status = await group.status(replica_id)
        if status.divergence:
            return status.divergence
        await asyncio.sleep(0.2)
    raise AssertionError("nobody noticed")


def test_a_replica_whose_store_was_falsified_is_found_out_and_made_anew(tmp_path, run):
    async def story() -> None:
        async with LocalCluster.create(tmp_path, replicas=3, any_ports=True) as group:
            group.start()
            leader = await group.wait_leader()
            victim = next(each for each in group.replica_ids if each != leader)
            data = tmp_path / "data" / victim
            async with Client(group.endpoints, tls=group.tls) as client:
                node = fleet_pb2.RegisterNodeRequest(
                    node_id="n", capacity={"cpu": 100_000}, static=True
                )
                await client.fleet.register_node(node)
                for number in range(5):
                    await allocate(client, f"a{number}")
                await collect.fetch_digests(group)
                group.signal(victim, signal.SIGTERM)
                await group.wait_exited(victim)
                assert await falsify(data / "events") > 0
                group.start(victim)
                await group.wait_responsive(victim)

                why = await found_out(group, client, victim)
                assert "chain digest" in why
                assert "majority" in why
                assert page(group, victim, "/readyz")[0] == 503
                assert "has diverged" in page(group, victim, "/readyz")[1]
                metrics = page(group, victim, "/metrics")[1]
                assert "raftalloc_divergence_index 0.0" not in metrics
                assert "raftalloc_divergence_index" in metrics
                transport = group.transport(victim)
                with pytest.raises(Unavailable, match="has diverged"):
                    await transport.unary(
                        "/raftalloc.api.v1.Allocator/List",
                        allocator_pb2.ListRequest(),
                        allocator_pb2.ListResponse,
                        timeout=5.0,
                        metadata=(("raftalloc-read", "any"),),
                    )
                await allocate(client, "the others go on")

                await group.kill(victim)
                group.start(victim)
                with pytest.raises(GroupError, match="to rebuild its state"):
                    await group.wait_responsive(victim, seconds=30)

                (data / DIVERGED).unlink()
                (data / "events").rename(tmp_path / "events-of-old")
                group.start(victim)
                await group.wait_responsive(victim)
                await allocate(client, "back")
            found = await collect.fetch_digests(group)
            assert found.equal
            assert found.invariant_status == "ok"

    run(story(), timeout=150)
