"""Log compaction, and snapshot transfer to followers that need compacted entries."""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.errors import DataDirectoryError
from raftalloc.raft.protocol.snapshot_send import IDLE_TIMEOUT_SECONDS, EncodedSnapshot
from raftalloc.runtime.ports import RaftSnapshot
from tests.raft.support.simulated import SimulatedCluster
from tests.raft.support.snapshots import SHORT_TAIL, write
from tools.support.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.raft.syncobj import Replica
    from tests.conftest import Run


def journal_of(replica: Replica) -> Any:
    return replica._core.journal  # type: ignore[union-attr]


def snapshotting_cluster(tmp_path: Path) -> SimulatedCluster:
    cluster = SimulatedCluster(tmp_path, 3)
    cluster.enable_snapshots()
    return cluster


def test_compaction_keeps_the_log_tail(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = snapshotting_cluster(tmp_path)
        await cluster.start(timing=SHORT_TAIL)
        leader = await cluster.leader()
        await write(leader, 50)
        await cluster.converge()
        for replica_id in cluster.ids:
            cluster.compact(replica_id)
            journal = journal_of(cluster.replicas[replica_id])
            assert journal.first_index == cluster.machines[replica_id].index - 4
        await write(leader, 20)
        before = list(await cluster.converge())
        await cluster.stop()
        await cluster.start(timing=SHORT_TAIL)
        assert (await cluster.converge())[-1] == before[-1]
        await write(await cluster.leader(), 1)
        assert len(await cluster.converge()) == len(before) + 1
        await cluster.stop()

    run_virtual(scenario())


def test_lagging_follower_receives_a_snapshot_during_writes(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = snapshotting_cluster(tmp_path)
        await cluster.start(timing=SHORT_TAIL)
        await cluster.leader()
        await cluster.stop("c")
        leader = await cluster.leader()
        await write(leader, 100, 12_000)
        cluster.compact(leader.replica_id)
        await cluster.start("c", timing=SHORT_TAIL)
        for _ in range(20):
            await write(leader, 5)
            cluster.compact(leader.replica_id)
            await asyncio.sleep(0.002)
        machine = cluster.machines["c"]
        await until(lambda: machine.index == leader.applied_index)
        assert len(machine.restored_indices) == 1, "compaction must not restart the transfer"
        assert machine.applied == cluster.machines[leader.replica_id].applied
        assert leader.is_leader
        await cluster.stop("c")
        await cluster.start("c", timing=SHORT_TAIL)
        await write(leader, 1)
        await cluster.converge()
        await cluster.stop()

    run_virtual(scenario())


def test_follower_that_falls_behind_just_after_a_snapshot_needs_no_other(
    tmp_path: Path, run_virtual: Run
):
    async def scenario() -> None:
        cluster = snapshotting_cluster(tmp_path)
        await cluster.start(timing=SHORT_TAIL)
        await cluster.leader()
        leader = await lag_behind_compaction(cluster)
        assert cluster.machines["c"].restored_indices
        await lag_behind_compaction(cluster)
        assert journal_of(leader).first_index <= leader.applied_index - 50
        await asyncio.sleep(IDLE_TIMEOUT_SECONDS + 1)
        cluster.compact(leader.replica_id)
        assert journal_of(leader).first_index > leader.applied_index - 10, "the pin must end"
        await cluster.stop()

    async def lag_behind_compaction(cluster: SimulatedCluster) -> Replica:
        await cluster.stop("c")
        leader = await cluster.leader()
        await write(leader, 50)
        cluster.compact(leader.replica_id)
        await cluster.start("c", timing=SHORT_TAIL)
        await cluster.converge()
        return leader

    run_virtual(scenario())


def test_lost_state_is_fetched_from_the_leader(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = snapshotting_cluster(tmp_path)
        await cluster.start(timing=SHORT_TAIL)
        leader = await cluster.leader()
        await write(leader, 40)
        await cluster.converge()
        other = cluster.others(leader)[0]
        cluster.compact(other)
        await cluster.stop(other)
        machine = cluster.machines[other]
        machine.applied.clear()
        machine.installed = None
        cluster.compact(leader.replica_id)
        await cluster.start(other, timing=SHORT_TAIL)
        await until(lambda: machine.applied == cluster.machines[leader.replica_id].applied)
        assert machine.restored_indices
        await cluster.stop()

    run_virtual(scenario())


def test_single_replica_with_lost_state_refuses_to_start(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = SimulatedCluster(tmp_path, 1)
        cluster.enable_snapshots()
        await cluster.start(timing=SHORT_TAIL)
        await write(cluster.replicas["a"], 40)
        cluster.compact("a")
        await cluster.stop()
        cluster.machines["a"].applied.clear()
        with pytest.raises(DataDirectoryError, match="restore a backup"):
            await cluster.start(timing=SHORT_TAIL)

    run_virtual(scenario())


def test_log_that_ends_before_the_state_is_refused(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = snapshotting_cluster(tmp_path)
        await cluster.start()
        await write(await cluster.leader(), 10)
        last, _ = (await cluster.converge())[-1]
        await cluster.stop()
        cluster.applied["a"].append((last + 1, b"acknowledged"))
        with pytest.raises(
            DataDirectoryError, match=f"ends at index {last}, but the state is at index {last + 1}"
        ):
            await cluster.start("a")

    run_virtual(scenario())


def test_interrupted_install_is_completed_at_startup(tmp_path: Path, run_virtual: Run):
    async def scenario() -> None:
        cluster = snapshotting_cluster(tmp_path)
        await cluster.start(timing=SHORT_TAIL)
        await cluster.leader()
        await cluster.stop("c")
        leader = await cluster.leader()
        await write(leader, 30)
        machine, leader_machine = cluster.machines["c"], cluster.machines[leader.replica_id]
        leader_machine.take_snapshot()
        assert leader_machine.durable is not None
        term = journal_of(leader).term_at(leader_machine.index)
        snapshot = replace(leader_machine.durable, term=term)
        await machine.persist_snapshot(snapshot)
        machine.restore_snapshot(snapshot)
        await cluster.start("c", timing=SHORT_TAIL)
        journal = journal_of(cluster.replicas["c"])
        assert (journal.first_index, journal.term_at(snapshot.index)) == (snapshot.index + 1, term)
        await write(leader, 3)
        await until(lambda: machine.applied == leader_machine.applied)
        await cluster.stop()

    run_virtual(scenario())


def test_encoded_snapshot_round_trips_and_detects_truncation():
    snapshot = RaftSnapshot(7, 3, b"members", b"manifest", b"state")
    encoded = EncodedSnapshot.encode(snapshot)
    assert encoded.decode() == snapshot
    with pytest.raises(ValueError, match="state offset"):
        replace(encoded, content=encoded.content[:12]).decode()
    with pytest.raises(ValueError, match="of 3 bytes"):
        replace(encoded, content=b"abc").decode()
