"""Scripted schedules for snapshots, compaction and flow control."""

import asyncio
from types import SimpleNamespace
from typing import Any

from raftalloc.raft.protocol.adapter import FOLLOWER, LEADER
from raftalloc.raft.protocol.replication import BATCH_BYTES, WINDOW_BYTES
from raftalloc.raft.protocol.snapshot_send import EncodedSnapshot, SnapshotTransfer
from raftalloc.runtime.ports import RaftSnapshot
from raftalloc.runtime.system import SystemClock
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.peers.divergence import SnapshotVerifier
from tools.simulation.schedules.replica import B, ScriptedReplica, advance
from tools.support.memory_store import MemoryStore


def _caught_up_replica(count: int, *, is_leader: bool = False) -> ScriptedReplica:
    """Return a replica whose `count` log entries are all committed and applied."""
    replica = (ScriptedReplica.leader if is_leader else ScriptedReplica)([0, *[1] * (count - 1)])
    replica.raft.commit_index = replica.raft.applied_index = count
    return replica


def _deliver_snapshot(follower: ScriptedReplica, snapshot: EncodedSnapshot) -> dict[str, Any]:
    """Deliver the whole snapshot in one message and return the response."""
    follower.handle(
        B,
        {
            "type": "snapshot_chunk",
            "term": 1,
            "commit_index": 1,
            "index": snapshot.index,
            "index_term": snapshot.term,
            "size": len(snapshot.content),
            "digest": snapshot.digest,
            "offset": 0,
            "data": snapshot.content,
        },
    )
    follower.host.log_disk.drain()
    return follower.sent.pop()[1]


class _Machine:
    """A state machine that records its calls, and persists a snapshot only when allowed to."""

    def __init__(self, index: int) -> None:
        self.index = index
        self.calls: list[str] = []
        self.may_persist = asyncio.Event()

    async def persist_snapshot(self, snapshot: RaftSnapshot) -> None:
        self.calls.append(f"persist {snapshot.index}")
        await self.may_persist.wait()

    def restore_snapshot(self, snapshot: RaftSnapshot) -> None:
        self.calls.append(f"restore {snapshot.index}")
        self.index = snapshot.index

    def apply(self, index: int, entry: bytes) -> None:
        self.calls.append(f"apply {index}")
        self.index = index


async def _run_pending(replica: ScriptedReplica) -> None:
    """Complete pending disk work, then apply the committed entries."""
    for _ in range(5):
        replica.host.log_disk.drain()
        replica.sync()
        await asyncio.sleep(0)
    replica.tick()


def entries_after_matching_snapshot_are_kept() -> None:
    """S13: they were acknowledged."""
    journal = _caught_up_replica(10).journal
    journal.install(5, 1, b"")
    journal.flush()
    assert (journal.first_index, journal.last_index, journal.durable_index) == (6, 10, 10)


def entries_after_conflicting_snapshot_are_dropped() -> None:
    """S13: if the log conflicts at the snapshot's index, later entries were never committed."""
    journal = _caught_up_replica(10).journal
    journal.install(5, 2, b"")
    assert (journal.first_index, journal.last_index, journal.term_at(5)) == (6, 5, 2)


def stale_snapshot_is_ignored() -> None:
    """S14: the follower's state is newer."""
    follower = _caught_up_replica(10)
    snapshot = EncodedSnapshot.encode(RaftSnapshot(8, 1, b"", b"manifest", b"state"))
    response = _deliver_snapshot(follower, snapshot)
    assert response["taken"], "the snapshot is acknowledged without being installed"
    assert response["next_node_idx"] == 11
    assert not follower.tasks
    response = _deliver_snapshot(
        follower, EncodedSnapshot.encode(RaftSnapshot(11, 1, b"", b"manifest", b"state"))
    )
    assert len(follower.tasks) == 1


async def _install_a_snapshot() -> ScriptedReplica:
    """Install a snapshot, and commit later entries while it is being persisted."""
    follower = _caught_up_replica(10)
    machine = follower.host.machine = _Machine(10)
    follower.host.apply_entry = machine.apply
    follower.receive_append(B, 1, 10, [1, 1, 1], commit=10)
    _deliver_snapshot(
        follower, EncodedSnapshot.encode(RaftSnapshot(12, 1, b"", b"manifest", b"state"))
    )
    await _run_pending(follower)
    follower.receive_append(B, 1, 13, [], commit=13)
    await _run_pending(follower)
    machine.may_persist.set()
    await _run_pending(follower)
    assert follower.tasks[0].done(), "the installation has finished"
    return follower


def no_entries_are_applied_during_install() -> None:
    """Raft 7: the snapshot would overwrite their effects, and they would not be applied again."""
    follower = asyncio.run(_install_a_snapshot())
    assert follower.host.machine.index == follower.raft.applied_index == 13
    assert follower.host.machine.calls == ["persist 12", "restore 12", "apply 13"]


def corrupt_snapshot_is_requested_again() -> None:
    """S8: the received bytes do not match the digest."""
    follower = _caught_up_replica(10)
    snapshot = EncodedSnapshot.encode(RaftSnapshot(11, 1, b"", b"manifest", b"state"))
    damaged = EncodedSnapshot(
        snapshot.index, snapshot.term, snapshot.content[:-1] + b"?", snapshot.digest
    )
    assert _deliver_snapshot(follower, damaged)["offset"] == 0
    assert not follower.tasks
    assert _deliver_snapshot(follower, snapshot)["offset"] == len(snapshot.content)
    assert follower.tasks


def stateless_replica_does_not_campaign() -> None:
    """S8: as leader, it could not apply entries."""
    replica = _caught_up_replica(10)
    replica.core.applier.needed_snapshot_index = 5
    advance(10.0)
    replica.tick()
    assert not replica.sent
    assert replica.seconds_to_election > 0


def interim_leader_replicates_longest_log() -> None:
    """S8: of two voters, only the one that lost its state has the log to win an election."""
    replica = _caught_up_replica(10)
    replica.core.applier.needed_snapshot_index = 5
    asked = {"type": "pre_vote", "term": 2, "last_log_index": 9, "last_log_term": 1}
    advance(10.0)
    replica.handle(B, asked)
    assert replica.sent.pop()[1]["granted"] is False
    replica.campaign()
    assert {message["type"] for _, message in replica.sent} == {"pre_vote", "request_vote"}
    replica.handle(B, {"type": "response_vote", "term": 2})
    replica.connect()
    for match, role in ((10, LEADER), (11, FOLLOWER)):
        replica.receive_response(B, 2, match + 1, success=True)
        advance(0.02)
        replica.tick()
        assert replica.raft.role == role
    assert replica.sent[-1] == (B, {"type": "timeout_now", "term": 2})


def compaction_does_not_restart_transfer() -> None:
    """A3: the snapshot in transfer and the entries after it are retained."""
    leader = _caught_up_replica(100, is_leader=True)
    snapshot = EncodedSnapshot.encode(RaftSnapshot(50, 1, b"", b"manifest", b"state"))
    leader.core.snapshot_sender.transfers[B] = transfer = SnapshotTransfer(
        1, 50, leader.raft.now(), snapshot, snapshot.index
    )
    leader.core.snapshot_sender.compact(90)
    assert leader.journal.first_index == 51
    assert leader.core.snapshot_sender.transfers[B] is transfer
    leader.core.snapshot_sender.transfers.clear()
    leader.core.snapshot_sender.compact(90)
    assert leader.journal.first_index == 91


def snapshot_is_sent_only_after_verification() -> None:
    """A diverged leader must not spread its state to followers."""
    digests: Any = SimpleNamespace(
        is_verified=lambda index: index <= 40,
        is_disputed=False,
        requested_second=0,
        request_checkpoint=lambda second: None,
    )
    leader = _caught_up_replica(100, is_leader=True)
    verifier = SnapshotVerifier(
        detector=digests,
        engine=SimpleNamespace(now_ms=0),  # type: ignore[arg-type]  # only now_ms is read
        clock=SimpleNamespace(monotonic=leader.raft.now),
    )
    leader.host.machine = SimpleNamespace(can_send_snapshot=verifier.can_send)
    snapshot = EncodedSnapshot.encode(RaftSnapshot(50, 1, b"", b"manifest", b"state"))
    leader.core.snapshot_sender.transfers[B] = SnapshotTransfer(
        1, 50, leader.raft.now(), snapshot, snapshot.index
    )
    leader.core.snapshot_sender.send(B)
    assert not leader.sent
    digests.is_verified = lambda index: index <= 60
    leader.core.snapshot_sender.send(B)
    assert [message["type"] for _, message in leader.sent] == ["snapshot_chunk"]


def replication_is_limited_to_a_window() -> None:
    """A8: further entries wait for an acknowledgement."""
    leader = _caught_up_replica(3, is_leader=True)
    for index in range(4, 44):
        leader.journal.add(bytes(BATCH_BYTES // 2), index, 1)
    leader.connect()
    leader.receive_response(B, 1, 4, success=True)
    leader.core.replicator.broadcast()
    sent = sum(
        len(command)
        for node, message in leader.sent
        for command, _, _ in message["entries"]
        if node == B
    )
    assert WINDOW_BYTES <= sent <= WINDOW_BYTES + BATCH_BYTES


class _RecordingStore(MemoryStore):
    """Records when a snapshot becomes durable."""

    def __init__(self, order: list[str]) -> None:
        super().__init__()
        self._order = order

    async def save_snapshot(self, index: int, state: bytes, manifest: bytes) -> tuple[str, int]:
        await asyncio.sleep(0)
        self._order.append("durable")
        return await super().save_snapshot(index, state, manifest)


async def _take_a_snapshot(order: list[str]) -> None:
    engine = Engine(
        store=_RecordingStore(order),
        clock=SystemClock(),
        replica_id="a",
        cluster_id="simulation",
        snapshot_entries=10,
        on_fatal=lambda error: order.append(str(error)),
    )
    engine.on_durable = lambda _index: order.append("compacted")
    await engine.recover()
    await engine.snapshot()
    await engine.close()


def log_is_compacted_after_snapshot_is_durable() -> None:
    """The log is compacted only after the snapshot that covers it is synced."""
    order: list[str] = []
    asyncio.run(_take_a_snapshot(order))
    assert order == ["durable", "compacted"]
