"""WAL segment files: naming, headers and torn write detection.

Segments are numbered from 00000000000000000001.wal, and only the last is appended to:

    header (4096 bytes) | batch | batch | ... | seal | preallocated zeros

A segment is durably sealed before the next one receives a batch. Without the seal, a log that lost
its newest segments would look complete. Versions that predate seals ignore them.

A header is `magic | format | length | crc`, fixed across formats, followed by a msgpack body and
its CRC32C.

The body holds the identity, sequence number, previous batch, next index, term, vote, commit index
and a nonce, so a segment does not depend on deleted predecessors. An invalid last batch counts as
torn if it contains an all-zero 512-byte sector and nothing valid follows.
"""

import struct
from dataclasses import asdict, dataclass
from typing import Final

import msgpack
from google_crc32c import value

from raftalloc.base.decoded import checked
from raftalloc.raft.wal.records import (
    BATCH_HEADER_BYTES,
    NONCE_BYTES,
    SEAL,
    Damage,
    decode_batch_header,
    encode_record,
)

FORMAT: Final = 2
"""Format 2 adds encryption. An unencrypted segment is still written in format 1."""
MAGIC: Final = b"raftalog"
SUFFIX: Final = ".wal"
TEMP_SUFFIX: Final = ".tmp"
HEADER_BYTES: Final = 4096
SEAL_BYTES: Final = BATCH_HEADER_BYTES
SECTOR: Final = 512
"""The unit that a disk writes atomically, in bytes."""
_PREFIX: Final = struct.Struct("<8sII")
_CRC: Final = struct.Struct("<I")
_BODY_AT: Final = _PREFIX.size + _CRC.size


class NewerFormat(Exception):
    """The segment needs a newer raftalloc. The argument is its format version."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The replica that owns a log."""

    cluster_id: str
    replica_id: str


@dataclass(frozen=True, slots=True)
class Header:
    """The log's state at the start of a segment, which allows deleting older segments.

    Field names are stored. Fields with defaults may be absent in older segments. Those not listed
    here are as in `LogState`.

    Attributes:
        sequence: Segment number, consecutive from 1.
        batch: Number of the last batch before this segment.
        nonce: Random bytes that delimit batches and seed their checksums.
        key_id, tag: Present only in an encrypted segment; see `encryption`.
    """

    cluster_id: str
    replica_id: str
    sequence: int
    batch: int
    next_index: int
    base: int
    base_term: int
    current_term: int
    vote: str | None
    commit: int
    nonce: bytes
    base_members: bytes = b""
    incarnation: bytes = b""
    promise: bytes = b""
    key_id: str = ""
    tag: bytes = b""

    @property
    def identity(self) -> Identity:
        """The replica that owns this segment."""
        return Identity(self.cluster_id, self.replica_id)

    @property
    def seed(self) -> int:
        """The initial CRC value for this segment's records."""
        return int(value(self.nonce))


def segment_name(sequence: int) -> str:
    """Return a segment's file name, zero-padded so that names sort numerically."""
    return f"{sequence:020d}{SUFFIX}"


def parse_sequence(name: str) -> int | None:
    """Return the sequence number in a file name, or None if it is not a segment."""
    stem = name.removesuffix(SUFFIX)
    return int(stem) if stem != name and len(stem) == 20 and stem.isdecimal() else None


def make_nonce(token: bytes) -> bytes:
    """Replace the zero bytes in `token`, so that a nonce never looks like unwritten space."""
    assert len(token) == NONCE_BYTES
    return bytes(byte or 1 for byte in token)


def encode_header(header: Header) -> bytes:
    """Encode a header, padded to `HEADER_BYTES`."""
    fields = asdict(header)
    if not header.key_id:
        del fields["key_id"], fields["tag"]
    body: bytes = msgpack.packb(fields)
    prefix = _PREFIX.pack(MAGIC, FORMAT if header.key_id else 1, len(body))
    data = prefix + _CRC.pack(value(prefix)) + body + _CRC.pack(value(body))
    assert len(data) <= HEADER_BYTES, "the segment header is too large"
    return data.ljust(HEADER_BYTES, b"\0")


def encode_seal(header: Header) -> bytes:
    """Encode the record that marks this segment as having a successor."""
    return encode_record((SEAL, header.sequence + 1, 0, header.nonce), header.seed)


def decode_header(data: bytes) -> Header:
    """Decode and verify a header. Raises `NewerFormat` or `Damage`."""
    if len(data) < HEADER_BYTES:
        raise Damage(0, "truncated segment header")
    magic, version, length = _PREFIX.unpack_from(data)
    if magic != MAGIC:
        raise Damage(0, "not a Raft log segment")
    if value(data[: _PREFIX.size]) != _CRC.unpack_from(data, _PREFIX.size)[0]:
        raise Damage(0, "segment header prefix checksum mismatch")
    if version > FORMAT:
        raise NewerFormat(version)
    body = data[_BODY_AT : _BODY_AT + length]
    body_end = _BODY_AT + length
    if body_end + _CRC.size > HEADER_BYTES or value(body) != _CRC.unpack_from(data, body_end)[0]:
        raise Damage(_BODY_AT, "segment header checksum mismatch")
    if data[body_end + _CRC.size : HEADER_BYTES].strip(b"\0"):
        raise Damage(body_end + _CRC.size, "non-zero padding in the segment header")
    try:
        return checked(Header(**msgpack.unpackb(body)))
    except (ValueError, TypeError) as error:
        raise Damage(_BODY_AT, f"cannot decode the segment header ({error})") from error


def check_torn(data: bytes, offset: int, number: int, header: Header) -> None:
    """Raise `Damage` unless the unreadable batch at `offset` is a torn final write.

    A batch is torn if no later batch follows it and one of its sectors is all zeros, since segments
    are preallocated as zeros and written once. Bit rot leaves no such sector. However, if a command
    itself contains a sector of zeros, bit rot in the last batch is indistinguishable from a torn
    write.
    """
    seed = header.seed
    nonce = header.nonce
    nonce_offset = data.find(nonce, offset)
    while nonce_offset >= 0:
        start = nonce_offset - (BATCH_HEADER_BYTES - NONCE_BYTES)
        if start > offset and _batch_number_at(data, start, seed, nonce) > number:
            raise Damage(offset, f"corrupt batch, followed by a valid batch at offset {start}")
        nonce_offset = data.find(nonce, nonce_offset + 1)
    try:
        _, length = decode_batch_header(data, offset, seed=seed, nonce=nonce)
    except Damage:
        length = BATCH_HEADER_BYTES
    if not _has_unwritten_sector(data, offset, min(offset + length, len(data))):
        raise Damage(offset, "corrupt batch: every sector was written, so it is not a torn write")


def _batch_number_at(data: bytes, offset: int, seed: int, nonce: bytes) -> int:
    try:
        return decode_batch_header(data, offset, seed=seed, nonce=nonce)[0]
    except Damage:
        return -1


def _has_unwritten_sector(data: bytes, begin: int, end: int) -> bool:
    position = begin
    while position < end:
        sector_end = min(end, position // SECTOR * SECTOR + SECTOR)
        if not data[position:sector_end].strip(b"\0"):
            return True
        position = sector_end
    return False
