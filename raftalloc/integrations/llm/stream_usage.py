"""Ask a chat stream for its usage without the caller noticing, for the SDK wrapper and the proxy.

Reasoning tokens are billed, but never appear in the stream.
"""

import json
import re
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.llm.payload import JsonObject, as_object, as_text, parse_object
from raftalloc.integrations.llm.recent import Recent

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_SKIPS: Final = 9
_INVALID_STATUSES: Final = (400, 422)
_LINE_BYTES_MAX: Final = 64 << 10
_USAGE: Final = re.compile(rb'"usage"\s*:\s*\{')
_FINISH: Final = re.compile(rb'"finish_reason"\s*:\s*"[^"]')
_ENVELOPE: Final = (
    "id", "object", "created", "model", "choices", "usage", "system_fingerprint", "service_tier",
    "obfuscation",
)  # fmt: skip
# A provider sends these whether or not it is asked for usage, so their event is the caller's own.
_SOURCES: Final = ("citations", "search_results")
_OTHER_PARAMETER: Final = re.compile(r"messages|prompt|model|max_|tool|temperature|response_format")
_OTHER_CAUSE: Final = re.compile(
    r"context.?(length|size|window)|content.?(filter|policy)|raftalloc_error", re.IGNORECASE
)
_SIGNATURE: Final = re.compile(
    r"signature|\bsig(n|ned)?\b|hmac|hawk|digest|checksum|md5|sha-?\d", re.IGNORECASE
)


def takes_usage_option(path: str) -> bool:
    return path.endswith("/completions")


def ask_for_usage(path: str, body: JsonObject) -> bytes:
    """Return a version of a request that asks for usage, or nothing if it needs none."""
    options = as_object(body.get("stream_options"))
    is_chat_stream = body.get("stream") and takes_usage_option(path)
    if not is_chat_stream or options.get("include_usage") is True:
        return b""
    asking = body | {"stream_options": options | {"include_usage": True}}
    text = json.dumps(asking, ensure_ascii=False, separators=(",", ":"))
    return text.encode(errors="backslashreplace")


def is_signed(headers: Mapping[str, str]) -> bool:
    """Check for a signature or a checksum, which a change to the body would break."""
    scheme, has_scheme, _ = headers.get("authorization", "").partition(" ")
    names = [*headers, scheme] if has_scheme else headers
    return any(map(_SIGNATURE.search, names))


def names_usage_option(error: bytes) -> bool:
    return b"stream_options" in error or b"include_usage" in error


def needs_resend(status: int, error: bytes) -> bool:
    """Check whether the option may have caused an error response, which need not name it."""
    return names_usage_option(error) or (
        status in _INVALID_STATUSES and not _has_other_cause(error)
    )


def as_error_event(status: int, body: bytes) -> bytes:
    """Convert an error response for a caller whose stream has already started."""
    error = parse_object(body).get("error")
    error = error or {"code": status, "message": body.decode(errors="replace")}
    return _encode_event({"error": error}) + b"\n\n"


def _encode_event(event: JsonObject) -> bytes:
    return b"data: " + json.dumps(event, separators=(",", ":")).encode()


def _has_other_cause(rejection: bytes) -> bool:
    """Check whether a rejection's body clearly blames something else, so that a resend would fail too."""
    body = parse_object(rejection)
    error = as_object(body.get("error")) or body
    cause = " ".join(as_text(error.get(name)) for name in ("type", "code", "message"))
    return bool(_OTHER_PARAMETER.match(as_text(error.get("param"))) or _OTHER_CAUSE.search(cause))


class UsageSupport:
    """Spares an endpoint that has never accepted the option most of the requests that it would reject."""

    def __init__(self) -> None:
        self._accepts: Recent[bool] = Recent()
        self._skips_left: Recent[int] = Recent()

    def should_skip(self, endpoint: str) -> bool:
        """Check whether to leave the option out of this call. One rejection may be that call's alone."""
        skips_left = self._skips_left.get(endpoint)
        if skips_left:
            self._skips_left.put(endpoint, skips_left - 1)
        return bool(skips_left)

    def on_accepted(self, endpoint: str) -> None:
        self._accepts.put(endpoint, True)

    def on_served_without(self, endpoint: str) -> None:
        if not self._accepts.get(endpoint):
            self._skips_left.put(endpoint, _SKIPS)


class UsageFilter:
    """Removes a usage event that the caller did not request, and on which `choices[0]` would fail.

    llama.cpp puts `timings` on the last event, whichever that is. So an event that finishes a choice
    waits for the next one, and takes over the further fields of a usage event.

    Attributes:
        has_started: Whether the first event has arrived.
        is_rejected: Whether that event is an error that names the option. Nothing passes then.
    """

    def __init__(self, on_accepted: Callable[[], None]) -> None:
        self.has_started = self.is_rejected = False
        self._on_accepted = on_accepted
        self._first: JsonObject = {}
        self._partial = b""
        self._waiting = b""  # Whole lines that the next event may change or cancel.
        self._follows_usage = False

    def feed(self, chunk: bytes, *, is_last: bool) -> bytes:
        lines = (self._partial + chunk).splitlines(keepends=True)
        self._partial = b""
        if lines and not (is_last or lines[-1].endswith(b"\n") or len(lines[-1]) > _LINE_BYTES_MAX):
            self._partial = lines.pop()
        passed = b"".join(map(self._filter, lines)) + (self.release() if is_last else b"")
        return b"" if self.is_rejected else passed

    def _filter(self, line: bytes) -> bytes:
        """Return the bytes that a line makes ready for the caller."""
        if line.isspace():
            if self._follows_usage:
                return b""
            return self._wait(line) if self._waiting else line
        self._follows_usage = False
        if not line.startswith(b"data:"):
            names_first_event = line.startswith(b"event:") and not self.has_started
            return self.release() + (self._wait(line) if names_first_event else line)
        if not self.has_started:
            self._start(line)
        if _USAGE.search(line):
            return self._filter_usage(line)
        return self.release() + (self._wait(line) if _FINISH.search(line) else line)

    def _start(self, line: bytes) -> None:
        self.has_started = True
        self._first = parse_object(line[5:])
        is_error = b"error" in (self._waiting + line).lower() and not self._first.get("choices")
        self.is_rejected = is_error and names_usage_option(line)
        if not is_error:
            self._on_accepted()

    def _filter_usage(self, line: bytes) -> bytes:
        event = parse_object(line[5:])
        earlier = self.release()
        if "usage" not in event or any(map(event.get, ("choices", "error", *_SOURCES))):
            return earlier + line
        further = {
            name: value
            for name, value in event.items()
            if value and name not in _ENVELOPE and value != self._first.get(name)
        }
        finish = parse_object(earlier[5:]) if further else {}
        if further and not finish:
            is_text = event.get("object") == "text_completion"
            content: JsonObject = {"text": ""} if is_text else {"delta": {}}
            choice = {"index": 0, "finish_reason": None, **content}
            return earlier + _replace_event(line, event | {"choices": [choice], "usage": None})
        self._follows_usage = True
        return _replace_event(earlier, finish | further) if further else earlier

    def _wait(self, line: bytes) -> bytes:
        self._waiting += line
        return self.release() if len(self._waiting) > _LINE_BYTES_MAX else b""

    def release(self) -> bytes:
        """Return the lines that wait. The caller must get them even if the connection fails."""
        waiting, self._waiting = self._waiting, b""
        return waiting


def _replace_event(lines: bytes, event: JsonObject) -> bytes:
    return _encode_event(event) + lines[len(lines.rstrip()) :]
