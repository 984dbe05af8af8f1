"""Votes, acknowledgements and responses to callers are sent only once they are durable."""

import asyncio
import errno
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.errors import OutcomeUnknown, ReplicaFailed, Unavailable
from tests.raft.support.simulated import SimulatedCluster
from tools.support.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.raft.syncobj import Replica
    from raftalloc.raft.wal.journal import Journal
    from tests.conftest import Run

WAIT_SECONDS = 0.1


def journal_of(replica: Replica) -> Journal:
    log: Any = replica._core
    journal: Journal = log.journal
    return journal


def test_single_replica_applies_and_responds_only_after_sync(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 1)
        await cluster.start()
        cluster.stall_disks("a")
        proposal = asyncio.create_task(cluster.replicas["a"].propose(b"x"))
        await asyncio.sleep(WAIT_SECONDS)
        assert not proposal.done()
        assert cluster.applied["a"] == []
        cluster.resume_disks("a")
        assert await proposal == ("a", cluster.replicas["a"].applied_index)
        await cluster.stop()

    run_virtual(scenario())


def test_leader_replicates_during_sync_and_commits_after_it(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"before")
        await cluster.converge()
        committed = leader.commit_index
        cluster.stall_disks(leader.replica_id)
        proposal = asyncio.create_task(leader.propose(b"x"))
        others = [journal_of(cluster.replicas[name]) for name in cluster.others(leader)]
        await until(lambda: all(journal[-1][0][1:] == b"x" for journal in others))
        await asyncio.sleep(WAIT_SECONDS)
        assert not proposal.done(), "the entry is not yet durable on the leader"
        assert leader.commit_index == committed
        assert leader.is_leader
        cluster.resume_disks(leader.replica_id)
        await proposal
        await cluster.converge()
        await cluster.stop()

    run_virtual(scenario())


def test_leader_with_stalled_disk_is_replaced_and_rejoins(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        stuck = await cluster.leader()
        await stuck.propose(b"before")
        await cluster.converge()
        cluster.stall_disks(stuck.replica_id)
        proposal = asyncio.create_task(stuck.propose(b"x"))
        others = cluster.others(stuck)
        leader = await cluster.leader(others)
        with pytest.raises((OutcomeUnknown, Unavailable)):
            await proposal
        await leader.propose(b"after")
        cluster.resume_disks(stuck.replica_id)
        applied = [entry for _, entry in await cluster.converge()]
        assert applied[0] == b"before"
        assert applied[-1] == b"after"
        assert applied.count(b"x") <= 1
        assert not stuck.is_leader
        await cluster.stop()

    run_virtual(scenario())


def test_brief_disk_stall_causes_no_election(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        term = leader.term
        for _ in range(3):
            cluster.stall_disks(leader.replica_id)
            proposal = asyncio.create_task(leader.propose(b"x"))
            await asyncio.sleep(1.0)
            cluster.resume_disks(leader.replica_id)
            await proposal
        assert leader.is_leader
        assert leader.term == term
        await cluster.stop()

    run_virtual(scenario())


def test_follower_acknowledges_only_synced_entries(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"before")
        await cluster.converge()
        cluster.stall_disks(*cluster.others(leader))
        proposal = asyncio.create_task(leader.propose(b"x"))
        await asyncio.sleep(WAIT_SECONDS)
        assert not proposal.done()
        one, other = cluster.others(leader)
        cluster.resume_disks(one)
        await proposal
        await until(lambda: cluster.applied[one][-1][1] == b"x")
        await asyncio.sleep(WAIT_SECONDS)
        assert cluster.applied[other][-1][1] == b"before", "an unsynced entry must not be applied"
        cluster.resume_disks(other)
        await cluster.converge()
        await cluster.stop()

    run_virtual(scenario())


def test_votes_and_vote_requests_wait_for_sync(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        leader = await cluster.leader()
        await leader.propose(b"before")
        await cluster.converge()
        survivors = cluster.others(leader)
        cluster.stall_disks(*survivors)
        await cluster.stop(leader.replica_id)
        sent: list[dict[str, Any]] = []
        send = cluster.network.send
        cluster.network.send = lambda *args: sent.append(args[2]) or send(*args)  # type: ignore[method-assign,func-returns-value]  # a spy
        await asyncio.sleep(1.5)
        kinds = {message["type"] for message in sent}
        assert not kinds & {"request_vote", "response_vote", "next_node_idx"}
        assert "leader" not in {cluster.replicas[name].role for name in survivors}
        cluster.resume_disks(*survivors)
        second = await cluster.leader(survivors)
        await second.propose(b"after")
        assert {"request_vote", "response_vote"} <= {message["type"] for message in sent}
        await cluster.stop()
        assert cluster.fatal == []

    run_virtual(scenario())


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_leader_stops_on_disk_error_and_cluster_continues(
    tmp_path: Path, run_virtual: Run, code: int
):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        await cluster.start()
        first = await cluster.leader()
        await first.propose(b"before")
        cluster.disks[first.replica_id].fail("sync", code)
        with pytest.raises((ReplicaFailed, OutcomeUnknown)):
            await first.propose(b"perhaps")
        await until(lambda: cluster.fatal)
        assert [name for name, _ in cluster.fatal] == [first.replica_id]
        assert "cannot write the Raft log" in str(cluster.fatal[0][1])
        with pytest.raises(ReplicaFailed):
            await first.propose(b"never")
        await cluster.stop(first.replica_id)
        second = await cluster.leader(cluster.others(first))
        await second.propose(b"after")
        cluster.disks[first.replica_id].repair()
        await cluster.start(first.replica_id)
        log = [entry for _, entry in await cluster.converge()]
        await cluster.stop()
        assert log[0] == b"before"
        assert log[-1] == b"after"
        assert b"never" not in log

    run_virtual(scenario())


@pytest.mark.slow
def test_cluster_wide_power_loss_keeps_acknowledged_writes(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 3)
        acknowledged: set[bytes] = set()

        async def write(worker: int, round_number: int) -> None:
            number = 0
            while True:
                entry = b"%d %d %d" % (round_number, worker, number)
                number += 1
                try:
                    leader = await cluster.leader()
                    await leader.propose(entry)
                except Unavailable, OutcomeUnknown, ReplicaFailed:
                    await asyncio.sleep(0.005)
                else:
                    acknowledged.add(entry)

        for round_number in range(6):
            await cluster.start()
            workers = [asyncio.create_task(write(each, round_number)) for each in range(8)]
            before = len(acknowledged)
            await until(lambda goal=before + 20: len(acknowledged) >= goal)
            await asyncio.sleep(0.0033 * round_number)
            cluster.cut_power(*cluster.ids)
            for worker in workers:
                worker.cancel()
            await asyncio.wait(workers)
        await cluster.start()
        last = await cluster.leader()
        await last.propose(b"end")
        log = [entry for _, entry in await cluster.converge()]
        await cluster.stop()
        assert acknowledged <= set(log)
        assert len(log) == len(set(log))
        assert cluster.fatal == []

    run_virtual(scenario())
