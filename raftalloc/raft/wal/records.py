"""Encoding of WAL records and batches.

A record is `crc | length | kind | a | b | payload`, little-endian. The CRC32C covers the rest of
the record and is seeded per segment, so a record from another segment fails the check.

    Kind         a                      b                  Payload
    BATCH        batch number           total batch bytes  segment nonce
    ENTRY        index                  term               command
    VOTE         term                                      `+` and the candidate id, or empty
    TRUNCATE     last retained index
    BASE         first retained index   preceding term     preceding configuration, if known
    COMMIT       commit hint (may lag)
    SKIP         index                  Unix time in ms    reason for skipping the entry
    INCARNATION                                            random id of the data directory
    PROMISE                                                bootstrap configuration
    SEAL         next segment number                       segment nonce
    ENCRYPTED                                              the batch's records; see `encryption`

A batch is a BATCH header, its records, zero padding to a multiple of 8 bytes, and the nonce again.
A SEAL follows a segment's last batch. Each batch is synced before the next is written, so only the
last one can be torn.
"""

import struct
from typing import Final

from google_crc32c import extend

BATCH: Final = 1
ENTRY: Final = 2
VOTE: Final = 3
TRUNCATE: Final = 4
BASE: Final = 5
COMMIT: Final = 6
SKIP: Final = 7
INCARNATION: Final = 8
PROMISE: Final = 9
SEAL: Final = 10
ENCRYPTED: Final = 11
KIND_NAMES: Final = {
    BATCH: "batch",
    ENTRY: "entry",
    VOTE: "vote",
    TRUNCATE: "truncate",
    BASE: "base",
    COMMIT: "commit",
    SKIP: "skip",
    INCARNATION: "incarnation",
    PROMISE: "promise",
}

Record = tuple[int, int, int, bytes]
"""kind, a, b, payload"""

NONCE_BYTES: Final = 8
PAYLOAD_BYTES_MAX: Final = (1 << 31) - 1
_ALIGN: Final = 8
_CRC: Final = struct.Struct("<I")
_BODY: Final = struct.Struct("<IB3xQQ")
_RECORD_HEADER: Final = struct.Struct("<IIB3xQQ")
RECORD_HEADER_BYTES: Final = _RECORD_HEADER.size
BATCH_HEADER_BYTES: Final = RECORD_HEADER_BYTES + NONCE_BYTES


class Damage(Exception):
    """Corrupt or incomplete data at a file offset."""

    def __init__(self, offset: int, problem: str) -> None:
        super().__init__(f"offset {offset}: {problem}")
        self.offset = offset
        self.problem = problem


def encode_record(record: Record, seed: int) -> bytes:
    """Encode a record with its checksum."""
    kind, a, b, payload = record
    assert len(payload) <= PAYLOAD_BYTES_MAX
    body = _BODY.pack(len(payload), kind, a, b) + payload
    return _CRC.pack(extend(seed, body)) + body


def batch_bytes(records: list[Record]) -> int:
    """Return the encoded size of a batch of these records."""
    content = RECORD_HEADER_BYTES * len(records) + sum(
        [len(payload) for _, _, _, payload in records]
    )
    return _align_up(BATCH_HEADER_BYTES + content) + NONCE_BYTES


def encode_batch(
    number: int, records: list[Record], *, seed: int, nonce: bytes, length: int = 0
) -> bytes:
    """Encode a batch. Pass `length` if `batch_bytes` has already been computed."""
    length = length or batch_bytes(records)
    parts = [encode_record((BATCH, number, length, nonce), seed)]
    # `encode_record` is inlined because this is the hot loop.
    pack_crc = _CRC.pack
    pack_body = _BODY.pack
    for kind, a, b, payload in records:
        body = pack_body(len(payload), kind, a, b) + payload
        parts += (pack_crc(extend(seed, body)), body)
    written = sum(map(len, parts))
    parts += (bytes(length - NONCE_BYTES - written), nonce)
    return b"".join(parts)


def decode_batch_header(data: bytes, offset: int, *, seed: int, nonce: bytes) -> tuple[int, int]:
    """Return the number and length of the batch at `offset`. Raises `Damage`."""
    if offset + BATCH_HEADER_BYTES > len(data):
        raise Damage(offset, "truncated batch header")
    crc, length, kind, number, total = _RECORD_HEADER.unpack_from(data, offset)
    if extend(seed, data[offset + 4 : offset + BATCH_HEADER_BYTES]) != crc:
        raise Damage(offset, "batch header checksum mismatch")
    if (
        kind != BATCH
        or length != NONCE_BYTES
        or data[offset + RECORD_HEADER_BYTES : offset + BATCH_HEADER_BYTES] != nonce
    ):
        raise Damage(offset, "expected a batch header")
    return number, total


def decode_records(
    data: bytes, offset: int, total: int, *, seed: int, nonce: bytes
) -> list[Record]:
    """Decode a batch whose header is valid. Raises `Damage` at the first bad record."""
    end = offset + total - NONCE_BYTES
    if end + NONCE_BYTES > len(data):
        raise Damage(offset, "a batch extends past the end of the file")
    records: list[Record] = []
    position = offset + BATCH_HEADER_BYTES
    unpack = _RECORD_HEADER.unpack_from
    size = RECORD_HEADER_BYTES
    while position + size <= end:
        crc, length, kind, a, b = unpack(data, position)
        record_end = position + size + length
        if record_end > end:
            raise Damage(position, "a record is longer than its batch")
        if extend(seed, data[position + 4 : record_end]) != crc:
            raise Damage(position, "record checksum mismatch")
        records.append((kind, a, b, data[position + size : record_end]))
        position = record_end
    if data[position:end].strip(b"\0") or data[end : end + NONCE_BYTES] != nonce:
        raise Damage(position, "corrupt batch trailer")
    return records


def _align_up(length: int) -> int:
    return -(-length // _ALIGN) * _ALIGN
