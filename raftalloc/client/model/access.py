"""Bearer tokens, as the client creates them."""

import os
from dataclasses import dataclass, field
from typing import Final

_PREFIX: Final = "raftalloc_"
"""Lets secret scanners recognize a token."""


@dataclass(frozen=True, slots=True)
class IssuedToken:
    """A new bearer token. The cluster keeps only a digest, so `secret` cannot be shown again.

    Attributes:
        id: The ID by which it can be revoked.
        principal: The principal that it authenticates.
        expires_ms: Expiry time.
        secret: The value for `token=` or `RAFTALLOC_TOKEN`.
    """

    id: int
    principal: str
    expires_ms: int
    secret: str = field(repr=False)


def generate_token() -> str:
    """Generate a secret on the client, so that retries register the same one."""
    return _PREFIX + os.urandom(32).hex()
