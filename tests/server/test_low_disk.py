"""Low disk space refuses new work, and nothing else, until space returns."""

import asyncio
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.commands.cluster.status_problems import find_problems
from raftalloc.client.client import Client
from raftalloc.errors import Overloaded
from raftalloc.storage.disk_space import DiskSpaceMeter
from tests.integrations.export.scenarios import (
    allocate,
    owned,
    register,
    release,
    replica,
    set_quota,
)
from tests.server.support.cluster import cluster_config, running_cluster
from tests.server.support.workers import forked_workers  # noqa: F401 - autouse
from tools.support.volumes import MIB, leave_free
from tools.support.waiting import WAIT_TIMEOUT_S

REQUEST = allocator_pb2.AllocateRequest(agent_id="etl_1", resources={"cpu": 1000})


@pytest.fixture
def free_mib(monkeypatch):
    """The free space of a 1 TiB disk, by the name of the replica's directory."""
    free = {}

    def disk_usage(path):
        return SimpleNamespace(total=1 << 40, free=free.get(path.parent.name, 100_000) * MIB)

    monkeypatch.setattr(
        "raftalloc.storage.disk_space.shutil", SimpleNamespace(disk_usage=disk_usage)
    )
    return free


async def wait_for_status(client, condition, endpoint=""):
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not condition(status := await client.admin.status(endpoint=endpoint)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return status


def test_large_disk_is_low_only_when_little_remains_and_recovers_later(tmp_path, free_mib):
    (tmp_path / "raft").mkdir()
    meter = DiskSpaceMeter(str(tmp_path / "raft"), 64 * MIB)
    observed = []
    for free_mib[tmp_path.name] in (500, 130, 120, 130, 170):
        observed.append(meter.measure(store_bytes=MIB, snapshot_bytes=0).is_low)
    assert observed == [False, False, True, True, False]


@pytest.mark.parametrize(
    ("total", "free", "is_low"),
    [(10**6, 300, False), (10**6, 200, True), (10**6, 0, True), (100, 30, False), (0, 0, False)],
)
def test_disk_is_low_when_few_inodes_remain(tmp_path, free_mib, monkeypatch, total, free, is_low):
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_files=total, f_favail=free))
    space = DiskSpaceMeter(str(tmp_path), 64 * MIB).measure(store_bytes=MIB, snapshot_bytes=0)
    assert space.is_low == is_low
    assert ("inodes" in space.problem) == is_low
    assert space.has_room_for_snapshot == (free > 0 or total == 0)


@pytest.mark.slow
def test_low_disk_refuses_only_new_work_until_space_returns(run, volume):
    async def scenario():
        async with replica(volume / "data") as client:
            await register(client)
            first, second = [await allocate(client, lease_ttl_ms=600_000) for _ in range(2)]
            assert not list(volume.rglob("ballast")), "an embedded replica has none"
            leave_free(volume, 10 * MIB)
            status = await wait_for_status(client, lambda status: status.refuses_new_work)
            assert len(list(find_problems([status]))) == 2
            with pytest.raises(Overloaded, match=r"disk space is low.*enlarge the volume"):
                await client.allocator.allocate(REQUEST, timeout=0.3)
            await client.allocator.renew(allocator_pb2.RenewRequest(**owned(first)))
            await release(client, first)
            await set_quota(client, "team", cpu=5_000)

            mixed = allocator_pb2.ApplyRequest(
                forms=[REQUEST],
                agents=[second.agent_id],
                form=[1, 0],
                allocation_id=[0, second.id],
                fencing_token=[0, second.fencing_token],
            )
            response = await client.allocator.apply(mixed)
            assert "Overloaded" in str(response)
            assert (await client.admin.status()).allocations_live == 0

            (volume / "filler").unlink()
            assert await allocate(client)
            assert not (await client.admin.status()).store_problems

    run(scenario())


@pytest.mark.slow
def test_cluster_refuses_only_without_a_majority_with_space(run, tmp_path, free_ports, free_mib):
    async def scenario():
        async with (
            running_cluster(tmp_path, free_ports) as cluster,
            Client(
                [member.address for member in cluster.members], timeout=WAIT_TIMEOUT_S
            ) as client,
        ):
            await register(client)
            first = await cluster.leader()
            free_mib[first.replica.replica_id] = 50
            await wait_for_status(client, lambda status: status.role == "follower", first.address)
            allocation = await allocate(client)

            leader = await cluster.leader()
            (other,) = (member for member in cluster.members if member not in (first, leader))
            free_mib[other.replica.replica_id] = 50
            await wait_for_status(client, lambda status: status.refuses_new_work, leader.address)
            with pytest.raises(Overloaded, match=other.replica.replica_id):
                await client.allocator.allocate(REQUEST, timeout=1)
            await release(client, allocation)

            del free_mib[other.replica.replica_id]
            assert await allocate(client)

    run(scenario())


@pytest.mark.slow
def test_start_on_a_full_disk_exits_with_70(volume, tmp_path, free_ports):
    cluster_config(tmp_path, free_ports(9))
    leave_free(volume, 0)
    command = [sys.executable, "-c", "from raftalloc.server.main import main; exit(main())"]
    options = [
        "--config",
        tmp_path / "cluster.toml",
        "--replica",
        "n0",
        "--data-dir",
        volume / "n0",
    ]
    result = subprocess.run([*command, *options], check=False, capture_output=True, timeout=120)
    assert result.returncode == 70, result.stderr
