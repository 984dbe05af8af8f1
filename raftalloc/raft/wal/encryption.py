"""Encryption of WAL segments.

The records of a batch are sealed together, as the payload of one ENCRYPTED record. Framing and
checksums stay outside, so torn writes are recognized exactly as in an unencrypted log. A batch is
bound to its number and its segment's header, and the header is authenticated by its `tag`.
"""

from dataclasses import astuple, replace
from typing import TYPE_CHECKING

import msgpack

from raftalloc.errors import DataDirectoryError
from raftalloc.raft.wal.records import ENCRYPTED, Damage, Record, batch_bytes
from raftalloc.security.keyring import OVERHEAD_BYTES

if TYPE_CHECKING:
    from raftalloc.raft.wal.segments import Header
    from raftalloc.security.keyring import Keyring


def sign_header(header: Header, keyring: Keyring) -> Header:
    """Add the key id and the tag, if encryption is on."""
    header = replace(header, key_id=keyring.active_id)
    return replace(header, tag=keyring.seal(b"", _header_context(header)))


def verify_header(header: Header, keyring: Keyring) -> None:
    """Require a header signed with the active key. Raises `Damage` or `MissingKey`."""
    keyring.select(header.key_id)
    if header.key_id != keyring.active_id:
        raise Damage(0, f"the segment is not encrypted with this log's key, {keyring.active_id}")
    try:
        keyring.open(header.tag, _header_context(header))
    except DataDirectoryError:
        raise Damage(0, "the segment header fails authentication") from None


class OutgoingBatch:
    """The records of one batch. Its `length` on disk is known before its segment is chosen."""

    __slots__ = ("_keyring", "_packed", "_records", "length")

    def __init__(self, records: list[Record], keyring: Keyring) -> None:
        self._records = records
        self._keyring = keyring
        if keyring.is_enabled:
            self._packed: bytes = msgpack.packb(records)
            self.length = batch_bytes([(ENCRYPTED, 0, 0, self._packed)]) + OVERHEAD_BYTES
        else:
            self.length = batch_bytes(records)

    def stored_records(self, header: Header, number: int) -> list[Record]:
        """Return the records to write as batch `number` of a segment."""
        if not self._keyring.is_enabled:
            return self._records
        return [(ENCRYPTED, 0, 0, self._keyring.seal(self._packed, _batch_context(header, number)))]


def open_batch(stored: list[Record], header: Header, number: int, keyring: Keyring) -> list[Record]:
    """Reverse `OutgoingBatch.stored_records`. Raises `DataDirectoryError`."""
    if not keyring.is_enabled:
        return stored
    if [record[:3] for record in stored] != [(ENCRYPTED, 0, 0)]:
        raise DataDirectoryError("the batch is not encrypted")
    packed = keyring.open(stored[0][3], _batch_context(header, number))
    return list(msgpack.unpackb(packed, use_list=False))


def _header_context(header: Header) -> bytes:
    return b"wal header" + bytes(msgpack.packb(astuple(replace(header, tag=b""))))


def _batch_context(header: Header, number: int) -> bytes:
    return b"wal batch %d " % number + header.tag
