"""The follower's side of InstallSnapshot.

Chunks are spooled to disk. Once the digest is verified, applying pauses while the service persists
the snapshot, the log is rebased and synced, and the state is swapped, in that order. After a crash,
the next start finds the snapshot and completes the installation.

Safety rules, with their ids from the package's docstring:

- S13: Entries after the snapshot are kept if the log matches its last index and term.
- S14: A snapshot at or below the local commit index is ignored.
- S8: A replica with a gap between its state and its log requests a snapshot. It campaigns only if
  no other replica is electable (`interim_leader`).
"""

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError
from raftalloc.raft.protocol.snapshot_send import EncodedSnapshot
from raftalloc.raft.protocol.snapshot_spool import SnapshotSpool, remove_stale_spool
from raftalloc.raft.wal.recovery import REMEDY

if TYPE_CHECKING:
    from raftalloc.raft.membership import Peer
    from raftalloc.raft.protocol.adapter import Adapter
    from raftalloc.raft.protocol.applier import Applier
    from raftalloc.raft.protocol.configurations import Configurations
    from raftalloc.raft.protocol.durability_gate import DurabilityGate
    from raftalloc.raft.protocol.election import Election
    from raftalloc.raft.protocol.host import Host
    from raftalloc.raft.transport.base import Message
    from raftalloc.raft.wal.journal import Journal
    from raftalloc.runtime.ports import RaftSnapshot

logger = logging.getLogger(__name__)

DISK_RETRY_SECONDS: Final = 5.0
"""Time for which snapshots are ignored after a spool I/O error."""


class SnapshotReceiver:
    """Receives and installs the leader's snapshots."""

    def __init__(
        self,
        raft: Adapter,
        journal: Journal,
        transport: DurabilityGate,
        host: Host,
        *,
        configurations: Configurations,
        election: Election,
        applier: Applier,
    ) -> None:
        self._raft = raft
        self._journal = journal
        self._transport = transport
        self._host = host
        self._configurations = configurations
        self._election = election
        self._applier = applier
        self._spool: SnapshotSpool | None = None
        self._spool_retry_at = 0.0
        self._synced = asyncio.Event()

    def recover_state(self) -> None:
        """Finish an interrupted installation at startup and check the state against the log.

        Raises `DataDirectoryError` if the state is ahead of the log, or if there is a gap between
        them and no peer to send a snapshot.
        """
        journal = self._journal
        machine = self._host.machine
        remove_stale_spool(self._host.log_disk, self._host.directory)
        snapshot = machine.installed_snapshot()
        if (
            snapshot is not None
            and snapshot.index >= journal.first_index - 1
            and journal.term_at(snapshot.index) != snapshot.term
        ):
            journal.install(snapshot.index, snapshot.term, snapshot.members)
        first = journal.first_index
        state_index = machine.begin(first)
        if state_index and journal.is_new:
            raise DataDirectoryError(
                f"{self._host.directory}: there is no Raft log, but the state is at index "
                f"{state_index}, so votes and acknowledged entries have been lost; restore the log, "
                "or move the data directory away and rebuild the replica from its peers"
            )
        if state_index > journal.last_index:
            raise DataDirectoryError(
                f"{self._host.directory}: the Raft log ends at index {journal.last_index}, "
                f"but the state is at index {state_index}, so votes and acknowledged entries "
                f"have been lost; {REMEDY}"
            )
        if first > 1 and state_index < first - 1:
            if not self._configurations.peers:
                raise DataDirectoryError(
                    f"the state ends at index {state_index}, but the Raft log begins at {first} "
                    "and no snapshot covers the gap; restore a backup"
                )
            logger.warning(
                "the state ends at index %d, but the Raft log begins at %d; "
                "waiting for a snapshot from the leader",
                state_index,
                first,
            )
            self._applier.needed_snapshot_index = first - 1
        self._raft.applied_index = max(1, first - 1)
        self._raft.commit_index = journal.getRaftCommitIndex()

    def on_chunk(self, node: Peer, message: Message) -> None:
        """Spool a chunk, or tell the leader which offset is needed."""
        if message["term"] < self._raft.term:
            self._send_chunk_response(node, message["digest"], 0)
            return
        self._raft.follow(node, message["term"])
        self._election.on_leader_contact()
        spool = self._spool
        if self._applier.is_installing:
            if spool is not None and spool.matches(message):
                self._send_chunk_response(node, spool.digest, spool.size)
            return
        if not self._needs_snapshot(message["index"]):
            self.discard_spool()
            self._send_chunk_response(node, message["digest"], 0, installed=True)
            return
        if spool is None or not spool.matches(message):
            if message["offset"]:
                self._send_chunk_response(node, message["digest"], 0)
                return
            if self._raft.now() < self._spool_retry_at:
                return
            spool = self._open_spool(node, message)
        spool.sender = node
        if not spool.add_chunk(message["offset"], message["data"]):
            self._send_chunk_response(node, spool.digest, spool.written)

    def _open_spool(self, node: Peer, message: Message) -> SnapshotSpool:
        self.discard_spool()
        host = self._host
        spool = SnapshotSpool(
            host.log_disk,
            host.directory,
            message,
            sender=node,
            on_written=self._on_spool_written,
            keyring=host.keyring,
        )
        self._spool = spool
        return spool

    def discard_spool(self) -> None:
        """Discard the incoming snapshot, if any."""
        spool = self._spool
        self._spool = None
        if spool is not None:
            spool.discard()

    def _on_spool_written(self, spool: SnapshotSpool, error: OSError | None) -> None:
        """Acknowledge spooled bytes. When complete, install the snapshot or request it again."""
        if error is not None:
            self._on_spool_error(spool, error)
            return
        confirmed = spool.written
        if confirmed >= spool.size:
            if spool.is_verified:
                self._applier.is_installing = True
                self._host.spawn(self._install(spool))
            else:
                self._on_digest_mismatch(spool)
                confirmed = 0
        self._send_chunk_response(spool.sender, spool.digest, confirmed)

    def _on_spool_error(self, spool: SnapshotSpool, error: OSError) -> None:
        logger.warning("cannot store the snapshot at index %d: %s", spool.index, error)
        self._spool_retry_at = self._raft.now() + DISK_RETRY_SECONDS
        self._applier.is_installing = False
        self.discard_spool()

    def _on_digest_mismatch(self, spool: SnapshotSpool) -> None:
        logger.warning(
            "the snapshot at index %d failed verification; requesting it again", spool.index
        )
        self._applier.is_installing = False
        self.discard_spool()

    def _needs_snapshot(self, index: int) -> bool:
        """Return whether a snapshot covers our lost state, or else exceeds our commit index."""
        needed_index = self._applier.needed_snapshot_index
        return index >= needed_index if needed_index else index > self._raft.commit_index

    def _send_chunk_response(
        self, node: Peer, digest: bytes, offset: int, *, installed: bool = False
    ) -> None:
        self._transport.send(
            node,
            {
                "type": "snapshot_answer",
                "term": self._raft.term,
                "digest": digest,
                "offset": offset,
                "taken": installed,
                "next_node_idx": self._raft.commit_index + 1,
            },
        )

    async def _install(self, spool: SnapshotSpool) -> None:
        try:
            content = await spool.read_verified()
        except OSError as error:
            self._on_spool_error(spool, error)
            return
        if content is None:
            self._on_digest_mismatch(spool)
            return
        try:
            snapshot = EncodedSnapshot(spool.index, spool.term, content, spool.digest).decode()
        except ValueError as error:
            raise DataDirectoryError(f"cannot decode the leader's snapshot: {error}") from error
        del content
        await self._applier.wait_idle()
        await self._host.machine.persist_snapshot(snapshot)
        self._journal.install(snapshot.index, snapshot.term, snapshot.members)
        await self._wait_durable()
        if (restored := self._host.machine.restore_snapshot(snapshot)) is not None:
            await restored
        self._finish_install(snapshot)

    def _finish_install(self, snapshot: RaftSnapshot) -> None:
        """Advance Raft to the snapshot's index and resume applying."""
        logger.info("installed the leader's snapshot at index %d", snapshot.index)
        self._raft.applied_index = max(self._raft.applied_index, snapshot.index)
        self._raft.commit_index = max(self._raft.commit_index, snapshot.index)
        self._journal.setRaftCommitIndex(self._raft.commit_index)
        self._configurations.restore(snapshot.index, snapshot.members)
        self._raft.abandon_subscribers(snapshot.index)
        spool = self._spool
        self._spool = None
        self._applier.is_installing = False
        self._applier.needed_snapshot_index = 0
        leader = self._raft.leader
        if spool is not None:
            spool.discard()
        if spool is not None and leader is not None and leader in self._configurations.peers:
            self._send_chunk_response(leader, spool.digest, spool.size, installed=True)
        self._host.driver.schedule_tick()

    async def _wait_durable(self) -> None:
        """Wait until all current WAL changes are durable."""
        mark = self._journal.change_sequence
        self._journal.sync()
        while self._journal.durable_sequence < mark:
            self._synced.clear()
            await self._synced.wait()

    def on_durable(self) -> None:
        """Continue an installation that waits for the WAL."""
        self._synced.set()
