"""Read token usage from a response body as it passes, in bounded memory."""

from __future__ import annotations

from typing import Final

from raftalloc.integrations.llm.estimate import Tokens
from raftalloc.integrations.llm.payload import JsonObject, as_object, first_count, parse_object

BUFFER_BYTES_MAX: Final = 256 << 10

_COUNTS: Final = {
    "input": ("input_tokens", "prompt_tokens"),
    "output": ("output_tokens", "completion_tokens"),
    # Anthropic reports cache writes and reads apart from input. Only writes count against limits.
    "cache_writes": ("cache_creation_input_tokens",),
}
_FINAL_EVENTS: Final = ("message_stop", "response.completed", "response.incomplete")


class UsageReader:
    """Incremental parser for a JSON body or a stream of server-sent events.

    Attributes:
        complete: Whether the response has ended, so that the counts are final.
        error: The error object of a response that failed after HTTP 200.
    """

    def __init__(self, *, event_stream: bool) -> None:
        self.complete = False
        self.error: JsonObject = {}
        self._event_stream = event_stream
        self._counts: dict[str, int] = {}
        self._buffer = bytearray()
        self._truncated = False

    def feed(self, chunk: bytes) -> None:
        """Consume the next part of the decompressed body."""
        if not self._event_stream:
            self._append(chunk)
            return
        # Both providers put an event's data on one line.
        for part in chunk.splitlines(keepends=True):
            self._append(part)
            if part.endswith((b"\n", b"\r")):
                self._end_line()

    def finish(self) -> None:
        """Handle the end of the body. A stream is complete only if it had a final event."""
        if self._event_stream:
            self._end_line()
        else:
            self._record(self._parse_tail(b"{") if self._truncated else parse_object(self._buffer))
            self._buffer.clear()
            self.complete = True

    def cost(self, estimate: Tokens) -> Tokens:
        """Return the reported usage, with the estimate in place of unknown counts."""
        counts = self._counts
        output = counts.get("output", estimate.output)
        if not self.complete:
            # The provider may have generated more than it has reported so far.
            output = max(output, estimate.output)
        return Tokens(counts.get("input", estimate.input) + counts.get("cache_writes", 0), output)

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
        _, key, rest = self._buffer.rpartition(b'"usage"')
        return parse_object(opening + key + rest) if key else {}

    def _end_line(self) -> None:
        if self._truncated:
            # The final event of the Responses API repeats the whole output.
            self._read_event(self._parse_tail(b'{"response":{'))
        elif self._buffer.startswith(b"data:"):
            data = self._buffer.removeprefix(b"data:").strip()
            if data == b"[DONE]":
                self.complete = True
            else:
                self._read_event(parse_object(data))
        self._buffer.clear()
        self._truncated = False

    def _read_event(self, event: JsonObject) -> None:
        response = as_object(event.get("response"))
        self._record(response or as_object(event.get("message")) or event)
        if event.get("type") == "error":
            self.error = self.error or event
        elif event.get("type") in _FINAL_EVENTS or response.get("usage"):
            self.complete = True

    def _record(self, document: JsonObject) -> None:
        self.error = self.error or as_object(document.get("error"))
        if usage := as_object(document.get("usage")):
            for name, keys in _COUNTS.items():
                if (count := first_count(usage, *keys)) is not None:
                    # Counts in a stream are cumulative.
                    self._counts[name] = max(count, self._counts.get(name, 0))
