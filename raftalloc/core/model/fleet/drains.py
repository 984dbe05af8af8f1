"""Exponential backoff for drains that could not migrate every allocation.

A migrating drain is retried until the node is empty. The delay starts at `RETRY_MS` and doubles
after each attempt without progress, up to `RETRY_MS_MAX`, so a stuck drain costs about eight log
entries an hour. The retry time is replicated state and fires identically on every replica.

Storage format: append fields with defaults; never rename or reorder them.
"""

from dataclasses import dataclass
from typing import Final

RETRY_MS: Final = 30_000
RETRY_MS_MAX: Final = 480_000


@dataclass(frozen=True, slots=True)
class DrainTried:
    """A drain attempted to migrate a node's allocations.

    Attributes:
        node_id: The draining node.
        retry_ms: Time of the next attempt, or 0 if there is none.
        wait_ms: Backoff delay before the next attempt.
    """

    node_id: str
    retry_ms: int = 0
    wait_ms: int = 0


def schedule_drain_retry(
    node_id: str, now_ms: int, waited_ms: int, *, moved: int, remaining: int
) -> DrainTried:
    """Schedule a retry if allocations remain. `waited_ms` is the previous delay, initially 0."""
    if not remaining:
        return DrainTried(node_id)
    wait_ms = RETRY_MS if moved or not waited_ms else min(2 * waited_ms, RETRY_MS_MAX)
    return DrainTried(node_id, now_ms + wait_ms, wait_ms)
