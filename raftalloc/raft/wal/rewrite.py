"""Write recovered WAL contents as a new log, to put them under another key."""

from contextlib import closing
from typing import TYPE_CHECKING, Final

from raftalloc.raft.wal.journal import SEGMENT_BYTES
from raftalloc.raft.wal.log_state import LogState, vote_record
from raftalloc.raft.wal.records import BASE, COMMIT, ENTRY, INCARNATION, PROMISE, SKIP, Record
from raftalloc.raft.wal.writer import SegmentWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftalloc.raft.wal.segments import Identity
    from raftalloc.runtime.ports import LogDisk
    from raftalloc.security.keyring import Keyring

_BATCH_BYTES: Final = 1 << 20


def write_log(
    disk: LogDisk,
    directory: str,
    identity: Identity,
    contents: LogState,
    *,
    keyring: Keyring,
    token: Callable[[int], bytes],
    segment_bytes: int = SEGMENT_BYTES,
) -> None:
    """Write a durable log that recovers to `contents` into an empty directory. Raises `OSError`."""
    writer = SegmentWriter(
        disk, directory, identity, token=token, segment_bytes=segment_bytes, keyring=keyring
    )
    written = LogState()
    with closing(writer):
        for records in _batches(contents):
            written.apply_records(records)
            writer.plan(records, written).run()
    assert written == contents, "the rewritten log differs from the original"


def _batches(contents: LogState) -> Iterator[list[Record]]:
    batch: list[Record] = [
        (INCARNATION, 0, 0, contents.incarnation),
        (PROMISE, 0, 0, contents.promise),
        (BASE, contents.base, contents.base_term, contents.base_members),
        vote_record(contents.current_term, contents.vote),
    ]
    size = 0
    for command, index, term in contents.entries:
        batch.append((ENTRY, index, term, command))
        size += len(command)
        if size >= _BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    batch += [
        (SKIP, index, contents.skipped_ms[index], reason.encode())
        for index, reason in contents.skips.items()
    ]
    yield [*batch, (COMMIT, contents.commit, 0, b"")]
