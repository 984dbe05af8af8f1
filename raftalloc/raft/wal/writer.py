"""The writing end of the Raft log: batches into segments, each synced before the next.

`plan` is called on the event loop and touches nothing; `Write.run` may block, and is run off it. A new segment is made
under another name, with its header synced, and only then renamed: a segment that has its name has its header. Once
that name is on the disk the segment before it is sealed, and only then the first batch is written.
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
"""Each segment is twice as large as the one before it, up to what is configured: a small log takes little room."""


@dataclass(slots=True)
class Write:
    """A batch on its way, and the segment it begins where it does not fit into the current one.

    seal, seal_at: what the current one, if there is any, ends with then, and where.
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
        """Write, and wait until it is on the disk. Raises OSError; then nothing may be written any more."""
        try:
            self.appender.write(self)
        except OSError as error:
            self.error = error
            raise


@dataclass(frozen=True, slots=True)
class _Before:
    """The log as the disk has it once the batch before is there: for the header of a segment."""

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
    """Where the next batch goes."""

    def __init__(
        self,
        disk: LogDisk,
        directory: str,
        identity: Identity,
        *,
        token: Callable[[int], bytes],
        segment_bytes: int,
    ) -> None:
        """Nothing is open; `resume` goes on with what was found. token: so many unpredictable bytes."""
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
        """Make what was found durable, and go on behind it. Raises OSError.

        A process that was killed, or whose sync failed, leaves in the kernel what may not be on the disk; only the last
        batch can be that. It is written again, since a sync alone may have nothing to do. What a torn write left is
        made zeros, or it would stand behind later batches.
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
        """Whoever made the last one may have been killed before, or have been of a version without seals."""
        file = self._disk.open(segment.path, writable=True)
        try:
            file.write_at(at, seal_of(segment.header))
            file.sync()
        finally:
            file.close()

    def plan(self, records: list[Record], after: Contents) -> Write:
        """The next batch; `after` is the log with it, `records` all that came since the last."""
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
        """Forget the segments that hold only what is below `index`; answers them, their files are there yet."""
        kept = 0
        while kept + 1 < len(self.segments) and self.segments[kept + 1].header.next_index <= index:
            kept += 1
        dropped, self.segments = self.segments[:kept], self.segments[kept:]
        return dropped

    @property
    def path(self) -> str:
        """Of the segment that is written to, or the directory while there is none."""
        return self.segments[-1].path if self.segments else self._directory

    def close(self) -> None:
        """Let go of the file."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def write(self, write: Write) -> None:
        """What `Write.run` does."""
        if write.begins is not None:
            self._begin(write.begins, write)
        assert self._file is not None
        self._file.write_at(write.offset, write.content)
        self._file.sync()
        for segment in write.drops:
            self._disk.remove(segment.path)
            # One by one, so that what is left never has a gap.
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
