"""The limits of `Calls.Multiplex` that its client and server share."""

from __future__ import annotations

from typing import Final

PATH: Final = "/raftalloc.api.v1.Calls/Multiplex"
CALLS_PER_MESSAGE_MAX: Final = 128
"""Bounds the work that one message causes in an event loop iteration."""
PACKED_BYTES_MAX: Final = 1 << 20
"""The size up to which calls or results share a message."""
