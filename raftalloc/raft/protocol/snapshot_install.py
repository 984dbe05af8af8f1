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
from typing import TYPE_CHECKING, Any, Final

from raftalloc.errors import DataDirectoryError
from raftalloc.ports import Image
from raftalloc.raft.protocol.handlers import Message
from raftalloc.raft.protocol.snapshot_send import Offering, Parcel
from raftalloc.raft.wal.recovery import REMEDY

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.ports import LogDisk, LogFile

logger = logging.getLogger(__name__)

DISK_SECONDS: Final = 5.0
"""Time for which snapshots are ignored after a spool I/O error."""
NAME: Final = "incoming.tmp"
AHEAD_CHUNKS_MAX: Final = 8
PIECE_BYTES: Final = 4 << 20
"""Size of each read from the spool file, so that other disk work can run in between."""


class Installing(Offering):
    """Receives and installs the leader's snapshots."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._incoming: Incoming | None = None
        self._installing = 0
        self._no_disk_until = 0.0
        self._wants = 0
        self._durable_waiters: list[tuple[int, asyncio.Future[None]]] = []
        super().__init__(*arguments, **options)

    def resume(self) -> None:
        """Finish an interrupted installation at startup and check the state against the log.

        Raises `DataDirectoryError` if the state is ahead of the log, or if there is a gap between
        them and no peer to send a snapshot.
        """
        journal, machine = self._SyncObj__raftLog, self._owner.machine
        remove_leftovers(self._owner.log_disk, self._owner.directory)
        held = machine.installed()
        if (
            held is not None
            and held.index >= journal.first_index - 1
            and journal.term_at(held.index) != held.term
        ):
            journal.install(held.index, held.term, held.members)
        first = journal.first_index
        reached = machine.begin(first)
        if reached and journal.is_new:
            raise DataDirectoryError(
                f"{self._owner.directory}: there is no Raft log, but the state is at index "
                f"{reached}, so votes and acknowledged entries have been lost; restore the log, "
                "or move the data directory away and rebuild the replica from its peers"
            )
        if reached > journal.last_index:
            raise DataDirectoryError(
                f"{self._owner.directory}: the Raft log ends at index {journal.last_index}, "
                f"but the state is at index {reached}, so votes and acknowledged entries "
                f"have been lost; {REMEDY}"
            )
        if first > 1 and reached < first - 1:
            if not self._SyncObj__otherNodes:
                raise DataDirectoryError(
                    f"the state ends at index {reached}, but the Raft log begins at {first} "
                    "and no snapshot covers the gap; restore a backup"
                )
            logger.warning(
                "the state ends at index %d, but the Raft log begins at %d; "
                "waiting for a snapshot from the leader",
                reached,
                first,
            )
            self._wants = first - 1
        self._SyncObj__raftLastApplied = max(1, first - 1)

    @property
    def is_paused(self) -> bool:
        """Whether applying is paused to await or install a snapshot."""
        return bool(self._installing or self._wants)

    def ask_before_standing(self) -> None:
        """Suppress elections while this replica has no state to serve from."""
        if self.is_paused and not self._may_stand_paused():
            self._put_off_election()
        else:
            super().ask_before_standing()

    def _may_stand_paused(self) -> bool:
        """Return whether this replica is needed as interim leader."""
        return False

    def _on_timeout_now(self, node: Any, message: Message) -> None:
        if not self.is_paused:
            super()._on_timeout_now(node, message)

    def _also_answered(self) -> Message:
        """Request a snapshot if the state was lost."""
        wants = {"wants": self._wants} if self._wants and not self._installing else {}
        return {**super()._also_answered(), **wants}

    def handle_other(self, node: Any, message: Message) -> None:
        """Handle snapshot chunks."""
        if message["type"] == "snapshot_chunk":
            self._on_chunk(node, message)
        else:
            super().handle_other(node, message)

    def _on_chunk(self, node: Any, message: Message) -> None:
        if message["term"] < self._SyncObj__raftCurrentTerm:
            self._answer_chunk(node, message["digest"], 0)
            return
        self._follow(node, message)
        incoming = self._incoming
        if self._installing:
            if incoming is not None and incoming.is_of(message):
                self._answer_chunk(node, incoming.digest, incoming.size)
            return
        if not self._lacks(message["index"]):
            self.drop_incoming()
            self._answer_chunk(node, message["digest"], 0, taken=True)
            return
        if incoming is None or not incoming.is_of(message):
            if message["offset"]:
                self._answer_chunk(node, message["digest"], 0)
                return
            if self.now() < self._no_disk_until:
                return
            incoming = self._begin_incoming(message)
        incoming.sender = node
        if not incoming.take(message["offset"], message["data"]):
            self._answer_chunk(node, incoming.digest, incoming.written)

    def _begin_incoming(self, message: Message) -> Incoming:
        self.drop_incoming()
        owner = self._owner
        incoming = Incoming(owner.log_disk, owner.directory, message, written=self._on_written)
        self._incoming = incoming
        return incoming

    def drop_incoming(self) -> None:
        """Discard the incoming snapshot, if any."""
        incoming, self._incoming = self._incoming, None
        if incoming is not None:
            incoming.drop()

    def _on_written(self, incoming: Incoming, error: OSError | None) -> None:
        """Acknowledge spooled bytes. When complete, install the snapshot or request it again."""
        if error is not None:
            self._not_written(incoming, error)
            return
        confirmed = incoming.written
        if confirmed >= incoming.size:
            if incoming.is_right:
                self._installing = incoming.index
                self._owner.spawn(self._install(incoming))
            else:
                self._came_damaged(incoming)
                confirmed = 0
        self._answer_chunk(incoming.sender, incoming.digest, confirmed)

    def _not_written(self, incoming: Incoming, error: OSError) -> None:
        logger.warning("cannot store the snapshot at index %d: %s", incoming.index, error)
        self._no_disk_until = self.now() + DISK_SECONDS
        self._installing = 0
        self.drop_incoming()

    def _came_damaged(self, incoming: Incoming) -> None:
        logger.warning(
            "the snapshot at index %d failed verification; requesting it again", incoming.index
        )
        self._installing = 0
        self.drop_incoming()

    def _lacks(self, index: int) -> bool:
        """Return whether a snapshot covers our lost state, or else exceeds our commit index."""
        return index >= self._wants if self._wants else index > self._SyncObj__raftCommitIndex

    def _answer_chunk(self, node: Any, digest: bytes, offset: int, *, taken: bool = False) -> None:
        self._SyncObj__transport.send(
            node,
            {
                "type": "snapshot_answer",
                "term": self._SyncObj__raftCurrentTerm,
                "digest": digest,
                "offset": offset,
                "taken": taken,
                "next_node_idx": self._SyncObj__raftCommitIndex + 1,
            },
        )

    async def _install(self, incoming: Incoming) -> None:
        try:
            content = await incoming.content()
        except OSError as error:
            self._not_written(incoming, error)
            return
        if content is None:
            self._came_damaged(incoming)
            return
        try:
            image = Parcel(incoming.index, incoming.term, content, incoming.digest).image()
        except ValueError as error:
            raise DataDirectoryError(f"cannot decode the leader's snapshot: {error}") from error
        del content
        await self._owner.machine.keep(image)
        self._SyncObj__raftLog.install(image.index, image.term, image.members)
        await self._durable()
        self._owner.machine.adopt(image)
        self._installed(image)

    def _installed(self, image: Image) -> None:
        """Advance Raft to the snapshot's index and resume applying."""
        logger.info("installed the leader's snapshot at index %d", image.index)
        self._SyncObj__raftLastApplied = max(self._SyncObj__raftLastApplied, image.index)
        if image.index > self._SyncObj__raftCommitIndex:
            self._SyncObj__raftCommitIndex = image.index
            self._SyncObj__raftLog.setRaftCommitIndex(image.index)
        self.restore_members(image.index, image.members)
        self._forget_callers(image.index)
        incoming, self._incoming = self._incoming, None
        self._installing = self._wants = 0
        leader = self._SyncObj__raftLeader
        if incoming is not None:
            incoming.drop()
        if incoming is not None and leader in self._SyncObj__otherNodes:
            self._answer_chunk(leader, incoming.digest, incoming.size, taken=True)
        self._owner.driver.kick()

    def _forget_callers(self, index: int) -> None:
        """Fail proposals up to `index`, which a snapshot covers, with `OutcomeUnknown`."""
        raise NotImplementedError

    async def _durable(self) -> None:
        """Wait until all current WAL changes are durable."""
        journal = self._SyncObj__raftLog
        mark = journal.mark
        journal.sync()
        while journal.durable_mark < mark:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._durable_waiters.append((mark, waiter))
            await waiter

    def _wake_durable(self) -> None:
        waiters, self._durable_waiters = self._durable_waiters, []
        for mark, waiter in waiters:
            if mark > self._SyncObj__raftLog.durable_mark:
                self._durable_waiters.append((mark, waiter))
            elif not waiter.done():
                waiter.set_result(None)


def remove_leftovers(disk: LogDisk, directory: str) -> None:
    """Remove a spool file left by an earlier process. Raises `OSError`."""
    if NAME in disk.list(directory):
        disk.remove(f"{directory}/{NAME}")


class Incoming:
    """A temporary file that collects the chunks of one snapshot.

    Chunks are written in order, off the event loop, and acknowledged only once written. Memory use
    is therefore bounded by the leader's window plus a few out-of-order chunks. The file is never
    synced, because a restart discards it. It is hashed again when read back.
    """

    def __init__(
        self,
        disk: LogDisk,
        directory: str,
        message: dict[str, Any],
        *,
        written: Callable[[Incoming, OSError | None], None],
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
        self._ahead: dict[int, bytes] = {}
        self._pending: list[bytes] = []
        self._disk = disk
        self._path = f"{directory}/{NAME}"
        self._file: LogFile | None = None
        self._is_writing = self._is_over = False
        self._on_written = written

    def is_of(self, message: dict[str, Any]) -> bool:
        """Return whether a chunk belongs to this snapshot, whichever leader sent it."""
        return bool(self.digest == message["digest"] and self.index == message["index"])

    @property
    def bytes_in_memory(self) -> int:
        """The size of the chunks waiting to be written."""
        return sum(map(len, (*self._pending, *self._ahead.values())))

    @property
    def is_right(self) -> bool:
        """Whether all bytes have arrived and match the digest."""
        return self._received == self.size and self._hash.digest() == self.digest

    def take(self, offset: int, data: bytes) -> bool:
        """Accept a chunk, buffering a few out of order. Return whether it will be written."""
        if offset > self._received:
            is_new = offset not in self._ahead and len(self._ahead) < AHEAD_CHUNKS_MAX
            if is_new:
                self._ahead[offset] = data
            return is_new
        if offset < self._received or not data:
            return False
        self._add(data)
        while self._received in self._ahead:
            self._add(self._ahead.pop(self._received))
        self._write()
        return True

    async def content(self) -> bytes | None:
        """Read the complete file; return None on a digest mismatch. Raises `OSError`."""
        pieces: list[bytes] = []
        again = hashlib.blake2b(digest_size=len(self.digest) or 1)
        for offset in range(0, self.size, PIECE_BYTES):
            piece = await self._read(offset)
            again.update(piece)
            pieces.append(piece)
        return b"".join(pieces) if again.digest() == self.digest else None

    def drop(self) -> None:
        """Discard the buffered chunks and delete the file."""
        if self._is_over:
            return
        self._is_over = True
        self._pending.clear()
        self._ahead.clear()
        self._disk.submit(self._remove, lambda _error: None)

    def _add(self, data: bytes) -> None:
        self._received += len(data)
        self._hash.update(data)
        self._pending.append(data)

    def _write(self) -> None:
        """Write all pending chunks together, unless a write is in progress."""
        if self._is_writing or not self._pending or self._is_over:
            return
        content, self._pending = b"".join(self._pending), []
        at = self.written
        self._is_writing = True

        def work() -> None:
            if self._file is None:
                self._file = self._disk.create(self._path, max(self.size, 1))
            self._file.write_at(at, content)

        def done(error: OSError | None) -> None:
            self._is_writing = False
            if self._is_over:
                return
            if error is None:
                self.written += len(content)
                self._write()
            self._on_written(self, error)

        self._disk.submit(work, done)

    async def _read(self, offset: int) -> bytes:
        read: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        found: list[bytes] = []

        def work() -> None:
            assert self._file is not None, "the spool file must be written before it is read"
            found.append(self._file.read(offset, min(PIECE_BYTES, self.size - offset)))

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
