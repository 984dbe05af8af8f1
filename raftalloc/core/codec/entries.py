"""Encode and decode log entries, events and event store blocks (format 0).

    entry    commands and their origins, as stored in the Raft log
    events   the resulting events and the command that caused each
    block    index, time, entry, events and chain hash, as stored in the event store
    state    a snapshot (see `snapshot_writer` and `snapshot_reader`)

Every encoding starts with its format version, and newer versions are rejected. Golden files pin the
bytes.

Blocks form a hash chain: chain(i) = H(chain(i-1), i, entry, events). Replicas with equal hashes at
an index have applied the same entries and made the same decisions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b

from raftalloc.core.codec.snapshot_reader import decode_state
from raftalloc.core.codec.snapshot_writer import Writing, content_digest, encode_state
from raftalloc.core.columnar.columns import pack_numbers, unpack_numbers
from raftalloc.core.encoding.blocks import COMMANDS, ORIGINS, Asks, Rows, unpacked
from raftalloc.core.encoding.fields import Strings
from raftalloc.core.encoding.layout import DAMAGE, FORMAT, check_list, check_types, pack, unpack
from raftalloc.core.encoding.results import EVENTS, Happenings
from raftalloc.core.model.commands import Asked, Entry
from raftalloc.core.model.events import Event, Happened

__all__ = [
    "CHAIN_START",
    "FORMAT",
    "Block",
    "Writing",
    "content_digest",
    "count_events",
    "decode_block",
    "decode_entry",
    "decode_events",
    "decode_state",
    "encode_block",
    "encode_entry",
    "encode_events",
    "encode_state",
    "next_chain",
]

CHAIN_START = bytes(32)
"""The chain hash before the first entry."""


BLOCK_MIN = 8
"""Entries with at least this many commands decode to columns. For fewer, objects are cheaper."""


@dataclass(frozen=True, slots=True)
class Block:
    """The event store's record of one log index."""

    index: int
    at_ms: int
    entry: bytes
    events: bytes
    chain: bytes


def encode_entry(entry: Entry) -> bytes:
    """Encode an entry's commands and their origins."""
    strings = Strings()
    if isinstance(entry.asked, Asks):
        asked, origins = entry.asked.commands.pack(strings), entry.asked.origins.pack(strings)
    else:
        asked = COMMANDS.pack([one.command for one in entry.asked], strings)
        origins = ORIGINS.pack([one.origin for one in entry.asked], strings)
    return pack([FORMAT, entry.at_ms, entry.proposer, strings.texts, asked, origins])


def decode_entry(data: bytes) -> Entry:
    """Decode an entry. Raise ValueError for corrupt input or an unsupported format."""
    _, at_ms, proposer, strings, asked, origins = unpack(data, 6, "entry")
    try:
        check_types("entry", (at_ms, int), (proposer, str), (origins, list))
        check_list("texts", strings, str)
        if len(asked[0]) >= BLOCK_MIN:
            rows = Rows.unpack(COMMANDS, asked, strings)
            columns = unpacked(ORIGINS, origins, strings, len(rows.numbers))
            return Entry(at_ms, proposer, Asks(rows, columns))
        found = COMMANDS.unpack(asked, strings)
        who = ORIGINS.unpack(origins, strings, len(found))
    except DAMAGE as error:
        raise ValueError(f"corrupt entry: {error!r}") from error
    return Entry(at_ms, proposer, tuple(map(Asked, found, who)))


def encode_events(happened: Sequence[Happened]) -> bytes:
    """Encode events with the index of the command that caused each."""
    strings = Strings()
    if isinstance(happened, Happenings):
        packed, causes = happened.rows.pack(strings), pack_numbers(happened.causes)
    else:
        packed = EVENTS.pack([item.event for item in happened], strings)
        causes = pack_numbers([item.cause for item in happened])
    return pack([FORMAT, strings.texts, packed, causes])


def decode_events(data: bytes) -> tuple[Happened, ...]:
    """Decode events. Raise ValueError for corrupt input or an unsupported format."""
    _, strings, packed, causes = unpack(data, 4, "event block")
    try:
        check_list("texts", strings, str)
        found = EVENTS.unpack(packed, strings)
        caused = unpack_numbers(causes, len(found))
    except DAMAGE as error:
        raise ValueError(f"corrupt event block: {error!r}") from error
    return tuple(map(Happened, found, caused))


def count_events(data: bytes, event_type: type[Event]) -> int:
    """Count encoded events of one type without decoding them. Raise ValueError if corrupt."""
    _, _, packed, _ = unpack(data, 4, "event block")
    try:
        return bytes.count(packed[0], EVENTS.numbers[event_type])
    except DAMAGE as error:
        raise ValueError(f"corrupt event block: {error!r}") from error


def encode_block(block: Block) -> bytes:
    """Encode a block for the event store."""
    return pack([FORMAT, block.index, block.at_ms, block.entry, block.events, block.chain])


def decode_block(data: bytes) -> Block:
    """Decode a block, leaving its entry and events encoded. Raise ValueError if corrupt."""
    _, index, at_ms, entry, happened, chain = unpack(data, 6, "block")
    try:
        check_types("block", (index, int), (at_ms, int), (entry, bytes), (happened, bytes))
        check_types("block", (chain, bytes))
    except TypeError as error:
        raise ValueError(f"corrupt block: {error}") from error
    if index < 0 or len(chain) != len(CHAIN_START):
        raise ValueError(f"corrupt block: index {index}, chain hash of {len(chain)} bytes")
    return Block(index, at_ms, entry, happened, chain)


def next_chain(previous: bytes, index: int, entry: bytes, events_bytes: bytes) -> bytes:
    """Extend the hash chain by one block and return the new 32-byte hash."""
    digest = blake2b(previous, digest_size=32)
    digest.update(index.to_bytes(8, "big") + len(entry).to_bytes(8, "big"))
    digest.update(entry)
    digest.update(events_bytes)
    return digest.digest()
