"""The logs of real replicas after kills, SIGHUP and a rolling restart."""

import json
import os
import re
import signal

import pytest

from raftalloc.cli.local_cluster import LocalCluster
from tools.support.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]
SETTINGS = {
    "logging": {"format": "json"},
    "raft": {"election_min_ms": 4000, "election_max_ms": 6000},
}
STALL_SYMPTOMS = re.compile(
    "extended leases|replica is (not )?ready|slow disk|stepped down|transfer failed"
    "|no data received|cluster time"
)
"""A busy machine can add these lines at any time."""


def records(cluster, name):
    *complete, _ = cluster.log(name).read_text().split("\n")
    return [json.loads(line) for line in complete]


def count(cluster, name, text):
    return cluster.log(name).read_text().count(text)


def logged_leader(cluster, name):
    leaders = re.findall(r"(\w+) is the leader in term", cluster.log(name).read_text())
    return leaders[-1] if leaders else None


async def restart(cluster, name, signum):
    """Return the lines that each other replica logged meanwhile."""
    peers = [peer for peer in cluster.replica_ids if peer != name]
    starts = {peer: len(records(cluster, peer)) for peer in peers}

    def lines(peer):
        return records(cluster, peer)[starts[peer] :]

    def all_logged(text):
        return all(any(text in line["event"] for line in lines(peer)) for peer in peers)

    cluster.signal(name, signum)
    await cluster.wait_exited(name)
    await until(lambda: all_logged(f"peer {name}"))
    # Even if a transfer times out, the election must precede the return.
    await until(lambda: all(logged_leader(cluster, peer) in peers for peer in peers))
    before = count(cluster, name, "replica is ready")
    cluster.start(name)
    await until(lambda: count(cluster, name, "replica is ready") > before)
    await until(lambda: all_logged(f"peer {name} is back"))
    return [lines(peer) for peer in peers]


def check_story(lines, name, signum):
    story = [line for line in lines if not STALL_SYMPTOMS.search(line["event"])]
    warnings = [line["event"].partition(":")[0] for line in story if line["level"] != "info"]
    assert warnings == ([f"lost peer {name}"] if signum == signal.SIGKILL else [])
    assert len(story) <= 5  # A replica sees four of these in two kills and a rolling restart.


@pytest.mark.heavy
def test_only_kills_are_warnings(tmp_path, run):
    async def restart_follower(cluster, signum):
        leader = await cluster.wait_leader()
        follower = next(name for name in cluster.replica_ids if name != leader)
        for lines in await restart(cluster, follower, signum):
            check_story(lines, follower, signum)

    async def restart_leader(cluster, signum, cause):
        leader = await cluster.wait_leader()
        await until(
            lambda: len({logged_leader(cluster, name) for name in cluster.replica_ids}) == 1
        )
        leader = logged_leader(cluster, leader)
        for lines in await restart(cluster, leader, signum):
            check_story(lines, leader, signum)
            assert sum(f"because {leader} {cause}" in line["event"] for line in lines) == 1

    async def scenario():
        async with LocalCluster.create(tmp_path, any_ports=True, settings=SETTINGS) as cluster:
            cluster.start()
            await cluster.wait_leader()
            names = cluster.replica_ids
            await until(lambda: all(count(cluster, name, "replica is ready") for name in names))
            await restart_follower(cluster, signal.SIGKILL)
            await restart_leader(cluster, signal.SIGKILL, "was lost")
            await restart_follower(cluster, signal.SIGTERM)
            await restart_leader(cluster, signal.SIGTERM, "is shutting down")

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
