"""Membership changes and leadership transfer on real replicas under load."""

import asyncio
import signal
from pathlib import Path

import grpc
import pytest

from raftalloc.api.v1 import access_pb2, access_pb2_grpc, admin_pb2
from raftalloc.cli.commands.demo import collect, oracle
from raftalloc.cli.commands.demo.oracle import Acknowledgements
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.replicas.ports import HOST, free_ports
from raftalloc.client.client import Client
from raftalloc.errors import Unauthenticated
from raftalloc.server.rpc import PRINCIPAL_KEY
from tests.cluster.support import (
    lose_disk_and_replace,
    register_fleet,
    retry_membership_change,
    run_workload,
    wait_for_grants,
    wait_for_members,
)
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(240)]


def with_fourth_replica(cluster: LocalCluster, directory: Path) -> LocalCluster:
    """Return the cluster as configured on a fourth replica."""
    path = directory / "with-n4.toml"
    ports = free_ports(3)
    rows = zip(("grpc", "raft", "http"), ports, strict=True)
    text = (directory / "group.toml").read_text()
    text += "\n[replicas.n4]\n" + "".join(f'{name} = "{HOST}:{port}"\n' for name, port in rows)
    path.write_text(text)
    return LocalCluster.from_config(directory, path)


async def wait_applied(cluster: LocalCluster, replica_id: str, index: int) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while (await cluster.status(replica_id)).applied_index < index:  # noqa: ASYNC110 - in another process
            await asyncio.sleep(0.05)


async def add_fourth(client: Client, four: LocalCluster) -> None:
    replica = next(each for each in four.config.replicas if each.replica_id == "n4")
    request = admin_pb2.AddReplicaRequest(
        replica_id="n4",
        raft_address=str(replica.raft),
        address=str(replica.grpc),
        http_address=str(replica.http),
    )
    four.start("n4")
    await retry_membership_change(lambda: client.admin.add_replica(request, timeout=20.0))
    await wait_for_members(client, lambda members: members["n4"].voter)


async def remove_first(client: Client, cluster: LocalCluster) -> None:
    """Remove n1, whether or not it is the leader."""
    request = admin_pb2.RemoveReplicaRequest(replica_id="n1")
    await retry_membership_change(lambda: client.admin.remove_replica(request, timeout=20.0))
    await cluster.kill("n1")
    members = await wait_for_members(client, lambda members: "n1" not in members)
    assert sorted(members) == ["n2", "n3", "n4"]
    assert all(member.voter for member in members.values())
    for name in ("n2", "n3"):  # At least one is a follower, which must not forward the call.
        await wait_applied(cluster, name, (await client.allocator.list(timeout=20.0)).index)
        await check_removed_replica_is_refused(cluster, name)


async def check_removed_replica_is_refused(cluster: LocalCluster, replica_id: str) -> None:
    async with Client(
        [cluster.endpoint(replica_id)], tls=cluster.config.tls_files("n1")
    ) as removed:
        with pytest.raises(Unauthenticated, match="n1 is not a member"):
            await removed.access.who_am_i()
    files = cluster.config.tls_files("n1")
    pems = [
        await asyncio.to_thread(Path(each).read_bytes)
        for each in (files.ca, files.key, files.certificate)
    ]
    credentials = grpc.ssl_channel_credentials(*pems)
    async with grpc.aio.secure_channel(cluster.endpoint(replica_id), credentials) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="n1 is not a member"):
            await access_pb2_grpc.AccessStub(channel).SetDefaultRole(
                access_pb2.SetDefaultRoleRequest(role="viewer"),
                metadata=((PRINCIPAL_KEY, "local"),),
            )


def test_replacing_adding_and_removing_replicas_loses_nothing(tmp_path, run):
    async def scenario() -> None:
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            acks, stop = Acknowledgements(), asyncio.Event()
            async with Client(cluster.endpoints, tls=cluster.tls) as client:
                await register_fleet(client)
                workers = [
                    asyncio.create_task(run_workload(client, number, acks, stop))
                    for number in range(4)
                ]
                before = await wait_for_grants(acks, 30)
                await lose_disk_and_replace(client, cluster, tmp_path)
                between = await wait_for_grants(acks, before + 10)
                four = with_fourth_replica(cluster, tmp_path)
                try:
                    await add_fourth(client, four)
                    between = await wait_for_grants(acks, between + 10)
                    await remove_first(client, cluster)
                    await wait_for_grants(acks, between + 10)
                    stop.set()
                    await asyncio.gather(*workers)
                    # n2 may lag behind the leader's acknowledgements.
                    head = (await client.allocator.list(timeout=20.0)).index
                    await wait_applied(cluster, "n2", head)
                    logs = await collect.fetch_logs(cluster, head, "n2")
                    assert oracle.find_lost(acks, logs) == []
                    assert oracle.find_duplicates(acks, logs) == []
                    assert oracle.find_over_capacity(logs) == []
                finally:
                    await four.stop()
                    await four.close()

    run(scenario(), timeout=200)


def test_leader_transfers_leadership_on_sigterm(tmp_path, run):
    async def scenario() -> None:
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            acks, stop = Acknowledgements(), asyncio.Event()
            async with Client(cluster.endpoints, tls=cluster.tls) as client:
                await register_fleet(client)
                workers = [
                    asyncio.create_task(run_workload(client, number, acks, stop))
                    for number in range(4)
                ]
                count = await wait_for_grants(acks, 20)
                for _ in range(2):
                    leader = await cluster.wait_leader()
                    term = (await cluster.status(leader)).term
                    assert cluster.signal(leader, signal.SIGTERM)
                    assert await cluster.wait_exited(leader, seconds=WAIT_TIMEOUT_S) == []
                    after = await cluster.wait_leader(other_than=leader)
                    assert (await cluster.status(after)).term == term + 1, "exactly one election"
                    cluster.start(leader)
                    await cluster.wait_responsive(leader)
                    count = await wait_for_grants(acks, count + 10)
                stop.set()
                await asyncio.gather(*workers)
            found = await collect.fetch_digests(cluster)
            logs = await collect.fetch_logs(cluster, found.index)
            assert oracle.find_lost(acks, logs) == []
            assert oracle.find_duplicates(acks, logs) == []
            assert found.equal

    run(scenario(), timeout=150)
