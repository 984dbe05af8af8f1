"""Read the WAL of a stopped replica, or mark one of its entries to be skipped."""

import fcntl
import os
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError, InvalidRequest
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import LOCK, Journal
from raftalloc.raft.wal.records import KIND_NAMES, Record
from raftalloc.raft.wal.recovery import read_header, read_log
from raftalloc.raft.wal.segments import SUFFIX, Identity, parse_sequence
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring, MissingKey

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftalloc.raft.wal.recovery import Segment

COMMAND_OFFSET: Final = 1
"""Length of an entry's type prefix, which is 0 for a proposal."""
_PROPOSAL: Final = b"\0"
REASON_CHARACTERS_MAX = 500


@dataclass(frozen=True, slots=True)
class LogSummary:
    """Summary of a WAL.

    The log is empty if `last_index < first_index`. `unfinished_bytes` is the size of a torn final
    write, which the next start discards. `key_id` is empty if the log is not encrypted.
    """

    directory: str
    cluster_id: str
    replica_id: str
    segments: int
    batches: int
    first_index: int
    last_index: int
    term: int
    vote: str | None
    commit_index: int
    unfinished_bytes: int
    key_id: str


@dataclass(frozen=True, slots=True)
class RecordView:
    """A WAL record and its location. `entry` holds the proposed bytes of a proposal only."""

    segment: str
    offset: int
    batch: int
    kind: str
    a: int
    b: int
    payload: bytes
    entry: bytes | None


@dataclass(frozen=True, slots=True)
class Proposals:
    """The first index of a WAL, and its proposals as (index, bytes, skip reason or "")."""

    first_index: int
    proposals: list[tuple[int, bytes, str]]


def find_log_directory(path: str) -> str:
    """Return `path` or `path/raft`, whichever holds a WAL, or raise `DataDirectoryError`."""
    for directory in (path, str(Path(path) / "raft")):
        if any(name.endswith(SUFFIX) for name in SystemLogDisk().list(directory)):
            return directory
    raise DataDirectoryError(
        f"{path}: no Raft log found; specify a replica's data directory or its raft subdirectory"
    )


@contextmanager
def hold_unused(directory: str) -> Iterator[None]:
    """Keep a replica from opening a WAL or data directory, without writing to it.

    Raises `DataDirectoryError` if a process has it locked.
    """
    with ExitStack() as stack:
        if os.path.exists(path := f"{directory}/{LOCK}"):
            lock = stack.enter_context(open(path, "rb"))
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError as error:
                holder = lock.read(32).decode("ascii", "replace").strip() or "unknown"
                raise DataDirectoryError(
                    f"{directory}: in use by pid {holder}; stop that replica first"
                ) from error
        yield


def check_unused(directory: str) -> None:
    """Raise `DataDirectoryError` if a process has the WAL locked."""
    with hold_unused(directory):
        return


def read_proposals(directory: str, identity: Identity, keyring: Keyring) -> Proposals | None:
    """Return the proposals in a WAL, or None if there is no WAL. Raises `DataDirectoryError`."""
    recovered = read_log(SystemLogDisk(), directory, identity, keyring=keyring)
    if recovered is None:
        return None
    log = recovered.contents
    return Proposals(
        log.base,
        [
            (index, command[COMMAND_OFFSET:], log.skips.get(index, ""))
            for command, index, _ in log.entries
            if command[:COMMAND_OFFSET] == _PROPOSAL
        ],
    )


def _select_log_key(directory: str, keyring: Keyring) -> Keyring:
    """Return the key of the WAL's first segment, or no key. Raises `DataDirectoryError`."""
    disk = SystemLogDisk()
    first = next(filter(parse_sequence, disk.list(directory)), None)
    try:
        return keyring.select(read_header(disk, f"{directory}/{first}").key_id if first else "")
    except MissingKey as error:
        raise error.at(directory) from None


def inspect_log(
    directory: str,
    on_record: Callable[[RecordView], None] | None = None,
    *,
    keyring: Keyring = NO_ENCRYPTION,
) -> LogSummary:
    """Read and verify the whole WAL, passing each record to `on_record`.

    Raises `DataDirectoryError` if it is corrupt or in use.
    """

    def visit(segment: Segment, offset: int, batch: int, records: list[Record]) -> None:
        if on_record is not None:
            for record in records:
                on_record(_view_record(segment, offset, batch, record))

    with hold_unused(directory):
        keyring = _select_log_key(directory, keyring)
        recovered = read_log(SystemLogDisk(), directory, None, visit, keyring=keyring)
    if recovered is None:
        raise DataDirectoryError(f"{directory}: no Raft log found")
    contents = recovered.contents
    header = recovered.segments[-1].header
    return LogSummary(
        directory=directory,
        cluster_id=header.cluster_id,
        replica_id=header.replica_id,
        segments=len(recovered.segments),
        batches=recovered.last_batch - recovered.segments[0].header.batch,
        first_index=contents.base,
        last_index=contents.next_index - 1,
        term=contents.current_term,
        vote=contents.vote,
        commit_index=min(contents.commit, contents.next_index - 1),
        unfinished_bytes=recovered.torn_end - recovered.end,
        key_id=header.key_id,
    )


def _view_record(segment: Segment, offset: int, batch: int, record: Record) -> RecordView:
    kind, a, b, payload = record
    is_proposal = KIND_NAMES[kind] == "entry" and payload[:COMMAND_OFFSET] == _PROPOSAL
    return RecordView(
        segment=segment.path,
        offset=offset,
        batch=batch,
        kind=KIND_NAMES[kind],
        a=a,
        b=b,
        payload=payload,
        entry=payload[COMMAND_OFFSET:] if is_proposal else None,
    )


def skip_entry(
    directory: str,
    index: int,
    *,
    at_ms: int,
    reason: str,
    token: Callable[[int], bytes],
    keyring: Keyring = NO_ENCRYPTION,
) -> RecordView:
    """Append a skip record to the WAL in `directory` and return the skipped entry.

    The write is crash-safe and holds the WAL lock. `token(n)` returns n unpredictable bytes.

    Raises:
        DataDirectoryError: The WAL is in use or corrupt.
        InvalidRequest: The entry is absent, is not a proposal, or is already skipped.
    """
    entries: dict[int, RecordView] = {}

    def see(record: RecordView) -> None:
        if record.kind == "entry" and record.a == index:
            entries[index] = record

    summary = inspect_log(directory, see, keyring=keyring)
    _validate_skip(index, summary.first_index, summary.last_index, entries.get(index), reason)
    identity = Identity(summary.cluster_id, summary.replica_id)
    journal = Journal(
        SystemLogDisk(), directory, identity, token=token, keyring=keyring.select(summary.key_id)
    )
    try:
        if index in journal.skips:
            raise InvalidRequest("index", f"entry {index} is already skipped", "start the replica")
        journal.skip(index, at_ms, reason)
        journal.flush()
        if journal.failure is not None:
            raise journal.failure
    finally:
        journal.close()
    return entries[index]


def _validate_skip(
    index: int, first: int, last: int, entry: RecordView | None, reason: str
) -> None:
    if not 0 < len(reason.strip()) <= REASON_CHARACTERS_MAX:
        problem = f"{len(reason)} characters"
        raise InvalidRequest(
            "reason", problem, f"give a reason of 1 to {REASON_CHARACTERS_MAX} characters"
        )
    if entry is None or not first <= index <= last:
        problem = f"{index} is not in this log, which holds {first}..{last}"
        raise InvalidRequest("index", problem, "list the entries with `raftalloc log dump`")
    if entry.entry is None:
        raise InvalidRequest(
            "index", f"entry {index} is internal to Raft", "only proposed entries can be skipped"
        )
