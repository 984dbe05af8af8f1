"""Frame encoding for Raft messages.

Each frame starts with two 4-byte big-endian lengths:

    header length | body length | header (msgpack) | body

The body holds the concatenated commands of any entries, so they are never parsed and are copied
only once. The header holds the rest of the message and is small enough to decode safely. Its
`entries` field is [lengths, terms]: 4-byte little-endian command lengths, and run-length encoded
terms as [term, count, ...]. Indexes are consecutive from `prevLogIdx` + 1.

Encoding errors are bugs and raise `AssertionError`. Decoding raises only `BadMessage`, and never
unpickles or constructs arbitrary objects.
"""

import struct
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, TypeGuard

import msgpack

from raftalloc.raft.transport.messages import COUNT_MAX, FIELDS, ITEMS_MAX, BadMessage, check

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

Message = dict[str, Any]
LogEntry = tuple[bytes, int, int]
"""Command, index, term."""

Body = bytes | memoryview
"""A frame body, passed as a view when that avoids a copy."""

LENGTHS: Final = struct.Struct(">II")
HEADER_BYTES_MAX: Final = 1 << 20
FRAME_ENTRIES_MAX: Final = 10_000
FRAME_BODY_BYTES: Final = 1 << 20
"""Entries are split across frames at this size. A larger entry gets its own frame."""
HELLO_BYTES_MAX: Final = 1 << 10
_NO_ENTRIES: Final = (b"", ())


class Encoder:
    """Encodes one sender's frames, caching the last append so followers can share it."""

    def __init__(self) -> None:
        self._pack = msgpack.Packer(use_bin_type=True, autoreset=True).pack
        self._last_header: Message = {}
        self._last_entries: Sequence[LogEntry] = ()
        self._last_frames: list[bytes] = []

    def encode_message(self, message: Message) -> list[bytes]:
        """Encode a message as one or more frames. O(entries), or O(1) on a cache hit."""
        known = FIELDS.get(message["type"], frozenset())
        assert message.keys() <= known, (
            f"{sorted(message.keys() - known)} of {message['type']!r}: not in messages.py"
        )
        entries = message.get("entries")
        if entries is None:
            return [self.encode_frame(message)]
        header = message.copy()
        del header["entries"]
        if not self._is_cached(header, entries):
            self._last_frames = [
                self._encode_entries(header, part) for part in _split_entries(entries)
            ]
            self._last_header = header
            self._last_entries = entries
        return self._last_frames

    def encode_frame(self, header: Message, body: Sequence[bytes] = ()) -> bytes:
        """Encode a single frame, copying the body once."""
        packed: bytes = self._pack(header)
        assert len(packed) <= HEADER_BYTES_MAX, (
            f"{header['type']} header is too large: {len(packed)} bytes"
        )
        if not body:
            return LENGTHS.pack(len(packed), 0) + packed
        lengths = LENGTHS.pack(len(packed), sum(map(len, body)))
        return b"".join((lengths, packed, *body))

    def _is_cached(self, header: Message, entries: Sequence[LogEntry]) -> bool:
        """Check for a cache hit. Slices of one log with the same endpoints are identical."""
        before = self._last_entries
        return (
            header == self._last_header
            and len(entries) == len(before)
            and (not entries or (entries[0] is before[0] and entries[-1] is before[-1]))
        )

    def _encode_entries(
        self, header: Message, part: tuple[LogEntry | None, Sequence[LogEntry]]
    ) -> bytes:
        before, entries = part
        if before is not None:
            header = {**header, "prevLogIdx": before[1], "prevLogTerm": before[2]}
        if not entries:
            return self.encode_frame({**header, "entries": _NO_ENTRIES})
        commands = [entry[0] for entry in entries]
        lengths = struct.pack(f"<{len(commands)}I", *map(len, commands))
        first = entries[0][2]
        last = entries[-1][2]
        # Terms never decrease, so equal endpoints mean a single run.
        terms = [first, len(commands)] if first == last else _encode_terms(entries)
        return self.encode_frame({**header, "entries": [lengths, terms]}, commands)


class Assembler:
    """Reassembles frames from arbitrarily split bytes."""

    def __init__(self, *, header_bytes_max: int, body_bytes_max: int) -> None:
        self._partial = bytearray()
        self._needed = LENGTHS.size
        self.set_limits(header_bytes_max=header_bytes_max, body_bytes_max=body_bytes_max)

    def set_limits(self, *, header_bytes_max: int, body_bytes_max: int) -> None:
        """Set the size limits, starting with the next frame."""
        self._header_bytes_max = header_bytes_max
        self._body_bytes_max = body_bytes_max

    @property
    def has_partial(self) -> bool:
        """Whether an incomplete frame is buffered."""
        return bool(self._partial)

    def feed(self, piece: bytes) -> Iterator[tuple[bytes, Body]]:
        """Yield (header, body) for each completed frame. Raises `BadMessage` if too large.

        Bytes of an incomplete frame are buffered once, however they are split.
        """
        data: Body = piece
        if self._partial:
            self._partial += piece
            if len(self._partial) < self._needed:
                return
            data = memoryview(self._partial)
            self._partial = bytearray()
        offset = 0
        end = len(data)
        while end - offset >= LENGTHS.size:
            header_bytes, body_bytes = LENGTHS.unpack_from(data, offset)
            if header_bytes > self._header_bytes_max or body_bytes > self._body_bytes_max:
                problem = f"a frame of {header_bytes} + {body_bytes} bytes is too large"
                raise BadMessage("too_large", problem)
            header_at = offset + LENGTHS.size
            body_at = header_at + header_bytes
            if body_at + body_bytes > end:
                self._needed = body_at + body_bytes - offset
                break
            offset = body_at + body_bytes
            yield bytes(data[header_at:body_at]), data[body_at:offset]
        else:
            self._needed = LENGTHS.size
        if offset < end:
            self._partial += data[offset:] if offset else data


def decode(header: bytes, body: Body) -> Message:
    """Decode and validate a frame. Raises `BadMessage`."""
    message = unpack(header)
    if type(message) is dict and "entries" in message:
        message["entries"] = _decode_entries(message.get("prevLogIdx"), message["entries"], body)
    elif body:
        raise BadMessage("malformed", "the frame has a body but no entries")
    return check(message)


def unpack(header: bytes) -> object:
    """Decode a header into scalars, lists and dictionaries. Raises `BadMessage`."""
    try:
        return msgpack.unpackb(
            header,
            raw=False,
            strict_map_key=True,
            max_array_len=max(ITEMS_MAX, 2 * FRAME_ENTRIES_MAX),
            max_map_len=ITEMS_MAX,
            max_ext_len=0,
        )
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise BadMessage("malformed", f"invalid msgpack header: {type(error).__name__}") from error


def _split_entries(
    entries: Sequence[LogEntry],
) -> Iterator[tuple[LogEntry | None, Sequence[LogEntry]]]:
    """Yield (last entry of the previous frame or None, entries) for each frame."""
    if len(entries) <= 1:
        yield None, entries
        return
    before: LogEntry | None = None
    part: list[LogEntry] = []
    size = 0
    for entry in entries:
        if part and (size + len(entry[0]) > FRAME_BODY_BYTES or len(part) == FRAME_ENTRIES_MAX):
            yield before, part
            before = part[-1]
            part = []
            size = 0
        part.append(entry)
        size += len(entry[0])
    yield before, part


def _encode_terms(entries: Sequence[LogEntry]) -> list[int]:
    """Run-length encode the terms as [term, count, ...]."""
    runs: list[int] = []
    for term, run in groupby(entries, key=itemgetter(2)):
        runs += (term, sum(1 for _ in run))
    return runs


def _decode_entries(prev_index: object, descriptor: object, body: Body) -> list[LogEntry]:
    """Rebuild the entries after `prev_index` from the header's descriptor and the body."""
    if type(prev_index) is not int or type(descriptor) is not list or len(descriptor) != 2:
        raise BadMessage("malformed", "invalid entry descriptor")
    packed, runs = descriptor
    if type(packed) is not bytes or len(packed) % 4 or type(runs) is not list or len(runs) % 2:
        raise BadMessage("malformed", "invalid entry descriptor")
    count = len(packed) // 4
    lengths = struct.unpack(f"<{count}I", packed)
    if sum(lengths) != len(body) or 0 in lengths:
        raise BadMessage("malformed", "the entry lengths do not match the body")
    terms = _decode_terms(runs, count)
    entries: list[LogEntry] = []
    offset = 0
    for index, (length, term) in enumerate(zip(lengths, terms, strict=True), prev_index + 1):
        # No copy is made if the slice covers a whole `bytes` object.
        entries.append((bytes(body[offset : offset + length]), index, term))
        offset += length
    return entries


def _decode_terms(runs: list[object], count: int) -> list[int]:
    """Expand run-length encoded terms for `count` entries."""
    terms: list[int] = []
    for term, run_length in zip(runs[::2], runs[1::2], strict=True):
        if not _is_count(term) or not _is_count(run_length) or run_length > count - len(terms):
            raise BadMessage("malformed", "invalid term or run length in the entry descriptor")
        terms += [term] * run_length
    if len(terms) != count:
        raise BadMessage("malformed", "not every entry has a term")
    return terms


def _is_count(value: object) -> TypeGuard[int]:
    return type(value) is int and 0 <= value <= COUNT_MAX
