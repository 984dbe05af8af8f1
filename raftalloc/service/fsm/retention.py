"""Prune the event store by age and size after each snapshot.

Reads of pruned indices raise `Compacted`. Blocks after the oldest retained snapshot are never
pruned, so recovery can start from any snapshot. Time rises with the index, so the age cutoff is
found by binary search.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.core.codec import entries
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.ports import EventReader, PrunableStore

logger = get_logger(__name__)


class Retention:
    """Age and size limits for an event store. A limit of 0 is disabled."""

    def __init__(self, store: PrunableStore, *, age_ms_max: int, bytes_max: int) -> None:
        self._store = store
        self._age_ms_max = age_ms_max
        self._bytes_max = bytes_max

    async def forget(self, now_ms: int) -> int:
        """Delete the blocks that exceed the limits and return their count."""
        below = await self._below(now_ms)
        count = 0
        while dropped := await self._store.prune(below):
            count += dropped
        if count:
            logger.info("pruned old events", blocks=count, lowest_index=below)
        return count

    async def _below(self, now_ms: int) -> int:
        """Return the lowest index to retain."""
        snapshots = await self._store.snapshots()
        lowest, highest = await self._store.bounds()
        if not snapshots or not highest:
            return 0
        below = lowest
        if self._age_ms_max:
            below = max(below, await first_since(self._store, now_ms - self._age_ms_max))
        if self._bytes_max:
            size = await self._store.size()
            if size > self._bytes_max:
                # Assume equally sized blocks; the next pass corrects any error.
                below = max(below, highest - (highest - lowest) * self._bytes_max // size)
        # Keep the newest block so that data loss can be distinguished from pruning.
        return min(below, snapshots[-1] + 1, highest)


async def first_since(store: EventReader, at_ms: int) -> int:
    """Return the first index at or after `at_ms`, or one past the end if there is none."""
    low, high = await store.bounds()
    high += 1
    while low < high:
        middle = (low + high) // 2
        found = await store.read(middle, 1)
        # Indices are not contiguous, so use the first block at or after `middle`.
        if found and entries.decode_block(found[0][1]).at_ms < at_ms:
            low = found[0][0] + 1
        else:
            high = middle
    return low
