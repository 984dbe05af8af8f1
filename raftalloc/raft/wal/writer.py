"""Append batches to WAL segments, syncing each before the next.

`SegmentWriter.plan` runs on the event loop and does no I/O. `BatchWrite.run` blocks and runs off
the loop.

A new segment is created under a temporary name and renamed once its header is synced, so every
segment has a valid header. When the rename is durable, the previous segment is sealed. Only then is
the first batch written.
"""

from __future__ import annotations

import posixpath
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.raft.wal.records import NONCE_BYTES, Record, batch_bytes, encode_batch
from raftalloc.raft.wal.recovery import Segment
from raftalloc.raft.wal.segments import (
    HEADER_BYTES,
    SEAL_BYTES,
    UNFINISHED,
    Header,
    Identity,
    encode_header,
    name_of,
    nonce_of,
    seal_of,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.ports import LogDisk, LogFile
    from raftalloc.raft.wal.log_state import Contents
    from raftalloc.raft.wal.recovery import Found

FIRST_SEGMENT_BYTES: Final = 1 << 20
"""Segments double from this size up to the configured limit, so a small log uses little space."""


@dataclass(slots=True)
class Write:
    """A planned write of one batch.

    If the batch does not fit, `new_segment` is created for it, and `seal` is written at
    `seal_offset` in the previous segment, if any.
    """

    appender: Appender
    offset: int
    content: bytes
    begins: Segment | None
    size: int
    seal: bytes = b""
    seal_at: int = 0
    drops: list[Segment] = field(default_factory=list)
    error: OSError | None = None

    def run(self) -> None:
        """Write and sync the batch. After an `OSError`, no further write is allowed."""
        try:
            self.appender.write(self)
        except OSError as error:
            self.error = error
            raise


@dataclass(frozen=True, slots=True)
class _Before:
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


class Appender:
    """Tracks the write position and rotates segments."""

    def __init__(
        self,
        disk: LogDisk,
        directory: str,
        identity: Identity,
        *,
        token: Callable[[int], bytes],
        segment_bytes: int,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._identity = identity
        self._token = token
        self._segment_bytes = max(segment_bytes, 2 * HEADER_BYTES)
        self._file: LogFile | None = None
        self._offset = 0
        self._size = 0
        self._before = _Before()
        self._seeded: Header | None = None
        self._seed = 0
        self.batch = 0
        self.segments: list[Segment] = []

    def resume(self, found: Found) -> None:
        """Make a recovered log durable and prepare to append to it. Raises `OSError`.

        After a crash or failed sync, the last batch may exist only in the page cache. It is
        rewritten because a sync alone skips pages marked clean. A torn write is zeroed so that its
        remains cannot follow later batches.
        """
        self.segments = list(found.segments)
        self._file = file = self._disk.open(found.segments[-1].path, writable=True)
        if found.torn_end > found.end:
            file.write_at(found.end, bytes(found.torn_end - found.end))
        if found.last_at:
            file.write_at(found.last_at, found.last_bytes)
        file.sync()
        self._disk.sync_directory(self._directory)
        if found.sealed_at:
            self._seal_again(found.segments[-2], found.sealed_at)
        self._offset, self._size, self.batch = found.end, found.size, found.last
        self._remember(found.contents)

    def _seal_again(self, segment: Segment, at: int) -> None:
        """Rewrite a seal, which a crash or an older version may have omitted."""
        file = self._disk.open(segment.path, writable=True)
        try:
            file.write_at(at, seal_of(segment.header))
            file.sync()
        finally:
            file.close()

    def plan(self, records: list[Record], after: Contents) -> Write:
        """Encode and position the next batch. `state_after` must already include `records`."""
        length = batch_bytes(records)
        begins: Segment | None = None
        seal, seal_at = b"", self._offset
        if self._offset + length + SEAL_BYTES > self._size:
            seal = seal_of(self.segments[-1].header) if self.segments else b""
            begins = self._next_segment(length)
        header = self.segments[-1].header
        self.batch += 1
        if header is not self._seeded:
            self._seeded, self._seed = header, header.seed
        content = encode_batch(
            self.batch, records, seed=self._seed, nonce=header.nonce, length=length
        )
        assert len(content) == length
        write = Write(self, self._offset, content, begins, self._size, seal, seal_at)
        self._offset += length
        self._remember(after)
        return write

    def drop_below(self, index: int) -> list[Segment]:
        """Detach the segments entirely below `index` and return them for deletion."""
        kept = 0
        while kept + 1 < len(self.segments) and self.segments[kept + 1].header.next_index <= index:
            kept += 1
        dropped, self.segments = self.segments[:kept], self.segments[kept:]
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

    def write(self, write: Write) -> None:
        """Perform a planned write and delete its obsolete segments."""
        if write.begins is not None:
            self._begin(write.begins, write)
        assert self._file is not None
        self._file.write_at(write.offset, write.content)
        self._file.sync()
        for segment in write.drops:
            self._disk.remove(segment.path)
            # Sync each removal so that a crash cannot leave a gap between segments.
            self._disk.sync_directory(self._directory)

    def _begin(self, segment: Segment, write: Write) -> None:
        unfinished = segment.path + UNFINISHED
        file = self._disk.create(unfinished, write.size)
        try:
            file.write_at(0, encode_header(segment.header))
            file.sync()
            self._disk.rename(unfinished, segment.path)
            self._disk.sync_directory(self._directory)
            if self._file is not None:
                self._file.write_at(write.seal_at, write.seal)
                self._file.sync()
        except BaseException:
            file.close()
            raise
        if self._file is not None:
            self._file.close()
        self._file = file

    def _next_segment(self, length: int) -> Segment:
        before, identity = self._before, self._identity
        sequence = self.segments[-1].header.sequence + 1 if self.segments else 1
        header = Header(
            cluster_id=identity.cluster_id,
            replica_id=identity.replica_id,
            sequence=sequence,
            batch=self.batch,
            next_index=before.next_index,
            base=before.base,
            base_term=before.base_term,
            base_members=before.base_members,
            current_term=before.current_term,
            vote=before.vote,
            commit=before.commit,
            incarnation=before.incarnation,
            promise=before.promise,
            nonce=nonce_of(self._token(NONCE_BYTES)),
        )
        segment = Segment(posixpath.join(self._directory, name_of(sequence)), header)
        self.segments.append(segment)
        wanted = max(FIRST_SEGMENT_BYTES, 2 * self._size)
        self._size = max(min(wanted, self._segment_bytes), HEADER_BYTES + length + SEAL_BYTES)
        self._offset = HEADER_BYTES
        return segment

    def _remember(self, contents: Contents) -> None:
        self._before = _Before(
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
