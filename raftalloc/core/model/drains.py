"""Drains that try again: what stood in a drain's way when it was asked for may be gone later.

While anything stands on a node whose drain moves, the drain is tried again: after RETRY_MS, then after twice as long
each time that nothing moved, RETRY_MS_MAX at most. The time stands in the state, and a tick fires it on every replica
alike. A try is one event; a drain that finds no room costs eight entries an hour.

Storage format: append fields with defaults, never rename or reorder.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

RETRY_MS: Final = 30_000
RETRY_MS_MAX: Final = 480_000


@dataclass(frozen=True, slots=True)
class DrainTried:
    """A drain has moved what found room. retry_ms: when it tries again, wait_ms after this; 0: it does not."""

    node_id: str
    retry_ms: int = 0
    wait_ms: int = 0


def next_try(node_id: str, now_ms: int, waited_ms: int, *, moved: int, left: int) -> DrainTried:
    """When to try again. waited_ms: before this try, 0: it was asked for; left: allocations that stand there."""
    if not left:
        return DrainTried(node_id)
    wait_ms = RETRY_MS if moved or not waited_ms else min(2 * waited_ms, RETRY_MS_MAX)
    return DrainTried(node_id, now_ms + wait_ms, wait_ms)
