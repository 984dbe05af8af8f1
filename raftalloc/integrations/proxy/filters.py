"""The two edits that the proxy makes to a passing body."""

from __future__ import annotations

import re
from typing import Final

from raftalloc.integrations.llm.payload import parse_object

SECRET_LENGTH_MIN: Final = 8
"""A shorter key is a placeholder, such as `none`, and masking it would damage ordinary text."""
_LINE_BYTES_MAX: Final = 64 << 10
_USAGE: Final = re.compile(rb'"usage"\s*:\s*\{')


def mask(content: bytes, secret: bytes) -> bytes:
    return content.replace(secret, b"*" * len(secret))


class SecretFilter:
    """Masks a secret. It holds back only the end of a chunk that could be the secret's start."""

    def __init__(self, secret: str) -> None:
        self._secret = secret.encode()
        self._held = b""

    def feed(self, chunk: bytes, *, is_last: bool) -> bytes:
        secret = self._secret
        if len(secret) < SECRET_LENGTH_MIN:
            return chunk
        data = mask(self._held + chunk, secret)
        self._held = b""
        start = -1 if is_last else data.find(secret[0], max(len(data) - len(secret), 0))
        while start >= 0:
            if secret.startswith(data[start:]):
                self._held = data[start:]
                return data[:start]
            start = data.find(secret[0], start + 1)
        return data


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
