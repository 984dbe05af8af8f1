"""A follower with a stalled event store buffers a bounded number of entries and blocks no commits."""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raftalloc.raft.node.interfaces import NodeHooks
from tests.raft.support.replicas import TIMING
from tests.raft.support.simulated import SimulatedCluster
from tools.support.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.raft.syncobj import Replica
    from tests.conftest import Run

SMALL_BACKLOG = replace(TIMING, unapplied_entries_max=10)


async def write(leader: Replica, count: int) -> None:
    for number in range(count):
        await leader.propose(b"%d" % number)


def block_apply(replica: Replica) -> None:
    """Stop the replica from applying entries, as a stalled event store does."""
    replica.hooks = NodeHooks(may_apply=lambda _index: False)


def test_blocked_follower_bounds_its_backlog_and_catches_up(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start(timing=SMALL_BACKLOG)
        leader = await cluster.leader()
        slow, fast = cluster.others(leader)
        follower: Any = cluster.replicas[slow]
        block_apply(follower)
        before = leader.applied_index
        await write(leader, 300)
        await cluster.converge([leader.replica_id, fast])
        assert follower.commit_index <= before + 15
        assert follower._core.journal.last_index <= before + 20
        await asyncio.sleep(1.0)
        assert leader.is_leader
        assert follower.leader_id == leader.replica_id, "heartbeats continue"
        follower.hooks = NodeHooks()
        await cluster.converge()
        assert len(cluster.applied[slow]) == 300
        await cluster.stop()
        assert cluster.fatal == []

    run_virtual(scenario())


def test_leader_sends_only_heartbeats_to_a_full_follower(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start(timing=SMALL_BACKLOG)
        leader: Any = await cluster.leader()
        slow = cluster.others(leader)[0]
        block_apply(cluster.replicas[slow])
        await write(leader, 50)
        await until(
            lambda: any(flight.is_full for flight in leader._core.replicator._inflights.values())
        )
        sent: list[int] = []
        network: Any = cluster.network
        send = network.send

        def recording_send(sender: str, receiver: str, message: dict[str, Any]) -> bool:
            if receiver == slow and message["type"] == "append_entries":
                sent.append(len(message["entries"]))
            return bool(send(sender, receiver, message))

        network.send = recording_send
        await write(leader, 50)
        await until(lambda: len(sent) > 3)
        assert not any(sent)
        network.send = send
        cluster.replicas[slow].hooks = NodeHooks()
        assert len(await cluster.converge()) == 100
        await cluster.stop()

    run_virtual(scenario())


def test_blocked_majority_loses_nothing_and_resumes(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start(timing=SMALL_BACKLOG)
        leader = await cluster.leader()
        others = cluster.others(leader)
        for name in others:
            block_apply(cluster.replicas[name])
        await write(leader, 5)
        await cluster.stop(leader.replica_id)
        await until(lambda: any(cluster.replicas[name].role == "leader" for name in others))
        assert not any(cluster.replicas[name].is_leader for name in others), "no-op not yet applied"
        for name in others:
            cluster.replicas[name].hooks = NodeHooks()
        new = await cluster.leader(others)
        await new.propose(b"after")
        assert len(await cluster.converge(others)) == 6
        await cluster.stop()
        assert cluster.fatal == []

    run_virtual(scenario())
