"""Split a response body into JSON documents as it passes, in bounded memory."""

import binascii
import struct
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.llm.outline import VALUE_BYTES_MAX, Outliner, Shape
from raftalloc.integrations.llm.payload import JsonObject, as_text, parse_object, parse_objects

if TYPE_CHECKING:
    from collections.abc import Iterator

BUFFER_BYTES_MAX: Final = 256 << 10
"""A larger document is reduced to the members that decide its bill."""
DONE: Final = "[DONE]"
"""The type of the event that stands for the end marker of a chat stream."""

_DATA: Final = b"data:"
_PRELUDE: Final = struct.Struct(">II4x")  # total length, length of the headers, checksum
_CHECKSUM_BYTES: Final = 4

_ITEM: Final[Shape] = {"type": None, "status": None, "svg_usage": None, "action": {"type": None}}
_RESPONSE: Final[Shape] = {
    **dict.fromkeys(("type", "object", "id", "status", "background", "error", "metrics")),
    **dict.fromkeys(("model", "modelVersion", "service_tier", "serviceTier", "speed")),
    **dict.fromkeys(("performanceConfig", "usage", "usageMetadata", "tool_usage")),
    "x_groq": {"usage": None},
    "meta": {"billed_units": None},
    "output": _ITEM,
    "tools": {"type": None, "model": None},
    "choices": {"finish_reason": None},
    "candidates": {
        "finishReason": None,
        "groundingMetadata": {"webSearchQueries": None, "imageSearchQueries": None},
        "content": {"parts": {"toolCall": None}},
    },
}
_BILLED: Final[Shape] = {
    **_RESPONSE,
    "response": _RESPONSE,
    "message": _RESPONSE,
    "interaction": _RESPONSE,
    "event_type": None,
    "item": _ITEM,
    "content_block": {"type": None, "name": None},
    "delta": {"stop_reason": None},
}


class Framing(ABC):
    """Splits one body.

    Attributes:
        has_lost: Whether a document was so large that a part of its bill may be missing.
    """

    def __init__(self) -> None:
        self.has_lost = False
        self._buffer = bytearray()
        self._outliner: Outliner | None = None

    @abstractmethod
    def feed(self, chunk: bytes) -> Iterator[JsonObject]:
        """Consume the next chunk, and yield the documents that it completes. Empty is the last."""

    def _outline(self, data: bytes | bytearray) -> Iterator[JsonObject]:
        """Start or continue a document that is too large for the buffer."""
        outliner = self._outliner = self._outliner or Outliner(_BILLED)
        for start in range(0, len(data), VALUE_BYTES_MAX):
            documents = outliner.feed(data[start : start + VALUE_BYTES_MAX])
            self.has_lost |= outliner.has_lost
            yield from documents

    def _end_outline(self) -> None:
        if self._outliner:
            self.has_lost |= not self._outliner.has_ended
            self._outliner = None


class JsonBody(Framing):
    """One document, or a list of them."""

    def feed(self, chunk: bytes) -> Iterator[JsonObject]:
        buffer = self._buffer
        if self._outliner or len(buffer) + len(chunk) > BUFFER_BYTES_MAX:
            yield from self._outline(buffer)
            buffer.clear()
            yield from self._outline(chunk)
            if not chunk:
                self._end_outline()
        elif chunk:
            buffer += chunk
        else:
            yield from parse_objects(buffer)
            buffer.clear()


class ServerSentEvents(Framing):
    """One document for each `data` line. Providers put an event's data on one line."""

    def feed(self, chunk: bytes) -> Iterator[JsonObject]:
        line = self._buffer
        for part in (chunk or b"\n").splitlines(keepends=True):
            if self._outliner:
                yield from self._outline(part)
            else:
                line += part
                if len(line) > BUFFER_BYTES_MAX:
                    if line.startswith(_DATA):
                        yield from self._outline(line.removeprefix(_DATA))
                    line[:] = b":"  # The rest of the line is not a line of its own.
            if not part.endswith((b"\n", b"\r")):
                continue
            if self._outliner:
                self._end_outline()
            elif line.startswith(_DATA):
                data = line.removeprefix(_DATA).strip()
                yield {"type": DONE} if data == DONE.encode() else parse_object(data)
            line.clear()


class AwsEventStream(Framing):
    """Bedrock's length-prefixed frames, each with one event. A model's own events are in base64."""

    def __init__(self) -> None:
        super().__init__()
        self._rest = 0  # The bytes that a large frame still lacks.

    def feed(self, chunk: bytes) -> Iterator[JsonObject]:
        if self._rest:
            yield from self._outline(chunk[: self._rest])
        buffer = self._buffer
        buffer += chunk[self._rest :]
        self._rest = max(self._rest - len(chunk), 0)
        while len(buffer) >= _PRELUDE.size:
            self._end_outline()
            length, headers_length = _PRELUDE.unpack_from(buffer)
            if len(buffer) < min(length, BUFFER_BYTES_MAX):
                return
            start = min(_PRELUDE.size + headers_length, length)
            if length <= BUFFER_BYTES_MAX:
                end = max(length - _CHECKSUM_BYTES, 0)
                yield _decode_frame(buffer[:start], parse_object(buffer[start:end]))
            else:
                yield from self._outline(buffer[start:length])
            self._rest = max(length - len(buffer), 0)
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


def stream_framing(content_type: str) -> Framing | None:
    """Return a parser for a stream of events, or None for another type of content."""
    match content_type.partition(";")[0].strip().lower():
        case "text/event-stream":
            return ServerSentEvents()
        case "application/vnd.amazon.eventstream":
            return AwsEventStream()
    return None
