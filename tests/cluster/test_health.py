"""Health checks fail for a replica that runs and votes, but cannot serve or could not replace another."""

import asyncio
import os

import aiohttp
import pytest

from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.commands.cluster.status import replicas_table
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.rpc.timers import loop_time
from tests.cluster.support import (
    FREQUENT_SNAPSHOTS,
    lose_disk_and_replace,
    register_fleet,
    run_cli,
)
from tools.support import releases
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(400)]


class ImpairedCluster(LocalCluster):
    def program(self, replica_id):
        return "tests.cluster.impaired_replica", *super().program(replica_id)[1:]


async def allocate(client, count):
    for _ in range(count):
        request = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1})
        await client.allocator.allocate(request)


async def check_strictly(cluster):
    code, report, _ = await run_cli(
        cluster, "status", "--strict", "-e", ",".join(cluster.endpoints)
    )
    return code, " ".join(report["problems"])


async def wait_until_healthy(cluster):
    deadline = loop_time() + WAIT_TIMEOUT_S
    while (result := await check_strictly(cluster)) != (0, ""):
        assert loop_time() < deadline, result
        await asyncio.sleep(0.5)


async def wait_until_unready(cluster, replica_id, reason):
    url = f"http://{cluster.config.replica(replica_id).http}/readyz"
    async with asyncio.timeout(WAIT_TIMEOUT_S), aiohttp.ClientSession() as session:
        while True:
            async with session.get(url) as response:
                if response.status == 503 and reason in await response.text():
                    return
            await asyncio.sleep(0.2)


async def hang_the_leaders_disk(cluster, client):
    leader = await cluster.wait_leader()
    switch = cluster.directory / f"{leader}.hung"
    switch.touch()
    try:
        await allocate(client, 30)
        await wait_until_unready(cluster, leader, "the disk has not finished a write")
        code, problems = await check_strictly(cluster)
        table = replicas_table(await cluster.statuses(seconds=WAIT_TIMEOUT_S))
    finally:
        switch.unlink()
    assert code == 1
    assert f"{leader}: the disk has not finished a write" in problems
    leader_row = table.rows[cluster.replica_ids.index(leader)]
    assert int(leader_row[table.columns.index("BEHIND#")]) >= 29
    await wait_until_healthy(cluster)


async def hold_back_a_follower(cluster, client):
    follower = min(set(cluster.replica_ids) - {await cluster.wait_leader()})
    switch = cluster.directory / f"{follower}.lagging"
    switch.touch()
    await allocate(client, 1)
    await wait_until_unready(cluster, follower, "not applied yet")
    code, problems = await check_strictly(cluster)
    switch.unlink()
    assert code == 1
    assert f"{follower} is catching up" in problems
    await wait_until_healthy(cluster)


async def slow_all_disks(cluster, client):
    switches = [cluster.directory / f"{name}.throttled" for name in cluster.replica_ids]
    for switch in switches:
        switch.touch()
    await allocate(client, 5)
    _, report, _ = await run_cli(cluster, "status", "-e", ",".join(cluster.endpoints))
    for switch in switches:
        switch.unlink()
    assert sum("the disk is slow" in warning for warning in report["warnings"]) == 3


async def replace_a_replica(cluster, client):
    await allocate(client, 100)  # The log is compacted, so the new replica needs a snapshot.
    switch = cluster.directory / "n3.slow"
    switch.touch()
    try:
        await lose_disk_and_replace(client, cluster, cluster.directory)
        code, problems = await check_strictly(cluster)
    finally:
        switch.unlink()
    assert code == 1
    assert "n3 is catching up: copying the history" in problems
    await wait_until_healthy(cluster)
    original = await cluster.status("n1", seconds=WAIT_TIMEOUT_S)
    replaced = await cluster.status("n3", seconds=WAIT_TIMEOUT_S)
    assert replaced.lowest_index == original.lowest_index
    assert replaced.history_from_index == original.history_from_index


def test_status_names_hung_and_slow_disks_lag_and_missing_history(tmp_path, run, monkeypatch):
    async def scenario():
        cluster = ImpairedCluster.create(tmp_path, any_ports=True, settings=FREQUENT_SNAPSHOTS)
        async with cluster:
            cluster.start()
            await cluster.wait_responsive(seconds=WAIT_TIMEOUT_S)
            async with Client(cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S) as client:
                await register_fleet(client)
                await hang_the_leaders_disk(cluster, client)
                await hold_back_a_follower(cluster, client)
                await slow_all_disks(cluster, client)
                await replace_a_replica(cluster, client)

    monkeypatch.setenv("PYTHONPATH", str(releases.ROOT), prepend=os.pathsep)
    run(scenario(), timeout=380)
