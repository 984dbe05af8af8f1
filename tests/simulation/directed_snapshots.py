"""Schedules about snapshots: see directed.py. Over the log of production, on a simulated disk."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from raftalloc.ports import RaftSnapshot
from raftalloc.raft import syncobj
from raftalloc.raft.config import Timing
from raftalloc.raft.node.interfaces import NodeHooks
from raftalloc.raft.protocol.interim_leader import InterimLeaderMixin
from raftalloc.raft.protocol.quorum import FOLLOWER, LEADER
from raftalloc.raft.protocol.replication import BATCH_BYTES, WINDOW_BYTES
from raftalloc.raft.protocol.snapshot_send import EncodedSnapshot, SnapshotTransfer
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Identity
from raftalloc.security.keyring import NO_ENCRYPTION
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.peers.divergence import SnapshotVerifier
from raftalloc.system import SystemClock
from tests.simulation.bench import A, B, C, Peer, _Base, seats_of
from tests.simulation.directed import SCHEDULES
from tests.simulation.disk import SimulatedDisk
from tests.simulation.rng import Dice
from tests.storage.memory_store import MemoryStore

_LOG: Any = syncobj._SyncObjCore


def journal_of(count: int, size: int = 1) -> Journal:
    dice = Dice(0, "journal")
    disk = SimulatedDisk(dice)
    journal = Journal(disk, "/raft", Identity("simulation", "a"), token=dice.token)
    journal.add(b"\x01", 1, 0)
    for index in range(2, count + 1):
        journal.add(b"x" * size, index, 1)
    journal.flush()
    return journal


class SnapshotBench(InterimLeaderMixin, _Base):
    """Replica a, whose log has `count` entries of term 1 on its disk, all of them committed and applied."""

    def __init__(self, count: int, size: int = 1) -> None:
        self.installs: list[str] = []
        self._owner: Any = SimpleNamespace(
            timing=Timing(tail_entries=0),
            log_disk=SimulatedDisk(Dice(0, "aside")),
            directory="/raft",
            keyring=NO_ENCRYPTION,
            driver=SimpleNamespace(schedule_tick=lambda: None),
            spawn=self._spawn,
        )
        super().__init__([0, 1], (B, C), 1, A)
        self._SyncObj__raftLog = journal_of(count, size)
        self._SyncObj__raftCommitIndex = self._SyncObj__raftLastApplied = count
        self._SyncObj__connectedNodes = {B, C}
        self._configurations = [(0, seats_of("a", "b", "c"))]
        self.apply_configuration()
        self.conf.appendEntriesPeriod = 0.05

    def _spawn(self, work: Any) -> None:
        """Nothing is done; that it was begun is what is asked."""
        work.close()
        self.installs.append("begun")

    def now(self) -> float:
        return self.time

    def leadership_lost_error(self) -> Exception:
        raise AssertionError("nobody reads")

    def take(self, leader: Peer, parcel: EncodedSnapshot) -> dict[str, Any]:
        """The whole snapshot in one message; what is answered."""
        self.handle(
            leader,
            {
                "type": "snapshot_chunk",
                "term": 1,
                "commit_index": 1,
                "index": parcel.index,
                "index_term": parcel.term,
                "size": len(parcel.content),
                "digest": parcel.digest,
                "offset": 0,
                "data": parcel.content,
            },
        )
        self._owner.log_disk.drain()
        return self.sent.pop()[1]


class _Machine:
    """Its state is an index; it makes a snapshot durable when it is told to."""

    def __init__(self, index: int) -> None:
        self.index = index
        self.story: list[str] = []
        self.may_keep = asyncio.Event()

    async def persist_snapshot(self, image: RaftSnapshot) -> None:
        self.story.append(f"keeps {image.index}")
        await self.may_keep.wait()

    def restore_snapshot(self, image: RaftSnapshot) -> None:
        self.story.append(f"adopts {image.index}")
        self.index = image.index

    def apply(self, index: int) -> None:
        self.story.append(f"applies {index}")
        self.index = index


class InstallingBench(SnapshotBench):
    """As SnapshotBench, but that it applies as production does, and that snapshots are installed."""

    def __init__(self, count: int) -> None:
        super().__init__(count)
        self._is_apply_blocked = False
        self._SyncObj__commandsWaitingCommit: dict[int, list[Any]] = {}
        self._journal: Journal = self._SyncObj__raftLog
        self._journal.on_durable = self._wake_durable_waiters
        self.machine = self._owner.machine = _Machine(count)
        self._owner.clock = SimpleNamespace(monotonic=self.now)
        self._owner.hooks = NodeHooks()

    def _spawn(self, work: Any) -> None:
        self.installing = asyncio.get_running_loop().create_task(work)

    def _apply_entry(self, index: int, command: bytes) -> None:
        self.machine.apply(index)

    def _fail_proposals_through(self, index: int) -> None:
        """There are none."""

    def append(self, leader: Peer, previous: int, count: int, commit: int) -> None:
        """So many entries of term 1; they are on the disk then."""
        entries = [(b"x", previous + number, 1) for number in range(1, count + 1)]
        self.handle(
            leader,
            {
                "type": "append_entries",
                "term": 1,
                "commit_index": commit,
                "entries": entries,
                "prevLogIdx": previous,
                "prevLogTerm": 1,
            },
        )
        self._journal.flush()

    _mark_applied = _LOG._mark_applied

    async def turn(self) -> None:
        """What waits for the disk goes on, as far as it can; then what may be applied is."""
        for _ in range(5):
            self._owner.log_disk.drain()
            self._journal.flush()
            await asyncio.sleep(0)
        _LOG._SyncObj__applyLogEntries(self)


def entries_behind_a_snapshot_stay() -> None:
    """S13: they were acknowledged."""
    journal = journal_of(10)
    journal.install(5, 1, b"")
    journal.flush()
    assert (journal.first_index, journal.last_index, journal.durable_index) == (6, 10, 10)


def entries_behind_another_entry_go() -> None:
    """S13: where the log has another entry at the snapshot's index, what follows it was never committed."""
    journal = journal_of(10)
    journal.install(5, 2, b"")
    assert (journal.first_index, journal.last_index, journal.term_at(5)) == (6, 5, 2)


def an_older_snapshot_is_not_taken() -> None:
    """S14: we have more."""
    follower = SnapshotBench(10)
    parcel = EncodedSnapshot.encode(RaftSnapshot(8, 1, b"", b"manifest", b"state"))
    answer = follower.take(B, parcel)
    assert answer["taken"], "there is no need for it"
    assert answer["next_node_idx"] == 11
    assert not follower.installs
    answer = follower.take(
        B, EncodedSnapshot.encode(RaftSnapshot(11, 1, b"", b"manifest", b"state"))
    )
    assert len(follower.installs) == 1


async def _install_a_snapshot() -> InstallingBench:
    """Its log goes beyond the snapshot; that all of it is committed it hears while the snapshot is made durable."""
    follower = InstallingBench(10)
    follower.append(B, previous=10, count=3, commit=10)
    follower.take(B, EncodedSnapshot.encode(RaftSnapshot(12, 1, b"", b"manifest", b"state")))
    await follower.turn()
    follower.append(B, previous=13, count=0, commit=13)
    await follower.turn()
    follower.machine.may_keep.set()
    await follower.turn()
    assert follower.installing.done(), "there is nothing left to wait for"
    return follower


def nothing_is_applied_while_a_snapshot_is_installed() -> None:
    """Raft 7: what is applied meanwhile goes with the state that is replaced, and nobody applies it again."""
    follower = asyncio.run(_install_a_snapshot())
    assert follower.machine.index == follower._SyncObj__raftLastApplied == 13
    assert follower.machine.story == ["keeps 12", "adopts 12", "applies 13"]


def a_damaged_snapshot_is_asked_for_again() -> None:
    """S8: what came is not what was sent."""
    follower = SnapshotBench(10)
    parcel = EncodedSnapshot.encode(RaftSnapshot(11, 1, b"", b"manifest", b"state"))
    damaged = EncodedSnapshot(parcel.index, parcel.term, parcel.content[:-1] + b"?", parcel.digest)
    assert follower.take(B, damaged)["offset"] == 0
    assert not follower.installs
    assert follower.take(B, parcel)["offset"] == len(parcel.content)
    assert follower.installs


def who_has_no_state_does_not_stand() -> None:
    """S8: it could not apply what it leads."""
    replica = SnapshotBench(10)
    replica._needed_snapshot_index = 5
    replica.time += 10.0
    replica.maybe_start_pre_vote()
    assert not replica.sent
    assert replica._SyncObj__raftElectionDeadline > replica.time


def the_longest_log_is_handed_on_without_a_state() -> None:
    """S8: nobody else can be elected. Found as seed 920311: two voters, one of which had lost its state."""
    replica = SnapshotBench(10)
    replica._needed_snapshot_index = 5
    asked = {"type": "pre_vote", "term": 2, "last_log_index": 9, "last_log_term": 1}
    replica.time += 10.0
    replica.handle(B, asked)
    assert replica.sent.pop()[1]["granted"] is False
    replica._SyncObj__raftElectionDeadline = 0
    replica.maybe_start_pre_vote()
    assert {message["type"] for _, message in replica.sent} == {"pre_vote"}

    replica._SyncObj__raftState = LEADER
    replica._SyncObj__raftMatchIndex[B] = 9
    replica.reconcile_membership()
    assert replica._SyncObj__raftState == LEADER
    replica._SyncObj__raftMatchIndex[B] = 10
    replica.reconcile_membership()
    assert replica.sent[-1] == (B, {"type": "timeout_now", "term": 1})
    assert replica._SyncObj__raftState == FOLLOWER


def a_transfer_is_not_begun_anew_by_a_compaction() -> None:
    """A3: its snapshot stays, and the log behind it."""
    leader = SnapshotBench(100)
    leader._SyncObj__raftState = 2
    parcel = EncodedSnapshot.encode(RaftSnapshot(50, 1, b"", b"manifest", b"state"))
    leader._snapshot_transfers[B] = offer = SnapshotTransfer(
        1, 50, leader.time, parcel, parcel.index
    )
    leader.compact(90)
    assert leader._SyncObj__raftLog.first_index == 51
    assert leader._snapshot_transfers[B] is offer
    leader._snapshot_transfers.clear()
    leader.compact(90)
    assert leader._SyncObj__raftLog.first_index == 91


def a_state_is_sent_once_it_is_vouched_for() -> None:
    """The alarm: a leader that errs must not make others like itself. Found as seed 242 of flips."""
    digests: Any = SimpleNamespace(
        is_verified=lambda index: index <= 40,
        is_disputed=False,
        requested_second=0,
        request_checkpoint=lambda second: None,
    )
    leader = SnapshotBench(100)
    verifier = SnapshotVerifier(
        detector=digests,
        engine=SimpleNamespace(now_ms=0),  # type: ignore[arg-type]  # all that it asks
        clock=SimpleNamespace(monotonic=leader.now),
    )
    leader._owner.machine = SimpleNamespace(can_send_snapshot=verifier.can_send)
    leader._SyncObj__raftState = 2
    parcel = EncodedSnapshot.encode(RaftSnapshot(50, 1, b"", b"manifest", b"state"))
    leader._snapshot_transfers[B] = SnapshotTransfer(1, 50, leader.time, parcel, parcel.index)
    leader._send_snapshot(B)
    assert not leader.sent
    digests.is_verified = lambda index: index <= 60
    leader._send_snapshot(B)
    assert [message["type"] for _, message in leader.sent] == ["snapshot_chunk"]


def who_is_behind_gets_a_window() -> None:
    """A8: the rest when that is confirmed."""
    leader = SnapshotBench(3, size=1)
    for index in range(4, 44):
        leader._SyncObj__raftLog.add(bytes(BATCH_BYTES // 2), index, 1)
    leader._SyncObj__raftState = 2
    leader._SyncObj__raftNextIndex = {B: 4, C: 44}
    leader._get_inflights(B).probing = False
    leader._SyncObj__sendAppendEntries()
    sent = sum(
        len(command)
        for node, message in leader.sent
        for command, _, _ in message["entries"]
        if node == B
    )
    assert WINDOW_BYTES <= sent <= WINDOW_BYTES + BATCH_BYTES


class _Told(MemoryStore):
    """Notes when a snapshot is on the disk."""

    def __init__(self, order: list[str]) -> None:
        super().__init__()
        self._order = order

    async def save_snapshot(self, index: int, state: bytes, manifest: bytes) -> tuple[str, int]:
        await asyncio.sleep(0)
        self._order.append("durable")
        return await super().save_snapshot(index, state, manifest)


async def _take_a_snapshot(order: list[str]) -> None:
    engine = Engine(
        store=_Told(order),
        clock=SystemClock(),
        replica_id="a",
        cluster_id="simulation",
        snapshot_entries=10,
        on_fatal=lambda error: order.append(str(error)),
    )
    engine.on_durable = lambda _index: order.append("forgotten")
    await engine.recover()
    await engine.snapshot()
    await engine.close()


def the_log_forgets_what_is_on_the_disk() -> None:
    """The log is compacted only after the snapshot that covers it is synced."""
    order: list[str] = []
    asyncio.run(_take_a_snapshot(order))
    assert order == ["durable", "forgotten"]


for _schedule in (
    entries_behind_a_snapshot_stay,
    entries_behind_another_entry_go,
    an_older_snapshot_is_not_taken,
    nothing_is_applied_while_a_snapshot_is_installed,
    a_damaged_snapshot_is_asked_for_again,
    who_has_no_state_does_not_stand,
    the_longest_log_is_handed_on_without_a_state,
    a_transfer_is_not_begun_anew_by_a_compaction,
    a_state_is_sent_once_it_is_vouched_for,
    who_is_behind_gets_a_window,
    the_log_forgets_what_is_on_the_disk,
):
    SCHEDULES[_schedule.__name__] = _schedule
