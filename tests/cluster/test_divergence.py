"""A diverged replica is detected, stops serving and can be rebuilt."""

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
from raftalloc.runtime.system import SystemDisk
from raftalloc.storage.directory import DIVERGED
from raftalloc.storage.rocks import RocksStore
from tools.support.metrics import fetch_metrics

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(180)]


async def allocate(client: Client, agent_id: str) -> None:
    request = allocator_pb2.AllocateRequest(agent_id=agent_id, resources={"cpu": 10})
    assert (await client.allocator.allocate(request, timeout=20.0)).granted.allocations


async def alter_grant(events: Path) -> int:
    """Alter one stored grant, keeping checksums and the hash chain valid. Return its index."""
    store = RocksStore(SystemDisk(), str(events))
    chain, altered_index = entries.CHAIN_START, 0
    for index, data in await store.read(1, 10_000):
        block = entries.decode_block(data)
        records = entries.decode_events(block.events)
        if not altered_index and any(isinstance(item.event, Granted) for item in records):
            altered_index = index
            records = tuple(
                dataclasses.replace(item, event=dataclasses.replace(item.event, agent_id="mallory"))
                if isinstance(item.event, Granted)
                else item
                for item in records
            )
        packed = entries.encode_events(records)
        chain = entries.next_chain(chain, index, block.entry, packed)
        block = dataclasses.replace(block, events=packed, chain=chain)
        await store.append(index, entries.encode_block(block), [])
    await store.close()
    return altered_index


def http_get(cluster: LocalCluster, replica_id: str, path: str) -> tuple[int, str]:
    address = cluster.config.replica(replica_id).http
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=5) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


async def wait_for_divergence(cluster: LocalCluster, client: Client, replica_id: str) -> str:
    """Allocate until the replica reports divergence, and return the reason."""
    for number in range(100):
        await allocate(client, f"probe-{number}")
        status = await cluster.status(replica_id)
        if status.divergence:
            return status.divergence
        await asyncio.sleep(0.2)
    raise AssertionError("the divergence was not detected")


def test_replica_with_altered_events_is_detected_and_rebuilt(tmp_path, run):
    async def scenario() -> None:
        async with LocalCluster.create(tmp_path, replicas=3, any_ports=True) as cluster:
            cluster.start()
            leader = await cluster.wait_leader()
            victim = next(each for each in cluster.replica_ids if each != leader)
            data = tmp_path / "data" / victim
            async with Client(cluster.endpoints, tls=cluster.tls) as client:
                node = fleet_pb2.RegisterNodeRequest(
                    node_id="n", capacity={"cpu": 100_000}, static=True
                )
                await client.fleet.register_node(node)
                for number in range(5):
                    await allocate(client, f"a{number}")
                await collect.fetch_digests(cluster)
                cluster.signal(victim, signal.SIGTERM)
                await cluster.wait_exited(victim)
                assert await alter_grant(data / "events") > 0
                cluster.start(victim)
                await cluster.wait_responsive(victim)

                reason = await wait_for_divergence(cluster, client, victim)
                assert "chain digest" in reason
                assert "majority" in reason
                assert http_get(cluster, victim, "/readyz")[0] == 503
                assert "has diverged" in http_get(cluster, victim, "/readyz")[1]
                metrics = fetch_metrics(cluster.config, victim)
                assert "raftalloc_divergence_index 0.0" not in metrics
                assert "raftalloc_divergence_index" in metrics
                transport = cluster.transport(victim)
                with pytest.raises(Unavailable, match="has diverged"):
                    await transport.unary(
                        "/raftalloc.api.v1.Allocator/List",
                        allocator_pb2.ListRequest(),
                        allocator_pb2.ListResponse,
                        timeout=5.0,
                        metadata=(("raftalloc-read", "any"),),
                    )
                await allocate(client, "after-divergence")

                await cluster.kill(victim)
                cluster.start(victim)
                with pytest.raises(GroupError, match="to rebuild its state"):
                    await cluster.wait_responsive(victim, seconds=30)

                (data / DIVERGED).unlink()
                (data / "events").rename(tmp_path / "old-events")
                cluster.start(victim)
                await cluster.wait_responsive(victim)
                await allocate(client, "back")
            found = await collect.fetch_digests(cluster)
            assert found.equal
            assert found.invariant_status == "ok"

    run(scenario(), timeout=150)
