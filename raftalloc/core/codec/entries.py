"""Encode and decode log entries, events and event store blocks (format 0).

    entry    commands and their origins, as stored in the Raft log
    events   the resulting events and the command that caused each, then any previous values
    block    index, time, entry, events and chain hash, as stored in the event store
    state    a snapshot (see `snapshot_writer` and `snapshot_reader`)

Every encoding starts with its format version, and newer versions are rejected. Golden files pin the
bytes.

Blocks form a hash chain: chain(i) = H(chain(i-1), i, entry, events). Replicas with equal hashes at
an index have applied the same entries and made the same decisions.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

import msgpack

from raftalloc.base.frozen import fast_init
from raftalloc.core import work
from raftalloc.core.codec.snapshot_reader import decode_state
from raftalloc.core.codec.snapshot_writer import SnapshotWriter, content_digest, encode_state
from raftalloc.core.columnar.columns import pack_numbers, unpack_column, unpack_numbers
from raftalloc.core.encoding.blocks import (
    COMMANDS,
    ORIGINS,
    CommandColumns,
    MixedRecords,
    unpack_record_columns,
)
from raftalloc.core.encoding.fields import StringTableBuilder
from raftalloc.core.encoding.layout import (
    DECODE_ERRORS,
    FORMAT,
    check_list,
    check_types,
    pack,
    unpack,
)
from raftalloc.core.encoding.results import EVENTS, EventColumns, build_records, previous_values
from raftalloc.core.model.commands import CommandEnvelope, Entry
from raftalloc.core.model.events import Event, EventRecord

__all__ = [
    "CHAIN_START",
    "FORMAT",
    "Block",
    "SnapshotWriter",
    "content_digest",
    "count_events",
    "decode_block",
    "decode_entry",
    "decode_events",
    "decode_events_lazily",
    "decode_state",
    "encode_block",
    "encode_entry",
    "encode_events",
    "encode_state",
    "entry_time_ms",
    "event_causes",
    "event_type_ids",
    "next_chain",
    "unpack_events",
]

CHAIN_START = bytes(32)
"""The chain hash before the first entry."""


COLUMNAR_MIN = 8
"""Entries with at least this many commands decode to columns. For fewer, objects are cheaper."""
_LAZY_EVENTS_MIN = 64


@fast_init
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
    strings = StringTableBuilder()
    if isinstance(entry.envelopes, CommandColumns):
        packed_commands = entry.envelopes.commands.pack(strings)
        origins = entry.envelopes.origins.pack(strings)
    else:
        packed_commands = COMMANDS.pack([envelope.command for envelope in entry.envelopes], strings)
        origins = ORIGINS.pack([envelope.origin for envelope in entry.envelopes], strings)
    return pack([FORMAT, entry.at_ms, entry.proposer, strings.table, packed_commands, origins])


def decode_entry(data: bytes) -> Entry:
    """Decode an entry. Raise ValueError for corrupt input or an unsupported format."""
    _, at_ms, proposer, strings, packed_commands, origins = unpack(data, 6, "entry")
    try:
        check_types("entry", (at_ms, int), (proposer, str), (origins, list))
        check_list("texts", strings, str)
        if len(packed_commands[0]) >= COLUMNAR_MIN:
            rows = MixedRecords.unpack(COMMANDS, packed_commands, strings)
            columns = unpack_record_columns(ORIGINS, origins, strings, len(rows.type_ids))
            return Entry(at_ms, proposer, CommandColumns(rows, columns))
        decoded = COMMANDS.unpack(packed_commands, strings)
        decoded_origins = ORIGINS.unpack(origins, strings, len(decoded))
    except DECODE_ERRORS as error:
        raise ValueError(f"corrupt entry: {error!r:.200}") from error
    return Entry(at_ms, proposer, tuple(map(CommandEnvelope, decoded, decoded_origins)))


def entry_time_ms(data: bytes) -> int:
    """Return an encoded entry's time without decoding the rest, or -1 if it is malformed."""
    head = msgpack.Unpacker(read_size=32)
    head.feed(data[:32])
    try:
        head.read_array_header()
        head.skip()
        return int(head.unpack())
    except (msgpack.UnpackException, ValueError, *DECODE_ERRORS):
        return -1


def encode_events(events: Sequence[EventRecord]) -> bytes:
    """Encode events with the index of the command that caused each."""
    strings = StringTableBuilder()
    if isinstance(events, EventColumns):
        packed = events.rows.pack(strings)
        causes = pack_numbers(events.causes)
    else:
        packed = EVENTS.pack([item.event for item in events], strings)
        causes = pack_numbers([item.cause for item in events])
    previous = previous_values(events)
    extra = [[list(previous), EVENTS.pack(list(previous.values()), strings)]] if previous else []
    return pack([FORMAT, strings.table, packed, causes, *extra])


def decode_events(data: bytes) -> tuple[EventRecord, ...]:
    """Decode events. Raise ValueError for corrupt input or an unsupported format."""
    _, strings, packed, causes, *extra = _unpack_events(data)
    try:
        check_list("texts", strings, str)
        decoded = EVENTS.unpack(packed, strings)
        decoded_causes = unpack_numbers(causes, len(decoded))
        previous = _decode_previous(extra, strings, len(decoded))
    except DECODE_ERRORS as error:
        raise ValueError(f"corrupt event block: {error!r:.200}") from error
    return tuple(build_records(decoded, decoded_causes, previous))


def _unpack_events(data: bytes) -> list[Any]:
    return unpack(data, 4, "event block", optional=1)


def _decode_previous(extra: Sequence[Any], strings: Sequence[str], count: int) -> dict[int, Event]:
    if not extra:
        return {}
    positions, packed = extra[0]
    check_list("positions", positions, int)
    if not all(0 <= position < count for position in positions):
        raise ValueError("corrupt event block: a previous value has no event")
    return dict(zip(positions, EVENTS.unpack(packed, strings), strict=True))


def decode_events_lazily(data: bytes) -> Sequence[EventRecord]:
    """Decode like `decode_events`, but keep a large block in columns, for cheap filtering."""
    work.spend(100 + len(data) // 100)
    _, strings, packed, causes, *extra = _unpack_events(data)
    try:
        if len(packed[0]) < _LAZY_EVENTS_MIN:
            return decode_events(data)
        check_list("texts", strings, str)
        rows = MixedRecords.unpack(EVENTS, packed, strings)
        work.spend(200 + len(rows.type_ids) // 8)
        count = len(rows.type_ids)
        previous = _decode_previous(extra, strings, count)
        return EventColumns(rows, unpack_column(causes, count), previous)
    except DECODE_ERRORS as error:
        raise ValueError(f"corrupt event block: {error!r:.200}") from error


def count_events(data: bytes, event_type: type[Event]) -> int:
    """Count encoded events of one type without decoding them. Raise ValueError if corrupt."""
    return event_type_ids(data).count(EVENTS.type_ids[event_type])


def event_type_ids(data: bytes) -> bytes:
    """Return the type id of each encoded event, decoding none. Raise ValueError if corrupt."""
    try:
        return memoryview(_unpack_events(data)[2][0]).tobytes()
    except DECODE_ERRORS as error:
        raise ValueError(f"corrupt event block: {error!r:.200}") from error


def event_causes(data: bytes, event_type: type[Event]) -> list[int]:
    """Return the position of the command behind each encoded event of one type."""
    _, _, (type_ids, _), causes, *_ = _unpack_events(data)
    wanted = EVENTS.type_ids[event_type]
    pairs = zip(type_ids, unpack_numbers(causes, len(type_ids)), strict=True)
    return [cause for type_id, cause in pairs if type_id == wanted]


def unpack_events(data: bytes) -> tuple[list[str], bytes, dict[int, list[Any]]]:
    """Return the string table, the type of each event, and each type's count and packed columns."""
    _, strings, (type_ids, tables), *_ = msgpack.unpackb(data, strict_map_key=False)
    return strings, type_ids, tables


def encode_block(block: Block) -> bytes:
    """Encode a block for the event store."""
    return pack([FORMAT, block.index, block.at_ms, block.entry, block.events, block.chain])


def decode_block(data: bytes) -> Block:
    """Decode a block, leaving its entry and events encoded. Raise ValueError if corrupt."""
    work.spend()
    _, index, at_ms, entry, events, chain = unpack(data, 6, "block")
    try:
        check_types("block", (index, int), (at_ms, int), (entry, bytes), (events, bytes))
        check_types("block", (chain, bytes))
    except TypeError as error:
        raise ValueError(f"corrupt block: {error}") from error
    if index < 0 or len(chain) != len(CHAIN_START):
        raise ValueError(f"corrupt block: index {index}, chain hash of {len(chain)} bytes")
    return Block(index, at_ms, entry, events, chain)


def next_chain(previous: bytes, index: int, entry: bytes, events_bytes: bytes) -> bytes:
    """Extend the hash chain by one block and return the new 32-byte hash."""
    digest = blake2b(previous, digest_size=32)
    digest.update(index.to_bytes(8, "big") + len(entry).to_bytes(8, "big"))
    digest.update(entry)
    digest.update(events_bytes)
    return digest.digest()
