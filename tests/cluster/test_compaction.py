"""Log compaction and snapshot transfer on three real replicas."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.cli.commands.demo import collect, oracle
from raftalloc.cli.commands.demo.oracle import Acknowledgements
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.raft.offline import find_log_directory, inspect_log
from tests.cluster.support import (
    kill_with_store,
    register_fleet,
    run_workload,
    wait_for_grants,
    wait_for_history,
)
from tests.marks import campaign

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(240)]
FREQUENT_SNAPSHOTS: dict[str, dict[str, int | str]] = {
    "storage": {"data_dir": "data", "snapshot_entries": 40},
    "raft": {"tail_entries": 20, "segment_bytes": 65_536},
}


def log_bytes(directory: Path) -> int:
    return sum(each.stat().st_size for each in (directory / "raft").glob("*.wal"))


async def inject_faults(cluster: LocalCluster, acks: Acknowledgements, directory: Path) -> None:
    """Under load, stop a follower, kill the leader and remove one replica's event store."""
    cluster.start()
    leader = await cluster.wait_leader()
    stop = asyncio.Event()
    async with Client(cluster.endpoints, tls=cluster.tls) as client:
        await register_fleet(client)
        workers = [
            asyncio.create_task(run_workload(client, number, acks, stop)) for number in range(6)
        ]
        lagging = next(name for name in cluster.replica_ids if name != leader)
        await cluster.kill(lagging)
        count = await wait_for_grants(acks, 300)
        cluster.start(lagging)
        await cluster.wait_responsive(lagging)
        for _ in range(campaign(short=1, long=3)):
            leader = await cluster.wait_leader()
            await cluster.kill(leader)
            await cluster.wait_leader(other_than=leader)
            count = await wait_for_grants(acks, count + 60)
            cluster.start(leader)
            await cluster.wait_responsive(leader)
        leader = await cluster.wait_leader()
        follower = next(name for name in cluster.replica_ids if name != leader)
        await kill_with_store(cluster, follower)
        (directory / "data" / follower / "events").rename(directory / "moved away")
        cluster.start(follower)
        await cluster.wait_responsive(follower)
        await wait_for_grants(acks, count + 60)
        stop.set()
        await asyncio.gather(*workers)


def test_lagging_replica_catches_up_from_a_snapshot(tmp_path, run):
    async def scenario() -> None:
        async with LocalCluster.create(
            tmp_path, any_ports=True, settings=FREQUENT_SNAPSHOTS
        ) as cluster:
            acks = Acknowledgements()
            await inject_faults(cluster, acks, tmp_path)
            found = await collect.fetch_digests(cluster)
            for replica_id in cluster.replica_ids:
                await wait_for_history(cluster, replica_id, 3)
            logs = await collect.fetch_logs(cluster, found.index)
            assert oracle.find_lost(acks, logs) == []
            assert oracle.find_duplicates(acks, logs) == []
            assert oracle.find_over_capacity(logs) == []
            assert oracle.find_disagreements(logs) == []
            assert found.equal
            assert found.invariant_status == "ok"
            assert len({len(log) for log in logs.values()}) == 1
            for replica_id in cluster.replica_ids:
                assert log_bytes(tmp_path / "data" / replica_id) < 10 * 65_536
            assert "installed snapshot from another replica" in "".join(
                cluster.log(name).read_text() for name in cluster.replica_ids
            )
            await cluster.stop()
            for replica_id in cluster.replica_ids:
                log = inspect_log(find_log_directory(str(tmp_path / "data" / replica_id)))
                assert log.last_index >= found.index
                assert log.first_index > 1
                assert log.segments <= 6, (
                    "whole segments are dropped: how many entries fill one varies"
                )

    run(scenario(), timeout=220)
