"""Prune the event store and its snapshots by age and size, after each snapshot.

Invariant: the oldest retained block follows a *base*, which is a snapshot or the empty state of a
new cluster. Every state since then can therefore be rebuilt. Blocks are deleted up to a snapshot,
and where none is near the limit, one is requested and the blocks wait for it. Only a store that
has no base, as earlier releases left it, or that cannot get one in time is cut at the limit itself.

Blocks after the recovery snapshots are never pruned. Time rises with the index, so the age cutoff is
found by binary search. A consumer that must see every block, such as the archive, registers a hold.
Free disk space plays no part. Reads of pruned indices raise `Compacted`.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.errors import DataDirectoryError
from raftalloc.runtime.ports import RECOVERY_SNAPSHOTS
from raftalloc.service.fsm.event_log import is_first_block
from raftalloc.service.fsm.restores import last_index_before, stored_ranges
from raftalloc.service.fsm.thinning import AgedSnapshot, choose_surplus, exceeds_limits
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import EventReader, PrunableStore

TOLERANCE: Final = 1 / 16
"""How far a cutoff may move to meet a snapshot: below the size limit, or beyond the age limit."""
OVERSIZE_MAX: Final = 1.25
"""The multiple of the size limit at which pruning no longer waits for a base."""
NEARLY_FULL: Final = 0.75
"""The share of the size limit above which that limit is taken to be the cause of a short history."""
EXPECTED_HISTORY_MS: Final = 7 * 86_400_000
"""Without an age limit, a history that the size limit cuts below this is reported."""
SNAPSHOT_SHARE: Final = 0.25
"""The part of the store's size that snapshots may take."""
SMALL_STORE_BYTES: Final = 256 << 20
"""A smaller store may keep as many snapshots as one of this size."""

logger = get_logger(__name__)


class Retention:
    """Age and size limits for an event store with its snapshots. A limit of 0 is disabled."""

    def __init__(self, store: PrunableStore, *, age_ms_max: int, bytes_max: int) -> None:
        self._store = store
        self._age_ms_max = age_ms_max
        self._bytes_max = bytes_max
        self._holds: dict[str, Callable[[], int]] = {}
        self.held_entries: dict[str, int] = {}
        """For each hold, the number of log indices that it kept from the last pass."""
        self.on_hold: Callable[[str, int], None] = lambda _name, _entries: None
        """Called at each pass with each item of `held_entries`."""
        self.is_time_in_doubt: Callable[[], bool] = lambda: False
        """While this returns true, only the size limit applies."""
        self.request_base: Callable[[int], bool] = lambda _index: False
        """Ask for a snapshot at an index, and for another pass then. Returns False if none will come."""
        self.lost_until: Callable[[], int] = lambda: 0
        """The last index of a permanent gap in the blocks. Earlier snapshots cannot be a base."""
        self.store_bytes = 0
        """The size of the blocks and snapshots, as last measured."""
        self.snapshot_bytes = 0
        """The size of the newest snapshot, as last measured."""
        self._requested_base = -1
        self._snapshot_times: dict[int, int] = {}
        self._pass_lock = asyncio.Lock()

    def hold(self, name: str, lowest_needed: Callable[[], int]) -> None:
        """Never prune the blocks from index `lowest_needed()` on. 0 keeps every block.

        Register a hold before Raft starts, since the first applied entry may trigger a pass.
        """
        self._holds[name] = lowest_needed
        self.held_entries[name] = 0

    async def prune(self, now_ms: int) -> int:
        """Delete the blocks and snapshots that exceed the limits. Return the number of blocks."""
        count = 0
        async with self._pass_lock:
            try:
                # A new base replaces the old one first, or both would count towards the size.
                if self._requested_base in await self._store.snapshots():
                    count += await self._delete_before(await self._cutoff_after_requested_base())
                await self._thin_snapshots(now_ms)
                count += await self._delete_before(await self._find_cutoff(now_ms))
            except (DataDirectoryError, ValueError) as error:
                # Damage to old events must not stop allocation.
                logger.warning("cannot prune old events", why=str(error))
        return count

    async def is_shortened_by_size(self, now_ms: int) -> bool:
        """Return whether the size limit has deleted blocks within the age limit, or else the last week."""
        await self._measure()
        if not self._bytes_max or self.store_bytes < NEARLY_FULL * self._bytes_max:
            return False
        expected_ms = self._age_ms_max or EXPECTED_HISTORY_MS
        return any(
            not is_first_block(data) and entries.decode_block(data).at_ms > now_ms - expected_ms
            for _, data in await self._store.read(0, 1)
        )

    async def _measure(self) -> tuple[int, dict[int, int]]:
        """Return the size of the blocks, and that of each snapshot by its index, newest first."""
        block_bytes = await self._store.size()
        snapshot_sizes = dict(await self._store.snapshot_sizes())
        self.store_bytes = block_bytes + sum(snapshot_sizes.values())
        self.snapshot_bytes = next(iter(snapshot_sizes.values()), 0)
        return block_bytes, snapshot_sizes

    async def _thin_snapshots(self, now_ms: int) -> None:
        block_bytes, sizes = await self._measure()
        planned_bytes = max(block_bytes / (1 - SNAPSHOT_SHARE), SMALL_STORE_BYTES)
        if self._bytes_max:
            planned_bytes = min(planned_bytes, self._bytes_max)
        bytes_max = int(planned_bytes * SNAPSHOT_SHARE)
        if not exceeds_limits(list(sizes.values()), bytes_max):
            return
        self._snapshot_times = {index: await self._snapshot_time(index, now_ms) for index in sizes}
        ranges = await self._ranges_or_guess(max(sizes))
        snapshots = [
            AgedSnapshot(
                index,
                size,
                age_entries=_count_after(ranges, index),
                age_ms=max(0, now_ms - self._snapshot_times[index]),
            )
            for index, size in sizes.items()
        ]
        base = min((index for index in sizes if index >= self.lost_until()), default=0)
        for index in choose_surplus(snapshots, bytes_max, base):
            await self._store.remove_snapshot(index)

    async def _snapshot_time(self, index: int, now_ms: int) -> int:
        """Return the time of the first block from `index` on, or `now_ms` if it cannot be read."""
        if index in self._snapshot_times:
            return self._snapshot_times[index]
        try:
            blocks = await self._store.read(index, 1)
        except DataDirectoryError:
            return now_ms
        return entries.decode_block(blocks[0][1]).at_ms if blocks else now_ms

    async def _ranges_or_guess(self, highest: int) -> list[range]:
        """Return the stored indexes. Thinning must go on in a damaged store, or it fills the disk."""
        try:
            return await stored_ranges(self._store)
        except DataDirectoryError:
            return [range(highest + 1)]

    async def _delete_before(self, cutoff: int) -> int:
        """Delete the blocks below `cutoff`, and every snapshot there but their base. Count the blocks."""
        # Snapshots go first, so that a crash leaves none that is cut off from the blocks.
        for index in (await self._store.snapshots())[RECOVERY_SNAPSHOTS:]:
            if index < cutoff and await self._has_blocks_between(index, cutoff):
                await self._store.remove_snapshot(index)
        count = 0
        while dropped := await self._store.prune(cutoff):
            count += dropped
        if count:
            logger.info("pruned old events", blocks=count, lowest_index=cutoff)
        return count

    async def _cutoff_after_requested_base(self) -> int:
        """Return the cutoff that waited for a base, unless a hold has moved back since."""
        cutoff = self._requested_base + 1
        self._requested_base = -1
        is_held = any(lowest_needed() < cutoff for lowest_needed in self._holds.values())
        return 0 if is_held else cutoff

    async def _has_blocks_between(self, after: int, before: int) -> bool:
        return any(index < before for index, _ in await self._store.read(after + 1, 1))

    async def _find_cutoff(self, now_ms: int) -> int:
        """Return the lowest index to retain."""
        block_bytes, sizes = await self._measure()
        lowest, highest = await self._store.bounds()
        if not sizes or not highest:
            return 0
        snapshots = list(sizes)
        size_cutoff = await self._size_cutoff(block_bytes, snapshots)
        wanted = max(lowest, size_cutoff, await self._age_cutoff(now_ms))
        fallback = snapshots[:RECOVERY_SNAPSHOTS][-1]
        # Keep the newest block so that data loss can be distinguished from pruning.
        cutoff = self._apply_holds(lowest, min(wanted, fallback + 1, highest))

        base = await self._find_base(snapshots, cutoff)
        if base is None or not await self._has_blocks_between(base, cutoff):
            return cutoff
        if not size_cutoff and not await self._is_overdue(base, now_ms):
            return base + 1
        can_wait = not size_cutoff or self.store_bytes <= OVERSIZE_MAX * self._bytes_max
        # An open request stands, or a busy store would never catch up with its moving cutoff.
        if not base < self._requested_base < cutoff:
            self._requested_base = await last_index_before(self._store, cutoff)
        if can_wait and self.request_base(self._requested_base):
            return base + 1
        return cutoff

    async def _find_base(self, snapshots: list[int], cutoff: int) -> int | None:
        """Return the index of the newest base below `cutoff`: 0 for the empty state, or None."""
        lost_until = self.lost_until()
        for index in snapshots:
            if lost_until <= index < cutoff:
                return index
        ((_, oldest),) = await self._store.read(0, 1)
        try:
            return 0 if not lost_until and is_first_block(oldest) else None
        except ValueError:  # Replay could not pass this block, but pruning can.
            return None

    async def _is_overdue(self, base: int, now_ms: int) -> bool:
        """Return whether the block after `base` exceeds the age limit by more than the tolerance."""
        ((_, data),) = await self._store.read(base + 1, 1)
        return now_ms - entries.decode_block(data).at_ms > self._age_ms_max * (1 + TOLERANCE)

    async def _age_cutoff(self, now_ms: int) -> int:
        if not self._age_ms_max:
            return 0
        if self.is_time_in_doubt():
            logger.warning(
                "retention by age is suspended after a long step of cluster time; if the time is "
                "right, run `raftalloc admin confirm-time` or `manager.confirm_time()`"
            )
            return 0
        return await first_index_since(self._store, now_ms - self._age_ms_max)

    async def _size_cutoff(self, block_bytes: int, snapshots: list[int]) -> int:
        """Return an index from which the store fits, after a snapshot if one is near. 0 if it fits."""
        excess = self.store_bytes - self._bytes_max
        if not self._bytes_max or excess <= 0 or not block_bytes:
            return 0
        share = max(0, 1 - excess / block_bytes)
        earliest = await self._first_index_within(share)
        latest = await self._first_index_within(share * (1 - TOLERANCE))
        nearby = [index + 1 for index in snapshots if earliest <= index + 1 <= latest]
        if nearby:
            return min(nearby)
        return latest  # A new base is costly, so make room for a while.

    async def _first_index_within(self, share: float) -> int:
        """Return the index from which a share of the blocks remains.

        Blocks count as equally sized. The next pass corrects any error.
        """
        ranges = await stored_ranges(self._store)
        kept = int((sum(map(len, ranges)) - 1) * share) + 1
        while kept > len(ranges[-1]):
            kept -= len(ranges.pop())
        return ranges[-1][-kept]

    def _apply_holds(self, lowest: int, wanted: int) -> int:
        cutoff = wanted
        for name, lowest_needed in self._holds.items():
            needed = max(lowest, lowest_needed())
            self.held_entries[name] = max(0, wanted - needed)
            self.on_hold(name, self.held_entries[name])
            if needed < wanted:
                logger.warning("retention is held back", by=name, index=needed, wanted=wanted)
                cutoff = min(cutoff, needed)
        return cutoff


def _count_after(ranges: list[range], index: int) -> int:
    return sum(len(range(max(indexes.start, index + 1), indexes.stop)) for indexes in ranges)


async def first_index_since(store: EventReader, at_ms: int) -> int:
    """Return the first index at or after `at_ms`, or one past the end if there is none."""
    low, high = await store.bounds()
    high += 1
    while low < high:
        middle = (low + high) // 2
        blocks = await store.read(middle, 1)
        # Indices are not contiguous, so use the first block at or after `middle`.
        if blocks and entries.decode_block(blocks[0][1]).at_ms < at_ms:
            low = blocks[0][0] + 1
        else:
            high = middle
    return low
