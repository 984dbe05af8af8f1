"""Split a response body into JSON documents as it passes, in bounded memory."""

from __future__ import annotations

import binascii
import struct
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.llm.payload import JsonObject, as_text, parse_object

if TYPE_CHECKING:
    from collections.abc import Iterator

BUFFER_BYTES_MAX: Final = 256 << 10
DONE: Final = "[DONE]"
"""The type of the event that stands for the end marker of a chat stream."""

_PRELUDE: Final = struct.Struct(">II4x")  # total length, length of the headers, checksum
_CHECKSUM_BYTES: Final = 4


class JsonBody:
    """One document, of which only the tail is kept."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._truncated = False

    def feed(self, chunk: bytes) -> Iterator[JsonObject]:
        """Consume the next chunk, and yield the documents that it completes. Empty is the last."""
        self._append(chunk)
        if not chunk:
            yield self._parse_tail(b"{") if self._truncated else parse_object(self._buffer)
            self._buffer.clear()

    def _append(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) > BUFFER_BYTES_MAX:
            del self._buffer[:-BUFFER_BYTES_MAX]
            self._truncated = True

    def _parse_tail(self, opening: bytes) -> JsonObject:
        """Parse a truncated document from its last `usage` key, which follows the bulky fields.

        The braces balance only if the key is as deep as `opening`, so a `usage` key in a tool
        call's arguments is not mistaken for the provider's.
        """
        _, key, rest = self._buffer.rpartition(b'"usageMetadata"')  # Gemini's is at the top.
        if key and (document := parse_object(b"{" + key + rest.rstrip(b"] \r\n"))):
            return document
        _, key, rest = self._buffer.rpartition(b'"usage"')
        return parse_object(opening + key + rest) if key else {}


class ServerSentEvents(JsonBody):
    """One document for each `data` line. Providers put an event's data on one line."""

    def feed(self, chunk: bytes) -> Iterator[JsonObject]:
        for part in (chunk or b"\n").splitlines(keepends=True):
            self._append(part)
            if not part.endswith((b"\n", b"\r")):
                continue
            if self._truncated:
                # The final event of the Responses API repeats the whole output.
                yield self._parse_tail(b'{"response":{')
            elif self._buffer.startswith(b"data:"):
                data = self._buffer.removeprefix(b"data:").strip()
                yield {"type": DONE} if data == DONE.encode() else parse_object(data)
            self._buffer.clear()
            self._truncated = False


class AwsEventStream:
    """Bedrock's length-prefixed frames, each with one event. A model's own events are in base64."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._skip = 0

    def feed(self, chunk: bytes) -> Iterator[JsonObject]:
        buffer = self._buffer
        buffer += chunk[self._skip :]
        self._skip = max(self._skip - len(chunk), 0)
        while len(buffer) >= _PRELUDE.size:
            length, headers_length = _PRELUDE.unpack_from(buffer)
            if length <= BUFFER_BYTES_MAX:
                if len(buffer) < length:
                    return
                start = min(_PRELUDE.size + headers_length, length)
                end = max(length - _CHECKSUM_BYTES, 0)
                yield _decode_frame(buffer[:start], parse_object(buffer[start:end]))
            self._skip = max(length - len(buffer), 0)
            del buffer[: max(length, _PRELUDE.size)]


def _decode_frame(headers: bytearray, payload: JsonObject) -> JsonObject:
    if b":exception-type" in headers:
        status = 429 if b"throttling" in headers else 400 if b"validation" in headers else 500
        return {"error": {"code": status}}
    if "bytes" not in payload:  # Converse
        return payload
    try:
        return parse_object(binascii.a2b_base64(as_text(payload.get("bytes"))))
    except ValueError:
        return {}


def stream_framing(content_type: str) -> ServerSentEvents | AwsEventStream | None:
    """Return a parser for a stream of events, or None for another type of content."""
    match content_type.partition(";")[0].strip().lower():
        case "text/event-stream":
            return ServerSentEvents()
        case "application/vnd.amazon.eventstream":
            return AwsEventStream()
    return None
