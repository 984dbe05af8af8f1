"""The follower's side of InstallSnapshot.

Chunks are spooled to disk. Once the digest is verified, applying pauses while the service persists
the snapshot, the log is rebased and synced, and the state is swapped, in that order. After a crash,
the next start finds the snapshot and completes the installation.

Safety rules, with their ids from docs/internals/consensus.md:

- S13: Entries after the snapshot are kept if the log matches its last index and term.
- S14: A snapshot at or below the local commit index is ignored.
- S8: A replica with a gap between its state and its log requests a snapshot. It campaigns only if
  no other replica is electable (`interim_leader`).
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from raftalloc.errors import DataDirectoryError
from raftalloc.ports import RaftSnapshot
from raftalloc.raft.protocol.handlers import Message
from raftalloc.raft.protocol.snapshot_send import EncodedSnapshot, SnapshotSendMixin
from raftalloc.raft.wal.recovery import REMEDY
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.ports import LogDisk, LogFile

logger = logging.getLogger(__name__)

DISK_RETRY_SECONDS: Final = 5.0
"""Time for which snapshots are ignored after a spool I/O error."""
SPOOL_FILE: Final = "incoming.tmp"
OUT_OF_ORDER_CHUNKS_MAX: Final = 8


class SnapshotInstallMixin(SnapshotSendMixin):
    """Receives and installs the leader's snapshots."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._spool: SnapshotSpool | None = None
        self._installing_index = 0
        self._unfinished_apply: asyncio.Future[object] | None = None
        self._spool_retry_at = 0.0
        self._needed_snapshot_index = 0
        self._durable_waiters: list[tuple[int, asyncio.Future[None]]] = []
        super().__init__(*arguments, **options)

    def recover_state(self) -> None:
        """Finish an interrupted installation at startup and check the state against the log.

        Raises `DataDirectoryError` if the state is ahead of the log, or if there is a gap between
        them and no peer to send a snapshot.
        """
        journal, machine = self._SyncObj__raftLog, self._owner.machine
        remove_stale_spool(self._owner.log_disk, self._owner.directory)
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
                f"{self._owner.directory}: there is no Raft log, but the state is at index "
                f"{state_index}, so votes and acknowledged entries have been lost; restore the log, "
                "or move the data directory away and rebuild the replica from its peers"
            )
        if state_index > journal.last_index:
            raise DataDirectoryError(
                f"{self._owner.directory}: the Raft log ends at index {journal.last_index}, "
                f"but the state is at index {state_index}, so votes and acknowledged entries "
                f"have been lost; {REMEDY}"
            )
        if first > 1 and state_index < first - 1:
            if not self._SyncObj__otherNodes:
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
            self._needed_snapshot_index = first - 1
        self._SyncObj__raftLastApplied = max(1, first - 1)

    @property
    def is_paused(self) -> bool:
        """Whether applying is paused to await or install a snapshot."""
        return bool(self._installing_index or self._needed_snapshot_index)

    def maybe_start_pre_vote(self) -> None:
        """Suppress elections while this replica has no state to serve from."""
        if self.is_paused and not self._can_campaign_while_paused():
            self._reset_election_timeout()
        else:
            super().maybe_start_pre_vote()

    def _can_campaign_while_paused(self) -> bool:
        """Return whether this replica is needed as interim leader."""
        return False

    def _on_timeout_now(self, node: Any, message: Message) -> None:
        if not self.is_paused:
            super()._on_timeout_now(node, message)

    def _extra_response_fields(self) -> Message:
        """Request a snapshot if the state was lost."""
        request = (
            {"wants": self._needed_snapshot_index}
            if self._needed_snapshot_index and not self._installing_index
            else {}
        )
        return {**super()._extra_response_fields(), **request}

    def handle_other(self, node: Any, message: Message) -> None:
        """Handle snapshot chunks."""
        if message["type"] == "snapshot_chunk":
            self._on_chunk(node, message)
        else:
            super().handle_other(node, message)

    def _on_chunk(self, node: Any, message: Message) -> None:
        if message["term"] < self._SyncObj__raftCurrentTerm:
            self._send_chunk_response(node, message["digest"], 0)
            return
        self._become_follower(node, message)
        spool = self._spool
        if self._installing_index:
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
            if self.now() < self._spool_retry_at:
                return
            spool = self._open_spool(message)
        spool.sender = node
        if not spool.add_chunk(message["offset"], message["data"]):
            self._send_chunk_response(node, spool.digest, spool.written)

    def _open_spool(self, message: Message) -> SnapshotSpool:
        self.discard_spool()
        owner = self._owner
        spool = SnapshotSpool(
            owner.log_disk,
            owner.directory,
            message,
            on_written=self._on_spool_written,
            keyring=owner.keyring,
        )
        self._spool = spool
        return spool

    def discard_spool(self) -> None:
        """Discard the incoming snapshot, if any."""
        spool, self._spool = self._spool, None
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
                self._installing_index = spool.index
                self._owner.spawn(self._install(spool))
            else:
                self._on_digest_mismatch(spool)
                confirmed = 0
        self._send_chunk_response(spool.sender, spool.digest, confirmed)

    def _on_spool_error(self, spool: SnapshotSpool, error: OSError) -> None:
        logger.warning("cannot store the snapshot at index %d: %s", spool.index, error)
        self._spool_retry_at = self.now() + DISK_RETRY_SECONDS
        self._installing_index = 0
        self.discard_spool()

    def _on_digest_mismatch(self, spool: SnapshotSpool) -> None:
        logger.warning(
            "the snapshot at index %d failed verification; requesting it again", spool.index
        )
        self._installing_index = 0
        self.discard_spool()

    def _needs_snapshot(self, index: int) -> bool:
        """Return whether a snapshot covers our lost state, or else exceeds our commit index."""
        return (
            index >= self._needed_snapshot_index
            if self._needed_snapshot_index
            else index > self._SyncObj__raftCommitIndex
        )

    def _send_chunk_response(
        self, node: Any, digest: bytes, offset: int, *, installed: bool = False
    ) -> None:
        self._SyncObj__transport.send(
            node,
            {
                "type": "snapshot_answer",
                "term": self._SyncObj__raftCurrentTerm,
                "digest": digest,
                "offset": offset,
                "taken": installed,
                "next_node_idx": self._SyncObj__raftCommitIndex + 1,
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
        if self._unfinished_apply is not None:
            await asyncio.wait([self._unfinished_apply])
        await self._owner.machine.persist_snapshot(snapshot)
        self._SyncObj__raftLog.install(snapshot.index, snapshot.term, snapshot.members)
        await self._wait_durable()
        if (restored := self._owner.machine.restore_snapshot(snapshot)) is not None:
            await restored
        self._finish_install(snapshot)

    def _finish_install(self, snapshot: RaftSnapshot) -> None:
        """Advance Raft to the snapshot's index and resume applying."""
        logger.info("installed the leader's snapshot at index %d", snapshot.index)
        self._SyncObj__raftLastApplied = max(self._SyncObj__raftLastApplied, snapshot.index)
        if snapshot.index > self._SyncObj__raftCommitIndex:
            self._SyncObj__raftCommitIndex = snapshot.index
            self._SyncObj__raftLog.setRaftCommitIndex(snapshot.index)
        self.restore_members(snapshot.index, snapshot.members)
        self._fail_proposals_through(snapshot.index)
        spool, self._spool = self._spool, None
        self._installing_index = self._needed_snapshot_index = 0
        leader = self._SyncObj__raftLeader
        if spool is not None:
            spool.discard()
        if spool is not None and leader in self._SyncObj__otherNodes:
            self._send_chunk_response(leader, spool.digest, spool.size, installed=True)
        self._owner.driver.schedule_tick()

    def _fail_proposals_through(self, index: int) -> None:
        """Fail proposals up to `index`, which a snapshot covers, with `OutcomeUnknown`."""
        raise NotImplementedError

    async def _wait_durable(self) -> None:
        """Wait until all current WAL changes are durable."""
        journal = self._SyncObj__raftLog
        mark = journal.change_sequence
        journal.sync()
        while journal.durable_sequence < mark:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._durable_waiters.append((mark, waiter))
            await waiter

    def _wake_durable_waiters(self) -> None:
        waiters, self._durable_waiters = self._durable_waiters, []
        for mark, waiter in waiters:
            if mark > self._SyncObj__raftLog.durable_sequence:
                self._durable_waiters.append((mark, waiter))
            elif not waiter.done():
                waiter.set_result(None)


def remove_stale_spool(disk: LogDisk, directory: str) -> None:
    """Remove a spool file left by an earlier process. Raises `OSError`."""
    if SPOOL_FILE in disk.list(directory):
        disk.remove(f"{directory}/{SPOOL_FILE}")


def _spool_context(offset: int) -> bytes:
    return b"spool %d" % offset


class SnapshotSpool:
    """A temporary file that collects the chunks of one snapshot.

    Chunks are written in order, off the event loop, and acknowledged only once written. Memory use
    is therefore bounded by the leader's window plus a few out-of-order chunks. The file is never
    synced, because a restart discards it. Each write is sealed separately, and the file is read
    back and hashed again in the same pieces, so that other disk work can run in between.
    """

    def __init__(
        self,
        disk: LogDisk,
        directory: str,
        message: dict[str, Any],
        *,
        on_written: Callable[[SnapshotSpool, OSError | None], None],
        keyring: Keyring = NO_ENCRYPTION,
    ) -> None:
        """Take the metadata from the first chunk. `on_written` is called after each write."""
        self.index: int = message["index"]
        self.term: int = message["index_term"]
        self.size: int = message["size"]
        self.digest: bytes = message["digest"]
        self.sender: Any = None
        """Sender of the latest chunk, which receives the acknowledgements."""
        self.written = 0
        """Length of the prefix written to the file, in bytes."""
        self._received = 0
        self._hash = hashlib.blake2b(digest_size=len(self.digest) or 1)
        self._out_of_order: dict[int, bytes] = {}
        self._pending: list[bytes] = []
        self._keyring = keyring
        self._piece_ends = [0]
        self._disk = disk
        self._path = f"{directory}/{SPOOL_FILE}"
        self._file: LogFile | None = None
        self._is_writing = self._is_discarded = False
        self._on_written = on_written

    def matches(self, message: dict[str, Any]) -> bool:
        """Return whether a chunk belongs to this snapshot, whichever leader sent it."""
        return bool(self.digest == message["digest"] and self.index == message["index"])

    @property
    def bytes_in_memory(self) -> int:
        """The size of the chunks waiting to be written."""
        return sum(map(len, (*self._pending, *self._out_of_order.values())))

    @property
    def is_verified(self) -> bool:
        """Whether all bytes have arrived and match the digest."""
        return self._received == self.size and self._hash.digest() == self.digest

    def add_chunk(self, offset: int, data: bytes) -> bool:
        """Accept a chunk, buffering a few out of order. Return whether it will be written."""
        if offset > self._received:
            is_new = (
                offset not in self._out_of_order
                and len(self._out_of_order) < OUT_OF_ORDER_CHUNKS_MAX
            )
            if is_new:
                self._out_of_order[offset] = data
            return is_new
        if offset < self._received or not data:
            return False
        self._add(data)
        while self._received in self._out_of_order:
            self._add(self._out_of_order.pop(self._received))
        self._write()
        return True

    async def read_verified(self) -> bytes | None:
        """Read the complete file; return None on a digest mismatch. Raises `OSError`."""
        pieces: list[bytes] = []
        hasher = hashlib.blake2b(digest_size=len(self.digest) or 1)
        for start, end in pairwise(self._piece_ends):
            try:
                piece = self._keyring.open(await self._read(start, end), _spool_context(start))
            except DataDirectoryError:
                return None
            hasher.update(piece)
            pieces.append(piece)
        return b"".join(pieces) if hasher.digest() == self.digest else None

    def discard(self) -> None:
        """Discard the buffered chunks and delete the file."""
        if self._is_discarded:
            return
        self._is_discarded = True
        self._pending.clear()
        self._out_of_order.clear()
        self._disk.submit(self._remove, lambda _error: None)

    def _add(self, data: bytes) -> None:
        self._received += len(data)
        self._hash.update(data)
        self._pending.append(data)

    def _write(self) -> None:
        """Write all pending chunks together, unless a write is in progress."""
        if self._is_writing or not self._pending or self._is_discarded:
            return
        content, self._pending = b"".join(self._pending), []
        at = self._piece_ends[-1]
        self._is_writing = True

        def work() -> None:
            if self._file is None:
                self._file = self._disk.create(self._path, max(self.size, 1))
            stored = self._keyring.seal(content, _spool_context(at))
            self._file.write_at(at, stored)
            self._piece_ends.append(at + len(stored))

        def done(error: OSError | None) -> None:
            self._is_writing = False
            if self._is_discarded:
                return
            if error is None:
                self.written += len(content)
                self._write()
            self._on_written(self, error)

        self._disk.submit(work, done)

    async def _read(self, start: int, end: int) -> bytes:
        read: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        found: list[bytes] = []

        def work() -> None:
            assert self._file is not None, "the spool file must be written before it is read"
            found.append(self._file.read(start, end - start))

        def done(error: OSError | None) -> None:
            if read.done():
                return
            if error is None:
                read.set_result(found[0])
            else:
                read.set_exception(error)

        self._disk.submit(work, done)
        return await read

    def _remove(self) -> None:
        if self._file is not None:
            self._file.close()
            self._disk.remove(self._path)
            self._file = None
