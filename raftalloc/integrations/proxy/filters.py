"""Mask a secret in a passing body."""

from typing import Final

SECRET_LENGTH_MIN: Final = 8
"""A shorter key is a placeholder, such as `none`, and masking it would damage ordinary text."""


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
