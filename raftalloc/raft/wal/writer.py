"""Append batches to WAL segments, syncing each before the next.

`SegmentWriter.plan` runs on the event loop and does no I/O. `BatchWrite.run` blocks and runs off
the loop.

A new segment is created under a temporary name and renamed once its header is synced, so every
segment has a valid header. When the rename is durable, the previous segment is sealed. Only then is
the first batch written.
"""

import posixpath
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.raft.wal.encryption import OutgoingBatch, sign_header
from raftalloc.raft.wal.records import NONCE_BYTES, Record, encode_batch
from raftalloc.raft.wal.recovery import Segment
from raftalloc.raft.wal.segments import (
    HEADER_BYTES,
    SEAL_BYTES,
    TEMP_SUFFIX,
    Header,
    Identity,
    encode_header,
    encode_seal,
    make_nonce,
    segment_name,
)
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.raft.wal.log_state import LogState
    from raftalloc.raft.wal.recovery import RecoveredLog
    from raftalloc.runtime.ports import LogDisk, LogFile

FIRST_SEGMENT_BYTES: Final = 1 << 20
"""Segments double from this size up to the configured limit, so a small log uses little space."""


@dataclass(slots=True)
class BatchWrite:
    """A planned write of one batch.

    If the batch does not fit, `new_segment` is created for it, and `seal` is written at
    `seal_offset` in the previous segment, if any.
    """

    writer: SegmentWriter
    offset: int
    content: bytes
    new_segment: Segment | None
    size: int
    seal: bytes = b""
    seal_offset: int = 0
    obsolete_segments: list[Segment] = field(default_factory=list)
    error: OSError | None = None

    def run(self) -> None:
        """Write and sync the batch. After an `OSError`, no further write is allowed."""
        try:
            self.writer.write(self)
        except OSError as error:
            self.error = error
            raise


@dataclass(slots=True)
class _HeaderState:
    """The log's state after the previous batch, for the next segment header."""

    next_index: int = 1
    base: int = 1
    base_term: int = 0
    base_members: bytes = b""
    current_term: int = 0
    vote: str | None = None
    commit: int = 0
    incarnation: bytes = b""
    promise: bytes = b""


class SegmentWriter:
    """Tracks the write position and rotates segments."""

    def __init__(
        self,
        disk: LogDisk,
        directory: str,
        identity: Identity,
        *,
        token: Callable[[int], bytes],
        segment_bytes: int,
        keyring: Keyring = NO_ENCRYPTION,
    ) -> None:
        self._keyring = keyring
        self._disk = disk
        self._directory = directory
        self._identity = identity
        self._token = token
        self._segment_bytes = max(segment_bytes, 2 * HEADER_BYTES)
        self._file: LogFile | None = None
        self._offset = 0
        self._size = 0
        self._header_state = _HeaderState()
        self._seed_header: Header | None = None
        self._seed = 0
        self.batch = 0
        self.segments: list[Segment] = []

    def resume(self, recovered: RecoveredLog) -> None:
        """Make a recovered log durable and prepare to append to it. Raises `OSError`.

        After a crash or failed sync, the last batch may exist only in the page cache. It is
        rewritten because a sync alone skips pages marked clean. A torn write is zeroed so that its
        remains cannot follow later batches.
        """
        self.segments = list(recovered.segments)
        self._file = file = self._disk.open(recovered.segments[-1].path, writable=True)
        if recovered.torn_end > recovered.end:
            file.write_at(recovered.end, bytes(recovered.torn_end - recovered.end))
        if recovered.last_batch_offset:
            file.write_at(recovered.last_batch_offset, recovered.last_batch_data)
        file.sync()
        self._disk.sync_directory(self._directory)
        if recovered.seal_offset:
            self._reseal(recovered.segments[-2], recovered.seal_offset)
        self._offset = recovered.end
        self._size = recovered.size
        self.batch = recovered.last_batch
        self._save_header_state(recovered.contents)

    def _reseal(self, segment: Segment, offset: int) -> None:
        """Rewrite a seal, which a crash or an older version may have omitted."""
        file = self._disk.open(segment.path, writable=True)
        try:
            file.write_at(offset, encode_seal(segment.header))
            file.sync()
        finally:
            file.close()

    def plan(self, records: list[Record], state_after: LogState) -> BatchWrite:
        """Encode and position the next batch. `state_after` must already include `records`."""
        outgoing = OutgoingBatch(records, self._keyring)
        length = outgoing.length
        new_segment: Segment | None = None
        seal = b""
        seal_offset = self._offset
        if self._offset + length + SEAL_BYTES > self._size:
            seal = encode_seal(self.segments[-1].header) if self.segments else b""
            new_segment = self._next_segment(length)
        header = self.segments[-1].header
        self.batch += 1
        if header is not self._seed_header:
            self._seed_header = header
            self._seed = header.seed
        stored = outgoing.stored_records(header, self.batch)
        content = encode_batch(
            self.batch, stored, seed=self._seed, nonce=header.nonce, length=length
        )
        assert len(content) == length
        write = BatchWrite(self, self._offset, content, new_segment, self._size, seal, seal_offset)
        self._offset += length
        self._save_header_state(state_after)
        return write

    def drop_below(self, index: int) -> list[Segment]:
        """Detach the segments entirely below `index` and return them for deletion."""
        kept = 0
        while kept + 1 < len(self.segments) and self.segments[kept + 1].header.next_index <= index:
            kept += 1
        dropped = self.segments[:kept]
        self.segments = self.segments[kept:]
        return dropped

    @property
    def path(self) -> str:
        """The path of the current segment, or the directory if there is none."""
        return self.segments[-1].path if self.segments else self._directory

    def close(self) -> None:
        """Close the current segment."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def write(self, write: BatchWrite) -> None:
        """Perform a planned write and delete its obsolete segments."""
        if write.new_segment is not None:
            self._rotate(write.new_segment, write)
        assert self._file is not None
        self._file.write_at(write.offset, write.content)
        self._file.sync()
        for segment in write.obsolete_segments:
            self._disk.remove(segment.path)
            # Sync each removal so that a crash cannot leave a gap between segments.
            self._disk.sync_directory(self._directory)

    def _rotate(self, segment: Segment, write: BatchWrite) -> None:
        temp_path = segment.path + TEMP_SUFFIX
        file = self._disk.create(temp_path, write.size)
        try:
            file.write_at(0, encode_header(segment.header))
            file.sync()
            self._disk.rename(temp_path, segment.path)
            self._disk.sync_directory(self._directory)
            if self._file is not None:
                self._file.write_at(write.seal_offset, write.seal)
                self._file.sync()
        except BaseException:
            file.close()
            raise
        if self._file is not None:
            self._file.close()
        self._file = file

    def _next_segment(self, length: int) -> Segment:
        state = self._header_state
        identity = self._identity
        sequence = self.segments[-1].header.sequence + 1 if self.segments else 1
        header = Header(
            cluster_id=identity.cluster_id,
            replica_id=identity.replica_id,
            sequence=sequence,
            batch=self.batch,
            next_index=state.next_index,
            base=state.base,
            base_term=state.base_term,
            base_members=state.base_members,
            current_term=state.current_term,
            vote=state.vote,
            commit=state.commit,
            incarnation=state.incarnation,
            promise=state.promise,
            nonce=make_nonce(self._token(NONCE_BYTES)),
        )
        header = sign_header(header, self._keyring)
        segment = Segment(posixpath.join(self._directory, segment_name(sequence)), header)
        self.segments.append(segment)
        wanted = max(FIRST_SEGMENT_BYTES, 2 * self._size)
        self._size = max(min(wanted, self._segment_bytes), HEADER_BYTES + length + SEAL_BYTES)
        self._offset = HEADER_BYTES
        return segment

    def _save_header_state(self, contents: LogState) -> None:
        self._header_state = _HeaderState(
            next_index=contents.next_index,
            base=contents.base,
            base_term=contents.base_term,
            base_members=contents.base_members,
            current_term=contents.current_term,
            vote=contents.vote,
            commit=contents.commit,
            incarnation=contents.incarnation,
            promise=contents.promise,
        )
