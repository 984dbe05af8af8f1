"""Read and verify a WAL without modifying it.

A torn write at the end of the last segment is tolerated, and the log ends before it. Any other
corruption is reported with its file, offset and a remedy. Logs of other replicas and logs in newer
formats are refused.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.errors import DataDirectoryError
from raftalloc.raft.wal.encryption import open_batch, verify_header
from raftalloc.raft.wal.log_state import Impossible, LogState
from raftalloc.raft.wal.records import Damage, Record, decode_batch_header, decode_records
from raftalloc.raft.wal.segments import (
    FORMAT,
    HEADER_BYTES,
    Header,
    Identity,
    NewerFormat,
    check_torn,
    decode_header,
    encode_seal,
    parse_sequence,
)
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring, MissingKey

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import LogDisk

PYSYNCOBJ_JOURNAL: Final = "journal"
"""File name of pysyncobj's journal, which is not supported."""
REMEDY: Final = (
    "nothing was changed; check the disk; if a majority of the cluster is healthy without this "
    "replica, move its data directory away, start it empty and run `raftalloc replica replace`"
)


@dataclass(frozen=True, slots=True)
class Segment:
    """A WAL segment file."""

    path: str
    header: Header


@dataclass(frozen=True, slots=True)
class RecoveredLog:
    """The result of reading a WAL. Offsets refer to the last segment unless noted.

    Attributes:
        last_batch: Number of the last complete batch.
        last_batch_offset: Its offset, or 0 if the last segment has no batch.
        last_batch_data: Its encoded bytes.
        end: Offset for the next batch.
        torn_end: End of a torn write, or `end` if there is none.
        size: File size of the last segment.
        seal_offset: Position for the previous segment's seal, or 0 if there is only one segment.
    """

    segments: list[Segment]
    contents: LogState
    last_batch: int
    last_batch_offset: int
    last_batch_data: bytes
    end: int
    torn_end: int
    size: int
    seal_offset: int


def check_directory(
    disk: LogDisk, directory: str, identity: Identity | None, keyring: Keyring = NO_ENCRYPTION
) -> list[Segment]:
    """List the segments, verifying only their headers. Raises `DataDirectoryError`.

    All segments must belong to `identity` or, if that is None, to the same replica, and be
    under the active key.
    """
    names = disk.list(directory)
    if PYSYNCOBJ_JOURNAL in names:
        raise DataDirectoryError(
            f"{directory}/{PYSYNCOBJ_JOURNAL}: unsupported log format from an older raftalloc; "
            "nothing was changed; use that version, or another data directory"
        )
    segments: list[Segment] = []
    for name in names:
        sequence = parse_sequence(name)
        if sequence is None:
            continue
        path = f"{directory}/{name}"
        header = read_header(disk, path)
        _check_identity(path, header, identity)
        _check_key(path, header, keyring)
        identity = header.identity
        if header.sequence != sequence:
            raise _corruption_error(path, Damage(0, f"the file holds segment {header.sequence}"))
        if segments and sequence != segments[-1].header.sequence + 1:
            missing = segments[-1].header.sequence + 1
            raise DataDirectoryError(f"{directory}: segment {missing} is missing; {REMEDY}")
        segments.append(Segment(path, header))
    return segments


def read_log(
    disk: LogDisk,
    directory: str,
    identity: Identity | None,
    visit: Callable[[Segment, int, int, list[Record]], None] | None = None,
    *,
    keyring: Keyring = NO_ENCRYPTION,
) -> RecoveredLog | None:
    """Read the whole log, or return None if it has no segments. Raises `DataDirectoryError`.

    `visit` is called with the segment, offset, number and records of each batch.
    """
    segments = check_directory(disk, directory, identity, keyring)
    if not segments:
        return None
    first = segments[0].header
    contents = LogState(
        start=first.next_index,
        base=first.base,
        base_term=first.base_term,
        base_members=first.base_members,
        current_term=first.current_term,
        vote=first.vote,
        commit=first.commit,
        incarnation=first.incarnation,
        promise=first.promise,
    )
    number = first.batch
    seal_offset = 0
    for segment, next_segment in zip(segments, [*segments[1:], None], strict=True):
        scan = _SegmentScanner(segment, contents, number, visit, keyring)
        try:
            data = _read_whole(disk, segment.path)
            scan.run(data, None if next_segment is None else next_segment.header.batch)
        except Damage as damage:
            raise scan.error(damage) from damage
        number = scan.number
        seal_offset = seal_offset if next_segment is None else scan.end
    if contents.start > contents.base:
        raise DataDirectoryError(
            f"{directory}: entries {contents.base}..{contents.start - 1} are missing, "
            f"in segments before {first.sequence}; {REMEDY}"
        )
    return RecoveredLog(
        segments=segments,
        contents=contents,
        last_batch=number,
        last_batch_offset=scan.last_batch_offset,
        last_batch_data=data[scan.last_batch_offset : scan.end] if scan.last_batch_offset else b"",
        end=scan.end,
        torn_end=scan.torn_end,
        size=len(data),
        seal_offset=seal_offset,
    )


class _SegmentScanner:
    """Applies the batches of one segment to a `LogState`."""

    def __init__(
        self,
        segment: Segment,
        contents: LogState,
        number: int,
        visit: Callable[[Segment, int, int, list[Record]], None] | None,
        keyring: Keyring,
    ) -> None:
        self._keyring = keyring
        self._segment = segment
        self._contents = contents
        self._visit = visit
        self.number = number
        self.last_batch_offset = 0
        self.end = HEADER_BYTES
        self.torn_end = HEADER_BYTES

    def run(self, data: bytes, last_of_segment: int | None) -> None:
        """Scan the segment, or raise `Damage`.

        `last_of_segment` is its final batch number, from the next segment's header if there is one.
        """
        if self._segment.header.batch != self.number:
            raise Damage(
                0, f"the segment follows batch {self._segment.header.batch}, not {self.number}"
            )
        while self.end < len(data) and self.number != last_of_segment:
            try:
                self._read_batch(data)
            except Damage:
                if data.endswith(bytes(len(data) - self.end)):
                    break  # unused preallocated space
                if last_of_segment is not None:
                    raise
                self._check_not_sealed(data)
                check_torn(data, self.end, self.number + 1, self._segment.header)
                self.torn_end = len(data.rstrip(b"\0"))
                return
        self.torn_end = self.end
        if last_of_segment is not None and self.number != last_of_segment:
            raise Damage(self.end, f"batches {self.number + 1}..{last_of_segment} are missing")

    def error(self, damage: Damage) -> DataDirectoryError:
        """Describe damage at the current position, with the index that cannot be reached."""
        problem = f"{damage.problem}; the log is unreadable from index {self._contents.next_index}"
        return _corruption_error(self._segment.path, Damage(damage.offset, problem))

    def _check_not_sealed(self, data: bytes) -> None:
        """Raise `Damage` if the last segment is sealed, which means its successor is lost."""
        header = self._segment.header
        if data.startswith(encode_seal(header), self.end):
            following = header.sequence + 1
            raise Damage(self.end, f"the next segment, {following}, is missing")

    def _read_batch(self, data: bytes) -> None:
        offset = self.end
        header = self._segment.header
        seed = header.seed
        nonce = header.nonce
        number, length = decode_batch_header(data, offset, seed=seed, nonce=nonce)
        records = decode_records(data, offset, length, seed=seed, nonce=nonce)
        if number != self.number + 1:
            raise Damage(offset, f"batch {number} follows batch {self.number}")
        try:
            records = open_batch(records, header, number, self._keyring)
            self._contents.apply_records(records)
        except (Impossible, UnicodeDecodeError, DataDirectoryError) as error:
            # The checksums are valid, so this is not a torn write and must not be discarded.
            raise self.error(Damage(offset, str(error))) from error
        if self._visit is not None:
            self._visit(self._segment, offset, number, records)
        self.number, self.last_batch_offset, self.end = number, offset, offset + length


def read_header(disk: LogDisk, path: str) -> Header:
    """Read a segment's header without authenticating it. Raises `DataDirectoryError`."""
    file = disk.open(path, writable=False)
    try:
        return decode_header(file.read(0, HEADER_BYTES))
    except NewerFormat as error:
        raise DataDirectoryError(
            f"{path}: written in format {error}, but this build supports format {FORMAT}; "
            "nothing was changed; use a newer raftalloc"
        ) from error
    except Damage as damage:
        raise _corruption_error(path, damage) from damage
    finally:
        file.close()


def _read_whole(disk: LogDisk, path: str) -> bytes:
    file = disk.open(path, writable=False)
    try:
        return file.read(0, file.size())
    finally:
        file.close()


def _check_identity(path: str, header: Header, identity: Identity | None) -> None:
    if identity is None or header.identity == identity:
        return
    raise DataDirectoryError(
        f"{path}: belongs to replica {header.replica_id!r} of cluster {header.cluster_id!r}, not to "
        f"{identity.replica_id!r} of {identity.cluster_id!r}; nothing was changed; use another directory"
    )


def _check_key(path: str, header: Header, keyring: Keyring) -> None:
    try:
        verify_header(header, keyring)
    except MissingKey as error:
        raise error.at(path) from None
    except Damage as damage:
        raise _corruption_error(path, damage) from damage


def _corruption_error(path: str, damage: Damage) -> DataDirectoryError:
    return DataDirectoryError(f"{path}: offset {damage.offset}: {damage.problem}; {REMEDY}")
