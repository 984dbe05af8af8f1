"""The write-ahead log of one replica's entries, term and vote, with group commit.

Changes accumulate in memory. `sync` writes them as one batch with one fdatasync, off the event
loop, while the next batch accumulates. A message that depends on a change must wait until
`durable_sequence` reaches the `change_sequence` at which it was built. After any I/O error, no
further write is attempted.

Entries from `first_index` on are also held in memory. Of the compacted prefix, only the last term
and the cluster configuration are retained.

The start after a failed write or sync rewrites the last batch, because the kernel may have marked
unwritten pages clean.
"""

import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, overload

from raftalloc.errors import DataDirectoryError, ReplicaFailed
from raftalloc.raft.wal.log_state import LogState, vote_record
from raftalloc.raft.wal.records import BASE, COMMIT, ENTRY, INCARNATION, PROMISE, SKIP, TRUNCATE
from raftalloc.raft.wal.recovery import check_directory, read_log
from raftalloc.raft.wal.segments import SUFFIX, TEMP_SUFFIX, Identity
from raftalloc.raft.wal.sync_meter import SyncMeter
from raftalloc.raft.wal.writer import SegmentWriter
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from raftalloc.raft.wal.log_state import Entry
    from raftalloc.raft.wal.records import Record
    from raftalloc.raft.wal.writer import BatchWrite
    from raftalloc.runtime.ports import LogDisk

logger = logging.getLogger(__name__)

SEGMENT_BYTES: Final = 64 << 20
LOCK: Final = "lock"
BATCH_ENTRIES_MAX: Final = 1024
_NO_OP: Final = b"\x01"
INCARNATION_BYTES: Final = 16
DATA_GONE_REMEDY: Final = (
    "if the data directory was moved, move it back and restart; otherwise replace this replica, "
    "or restore a backup if it is the only one"
)


@contextmanager
def _translate_os_errors(directory: str) -> Iterator[None]:
    """Convert `OSError` to `DataDirectoryError`."""
    try:
        yield
    except OSError as error:
        raise DataDirectoryError(
            f"{directory}: cannot open the Raft log ({error}); check the directory and its disk"
        ) from error


def check_log(
    disk: LogDisk, directory: str, identity: Identity, keyring: Keyring = NO_ENCRYPTION
) -> None:
    """Verify owner and key from the segment headers, read-only. Raises `DataDirectoryError`."""
    with _translate_os_errors(directory):
        check_directory(disk, directory, identity, keyring)


class Journal:
    """An open WAL. The camelCase methods implement pysyncobj's journal interface.

    Attributes:
        on_durable: Called on the event loop after each sync.
        on_fatal: Called once, with `ReplicaFailed`, if a write fails.
        syncs: Times the writes of `sync`. A running replica replaces it with one that has a clock.
    """

    def __init__(
        self,
        disk: LogDisk,
        directory: str,
        identity: Identity,
        *,
        token: Callable[[int], bytes],
        segment_bytes: int = SEGMENT_BYTES,
        keyring: Keyring = NO_ENCRYPTION,
    ) -> None:
        """Recover the log in an existing directory and make its contents durable.

        `token(n)` returns n unpredictable bytes. An invalid log raises `DataDirectoryError`, with
        only the lock file modified.
        """
        self.on_durable: Callable[[], None] = lambda: None
        self.on_fatal: Callable[[Exception], None] = lambda _error: None
        self.syncs = SyncMeter(lambda: 0.0)
        self._disk = disk
        self._directory = directory
        self._writer = SegmentWriter(
            disk, directory, identity, token=token, segment_bytes=segment_bytes, keyring=keyring
        )
        self._state = LogState()
        # Check before locking: the directory may belong to another replica.
        check_log(disk, directory, identity, keyring)
        with _translate_os_errors(directory):
            self._unlock = disk.lock(f"{directory}/{LOCK}")
            try:
                self._recover(identity, keyring)
            except BaseException:
                self._writer.close()
                self._unlock()
                raise
        self._pending: list[Record] = []
        self._writing: BatchWrite | None = None
        self._failure: Exception | None = None
        self._is_open = True
        self._commit_written = self._state.commit
        self._change_sequence = 0
        self._durable_sequence = 0
        self._writing_sequence = 0
        self._durable_index = self._state.next_index - 1
        self._writing_index = self._durable_index
        self._durable_vote = (self._state.current_term, self._state.vote)
        self._writing_vote = self._durable_vote
        self._token = token

    def _recover(self, identity: Identity, keyring: Keyring) -> None:
        recovered = read_log(self._disk, self._directory, identity, keyring=keyring)
        for name in self._disk.list(self._directory):
            if name.endswith(SUFFIX + TEMP_SUFFIX):
                self._disk.remove(f"{self._directory}/{name}")
        if recovered is None:
            return
        if recovered.torn_end > recovered.end:
            logger.warning(
                "%s: discarding a torn write of up to %d bytes after index %d",
                recovered.segments[-1].path,
                recovered.torn_end - recovered.end,
                recovered.contents.next_index - 1,
            )
        self._writer.resume(recovered)
        self._state = recovered.contents

    # State and durability

    @property
    def is_new(self) -> bool:
        """Whether no batch has ever been written."""
        return self._writer.batch == 0

    @property
    def change_sequence(self) -> int:
        """The number of changes made since the log was opened."""
        return self._change_sequence

    @property
    def durable_sequence(self) -> int:
        """The `change_sequence` up to which all changes are on disk."""
        return self._durable_sequence

    @property
    def is_writing(self) -> bool:
        """Whether a write is in progress, so that `on_durable` is still to be called."""
        return self._writing is not None

    @property
    def durable_index(self) -> int:
        """The last index up to which the current log is on disk."""
        return self._durable_index

    @property
    def durable_vote(self) -> tuple[int, str | None]:
        """The (term, voted for) pair on disk."""
        return self._durable_vote

    @property
    def first_index(self) -> int:
        """The index of the first retained entry; 1 before any compaction."""
        return self._state.base

    @property
    def last_index(self) -> int:
        """The index of the last entry, durable or not; `first_index - 1` if the log is empty."""
        state = self._state
        return state.start + len(state.entries) - 1

    @property
    def incarnation(self) -> bytes:
        """The random id assigned when this data directory was created."""
        return self._state.incarnation

    @property
    def promise(self) -> bytes:
        """The configuration promised during bootstrap, or empty. Immutable once set."""
        return self._state.promise

    def ensure_incarnation(self, incarnation: bytes = b"") -> bool:
        """Assign an incarnation, random by default, if the log has none.

        Returns True for a legacy log, which has records but had no incarnation.
        """
        if self._state.incarnation:
            return False
        self._add_record((INCARNATION, 0, 0, incarnation or self._token(INCARNATION_BYTES)))
        return self._writer.batch > 0

    def set_promise(self, members: bytes) -> None:
        """Record the bootstrap promise, once. It becomes durable with the next sync."""
        assert not self._state.promise, "the bootstrap promise is already set"
        self._add_record((PROMISE, 0, 0, members))

    @property
    def base_members(self) -> bytes:
        """The encoded configuration as of `first_index - 1`, or empty if none was recorded."""
        return self._state.base_members

    def term_at(self, index: int) -> int:
        """Return the term of a retained entry or of the last compacted one, otherwise -1."""
        state = self._state
        position = index - state.start
        if 0 <= position < len(state.entries):
            return state.entries[position][2]
        return state.base_term if index == state.base - 1 > 0 else -1

    def durable_entry(self, index: int) -> list[Entry]:
        """Return a list with the entry at `index` if it is retained and durable, or else empty."""
        state = self._state
        is_available = state.start <= index <= self._durable_index
        return [state.entries[index - state.start]] if is_available else []

    def batch_from(self, index: int, bytes_max: int) -> tuple[list[Entry], int]:
        """Return entries from `index` and their size, stopping once it reaches `bytes_max`."""
        position = index - self._state.start
        assert position >= 0, f"entry {index} has been compacted"
        batch = self._state.entries[position : position + BATCH_ENTRIES_MAX]
        size = 0
        for count, (command, _, _) in enumerate(batch, 1):
            size += len(command)
            if size >= bytes_max:
                del batch[count:]
                break
        return batch, size

    def find_tail_start(self, last_index: int, entries_max: int, bytes_max: int) -> int:
        """Return the start of the longest range that ends at `last_index` within both limits."""
        entries = self._state.entries
        start = self._state.start
        position = last_index + 1 - start
        lowest = max(0, position - entries_max)
        size = 0
        while position > lowest:
            size += len(entries[position - 1][0])
            if size > bytes_max:
                break
            position -= 1
        return start + position

    @property
    def skips(self) -> Mapping[int, str]:
        """The reason for each skipped entry, by index, excluding compacted entries."""
        return self._state.skips

    def skip(self, index: int, at_ms: int, reason: str) -> None:
        """Mark an existing entry so that it is never applied."""
        self._add_record((SKIP, index, at_ms, reason.encode()))

    @property
    def failure(self) -> Exception | None:
        """The write error that disabled this log, if any."""
        return self._failure

    def sync(self) -> None:
        """Start writing pending records. If a write is in progress, they follow it."""
        if self._writing is None and self._pending and self._failure is None and self._is_open:
            write = self._prepare_write()
            work = self.syncs.timed(write.run)
            self._disk.submit(work, lambda error: self._on_write_done(write, error))

    def flush(self) -> None:
        """Block until all records are durable or a write fails. Does not call `on_durable`."""
        self._disk.drain()
        if self._writing is not None:
            self._record_write_result(self._writing.error)
        while self._pending and self._failure is None:
            write = self._prepare_write()
            try:
                write.run()
            except OSError as error:
                self._record_write_result(error)
            else:
                self._record_write_result(None)

    def close(self, *, discard_pending: bool = False) -> None:
        """Flush, unless `discard_pending` is set, and release the lock. Idempotent."""
        if not self._is_open:
            return
        self._is_open = False
        if discard_pending:
            self._pending.clear()
        else:
            self._queue_commit_hint()
        self.flush()
        self._writer.close()
        self._disk.close()
        self._unlock()

    def _prepare_write(self) -> BatchWrite:
        records = self._pending
        self._pending = []
        if self._state.commit != self._commit_written and records[-1][0] != COMMIT:
            # The commit index is only a hint, so piggyback it on this batch.
            records.append((COMMIT, self._state.commit, 0, b""))
        self._commit_written = self._state.commit
        self._writing = write = self._writer.plan(records, self._state)
        if BASE in [record[0] for record in records]:
            write.obsolete_segments = self._writer.drop_below(self._state.base)
        self._writing_sequence = self._change_sequence
        self._writing_index = self.last_index
        self._writing_vote = (self._state.current_term, self._state.vote)
        return write

    def _on_write_done(self, write: BatchWrite, error: OSError | None) -> None:
        if self._writing is not write:
            return
        self._record_write_result(error)
        if self._failure is None and self._is_open:
            # Start the next write before the callback: the disk is the critical path.
            self.sync()
            self.on_durable()

    def _record_write_result(self, error: OSError | None) -> None:
        self._writing = None
        if error is None:
            self._durable_sequence = self._writing_sequence
            self._durable_index = self._writing_index
            self._durable_vote = self._writing_vote
            return
        remedy = "free disk space or replace the disk, then restart this replica"
        if isinstance(error, FileNotFoundError):
            remedy = DATA_GONE_REMEDY
        # Never retry: the kernel may have dropped the dirty pages, so a later sync proves nothing.
        self._failure = ReplicaFailed(
            f"{self._writer.path}: cannot write the Raft log ({error.strerror or error}); "
            f"no entry after index {self._durable_index} was acknowledged; {remedy}"
        )
        self._failure.__cause__ = error
        self.on_fatal(self._failure)

    def _add_record(self, record: Record) -> None:
        self._state.apply_records([record])
        self._pending.append(record)
        self._change_sequence += 1

    # Log operations, including pysyncobj's journal interface

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry. An empty log accepts any index from `first_index` on."""
        state = self._state
        if not state.entries and idx != state.next_index:
            self._add_record((BASE, idx, 0, b""))
        state.append(command, idx, term)
        self._pending.append((ENTRY, idx, term, command))
        self._change_sequence += 1

    def clear(self) -> None:
        """Discard all entries."""
        if self._state.entries:
            self._truncate(self._state.start - 1)

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        """Truncate conflicting entries from this list position (not log index) on."""
        if entryFrom < len(self._state.entries):
            self._truncate(self._state.start + entryFrom - 1)

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        """Compact the entries before this list position (not log index)."""
        if 0 < entryTo <= len(self._state.entries):
            before = self._state.entries[entryTo - 1]
            self.rebase(before[1] + 1, before[2])

    def rebase(self, first_index: int, term_before: int, members: bytes = b"") -> None:
        """Discard entries before `first_index`, which may be beyond the end of the log.

        `term_before` and `members` describe the snapshot at `first_index - 1`. Obsolete segments
        are deleted once the change is durable.
        """
        self._add_record((BASE, first_index, term_before, members))

    def install(self, index: int, term: int, members: bytes) -> None:
        """Rebase onto a snapshot, keeping later entries only if the log matches it."""
        if self.term_at(index) != term and index <= self.last_index:
            self._truncate(index - 1)
        self.rebase(index + 1, term, members or self.base_members)

    def _truncate(self, last_index: int) -> None:
        self._add_record((TRUNCATE, last_index, 0, b""))
        self._durable_index = min(self._durable_index, last_index)
        self._writing_index = min(self._writing_index, last_index)

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        entries = self._state.entries
        if entries or isinstance(item, slice) or self._state.base == 1:
            return entries[item]
        # pysyncobj assumes a non-empty log, so present the snapshot's last entry as a no-op.
        return (_NO_OP, self._state.base - 1, self._state.base_term)

    def __len__(self) -> int:
        """Count entries for pysyncobj. A fully compacted log has one placeholder."""
        return len(self._state.entries) or int(self._state.base > 1)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        """Record the commit hint, to be written with the next batch or by `onOneSecondTimer`."""
        self._state.commit = raftCommitIndex

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """Return the commit hint, clamped to the log. pysyncobj requires at least 1."""
        return max(1, self.first_index - 1, min(self._state.commit, self.last_index))

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        """Record the term and vote. They become durable with the next sync."""
        if (term, votedForNodeId) != (self._state.current_term, self._state.vote):
            self._add_record(vote_record(term, votedForNodeId))

    def getCurrentTerm(self) -> int:  # noqa: N802
        """Return the current term."""
        return self._state.current_term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        """Return the candidate voted for in the current term, if any."""
        return self._state.vote

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Persist the commit hint if no other write has carried it."""
        self._queue_commit_hint()
        self.sync()

    def _queue_commit_hint(self) -> None:
        if not self._pending and self._state.commit != self._commit_written:
            self._pending.append((COMMIT, self._state.commit, 0, b""))

    def _destroy(self) -> None:
        self.close()
