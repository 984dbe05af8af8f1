"""Ask a chat stream for its usage without the caller noticing, for the SDK wrapper and the proxy.

Reasoning tokens are billed, but never appear in the stream.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.llm.payload import JsonObject, as_object, as_text, parse_object
from raftalloc.integrations.llm.recent import Recent

if TYPE_CHECKING:
    from collections.abc import Mapping

_SKIPS: Final = 9
_INVALID_STATUSES: Final = (400, 422)
_LINE_BYTES_MAX: Final = 64 << 10
_USAGE: Final = re.compile(rb'"usage"\s*:\s*\{')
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


def has_other_cause(rejection: bytes) -> bool:
    """Check whether a rejection's body clearly blames something else, so that a resend would fail too."""
    if b"stream_options" in rejection or b"include_usage" in rejection:
        return False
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

    def needs_resend(self, endpoint: str, status: int) -> bool:
        """Note the status of a request with the option, and check whether to send the original."""
        if 200 <= status < 300:
            self._accepts.put(endpoint, True)
        return status in _INVALID_STATUSES  # A rejection need not name the option.

    def on_served_without(self, endpoint: str) -> None:
        if not self._accepts.get(endpoint):
            self._skips_left.put(endpoint, _SKIPS)


class UsageFilter:
    """Removes a usage event that the caller did not request, and on which `choices[0]` would fail."""

    def __init__(self) -> None:
        self._held = b""
        self._follows_usage = False

    def feed(self, chunk: bytes, *, is_last: bool) -> bytes:
        lines = (self._held + chunk).splitlines(keepends=True)
        self._held = b""
        if lines and not (is_last or lines[-1].endswith(b"\n") or len(lines[-1]) > _LINE_BYTES_MAX):
            self._held = lines.pop()
        return b"".join([line for line in lines if self._keeps(line)])

    def _keeps(self, line: bytes) -> bool:
        if self._follows_usage and line.isspace():
            return False
        event = parse_object(line[5:]) if line.startswith(b"data:") and _USAGE.search(line) else {}
        self._follows_usage = "usage" in event and not (event.get("choices") or event.get("error"))
        return not self._follows_usage
