"""The logs of real replicas after kills, SIGHUP and a rolling restart."""

import json
import os
import signal

import pytest

from raftalloc.cli.local_cluster import LocalCluster
from tools.support.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]
SETTINGS = {
    "logging": {"format": "json"},
    "raft": {"election_min_ms": 2000, "election_max_ms": 4000},
}


def records(cluster, name):
    return [json.loads(line) for line in cluster.log(name).read_text().splitlines()]


def count(cluster, name, text):
    return cluster.log(name).read_text().count(text)


async def restart(cluster, name, signum):
    def mentions():
        return sum(count(cluster, peer, f"peer {name}") for peer in cluster.replica_ids)

    mentioned = mentions()
    cluster.signal(name, signum)
    await cluster.wait_exited(name)
    await until(lambda: mentions() >= mentioned + 2)
    before = count(cluster, name, "replica is ready")
    cluster.start(name)
    await until(lambda: count(cluster, name, "replica is ready") > before)
    await until(lambda: mentions() >= mentioned + 4)


@pytest.mark.heavy
def test_only_kills_are_warnings(tmp_path, run):
    async def scenario():
        async with LocalCluster.create(tmp_path, any_ports=True, settings=SETTINGS) as cluster:
            cluster.start()
            leader = await cluster.wait_leader()
            follower, survivor = (name for name in cluster.replica_ids if name != leader)
            await until(lambda: count(cluster, survivor, "replica is ready"))
            start = len(records(cluster, survivor))
            await restart(cluster, follower, signal.SIGKILL)
            await restart(cluster, leader, signal.SIGKILL)
            successor = await cluster.wait_leader()
            for name in sorted(cluster.replica_ids, key=lambda name: name == successor):
                await restart(cluster, name, signal.SIGTERM)

            lines = records(cluster, survivor)[start:]
            warnings = [
                line["event"].partition(":")[0] for line in lines if line["level"] != "info"
            ]
            assert warnings == [f"lost peer {follower}", f"lost peer {leader}"]
            assert count(cluster, survivor, f"because {leader} was lost") == 1
            assert count(cluster, survivor, f"because {successor} is shutting down") == 1
            assert len(lines) <= 20

    run(scenario(), timeout=280)


def test_replica_and_its_store_survive_sighup(tmp_path, run):
    async def scenario():
        async with LocalCluster.create(tmp_path, replicas=1, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            os.killpg(cluster.pid("n1"), signal.SIGHUP)
            await until(lambda: count(cluster, "n1", "ignored SIGHUP"))
            async with cluster.client() as client:
                assert (await client.admin.snapshot()).bytes > 0

    run(scenario(), timeout=120)
