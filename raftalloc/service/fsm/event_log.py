"""Track gaps in the event store and give readers a contiguous history.

Installing a peer's snapshot leaves a gap: the blocks between the old state and the snapshot. Each
gap records the hash chain at both ends so that fetched blocks can be verified. Blocks older than a
gap are hidden until it is filled. The gap list is stored atomically with the blocks that fill it.
"""

import asyncio
from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING, Final

import msgpack

from raftalloc.core.codec import entries

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.runtime.ports import EventStore

INDEX_MAX: Final = (1 << 63) - 1


class ContiguousHistory:
    """A `ports.EventReader` that exposes only the blocks after the newest gap."""

    def __init__(self, store: EventStore, gaps: Gaps) -> None:
        self._store = store
        self._gaps = gaps

    async def read(self, from_index: int, limit: int) -> list[tuple[int, bytes]]:
        """Return up to `limit` blocks starting at `from_index`, in order."""
        blocks = await self._store.read(max(from_index, self._gaps.floor), limit)
        # Check again: a snapshot may have been installed during the read.
        floor = self._gaps.floor
        return [(index, block) for index, block in blocks if index >= floor]

    async def find(self, key: str, before_index: int, limit: int) -> list[tuple[int, bytes]]:
        """Return blocks indexed under `key` below `before_index`, newest first."""
        blocks = await self._store.find(key, before_index, limit)
        floor = self._gaps.floor
        return [(index, block) for index, block in blocks if index >= floor]

    async def bounds(self) -> tuple[int, int]:
        """Return the lowest and highest readable index, or (0, 0) if there is none."""
        lowest, highest = await self._store.bounds()
        floor = self._gaps.floor
        if floor <= lowest:
            return lowest, highest
        first = await self._store.read(floor, 1)
        return (first[0][0], highest) if first else (0, 0)

    async def snapshots(self) -> list[int]:
        """Return the indices of the complete snapshots after the newest gap, newest first."""
        snapshots = await self._store.snapshots()
        return [index for index in snapshots if index + 1 >= self._gaps.floor]


@dataclass(frozen=True, slots=True)
class Gap:
    """Missing blocks in the range (`after`, `until`], with the 32-byte hash chain at each end.

    `is_lost` means that no replica has the blocks. Fields are stored by position.
    """

    after: int
    after_chain: bytes
    until: int
    until_chain: bytes
    is_lost: bool = False


class Gaps:
    """The gaps in an event store, lowest first."""

    def __init__(self, store: EventStore) -> None:
        self._store = store
        self._gaps: tuple[Gap, ...] = ()
        self._write_lock = asyncio.Lock()
        self._pending_snapshot_index = 0
        self.changed = asyncio.Event()
        """Set when a gap may be ready for repair."""

    async def load(self) -> None:
        """Load the gap list from the store."""
        encoded = await self._store.note()
        rows = msgpack.unpackb(encoded) if encoded else []
        self._gaps = tuple(Gap(*row) for row in rows)
        self.changed.set()

    @property
    def floor(self) -> int:
        """First index after the newest gap, or 0 if there are no gaps."""
        return self._gaps[-1].until + 1 if self._gaps else 0

    @property
    def lost_until(self) -> int:
        """Last index of the newest gap that no replica can fill, or 0 if there is none."""
        return max((gap.until for gap in self._gaps if gap.is_lost), default=0)

    @property
    def next_to_repair(self) -> Gap | None:
        """The newest gap that is not permanently lost."""
        return next((gap for gap in reversed(self._gaps) if not gap.is_lost), None)

    @property
    def can_repair(self) -> bool:
        """Whether the snapshot at the end of `next_to_repair` is durable.

        Until then, recovery would mistake fetched blocks for locally applied entries beyond the end
        of the Raft log.
        """
        return (
            self.next_to_repair is not None
            and self.next_to_repair.until != self._pending_snapshot_index
        )

    def is_missing_after(self, index: int) -> bool:
        """Return whether the block after `index` is in a gap."""
        return any(gap.after <= index < gap.until for gap in self._gaps)

    def replay_limit(self, snapshot_index: int) -> int:
        """Return the last index that can be replayed from a snapshot without crossing a gap."""
        starts = [gap.after for gap in self._gaps if gap.until > snapshot_index]
        return min(starts, default=INDEX_MAX)

    async def add(self, after: int, after_chain: bytes, until: int, until_chain: bytes) -> None:
        """Durably record that a snapshot at `until` will replace the state at `after`.

        Call `mark_snapshot_durable` once the snapshot is saved.
        """
        async with self._write_lock:
            self._pending_snapshot_index = until
            gaps = _truncate(self._gaps, after, after_chain)
            await self._write((*gaps, Gap(after, after_chain, until, until_chain)))

    def mark_snapshot_durable(self) -> None:
        """Allow repair of the most recently added gap."""
        self._pending_snapshot_index = 0
        self.changed.set()

    async def truncate(self, index: int, chain: bytes) -> None:
        """Discard gaps above `index` when their snapshot and later blocks do not exist."""
        async with self._write_lock:
            await self._write(_truncate(self._gaps, index, chain))

    async def reopen(self, index: int, chain: bytes) -> bool:
        """Let repair retry the blocks after `index` in a lost gap, now that `chain` can verify them.

        Returns whether `index` is in such a gap.
        """
        for gap in self._gaps:
            if gap.is_lost and gap.after < index < gap.until:
                lost = Gap(gap.after, gap.after_chain, index, chain, is_lost=True)
                await self.fill(gap, (lost, Gap(index, chain, gap.until, gap.until_chain)), ())
                self.changed.set()
                return True
        return False

    async def fill(
        self, gap: Gap, remaining: Sequence[Gap], blocks: Sequence[tuple[int, bytes, Sequence[str]]]
    ) -> None:
        """Store (index, block, keys) rows and replace `gap` with `remaining`.

        Does nothing if `gap` has changed in the meantime.
        """
        async with self._write_lock:
            if gap in self._gaps:
                position = self._gaps.index(gap)
                await self._write(
                    (*self._gaps[:position], *remaining, *self._gaps[position + 1 :]), blocks
                )

    async def _write(
        self,
        gaps: Sequence[Gap],
        blocks: Sequence[tuple[int, bytes, Sequence[str]]] = (),
    ) -> None:
        rows = [astuple(gap) for gap in gaps]
        await self._store.set_note(msgpack.packb(rows) if rows else b"", blocks)
        self._gaps = tuple(gaps)


def is_first_block(data: bytes) -> bool:
    """Return whether a block is the first in the hash chain."""
    return extends_chain(entries.CHAIN_START, data)


def extends_chain(chain: bytes, data: bytes) -> bool:
    """Return whether a block directly follows the one whose hash is `chain`. Raises `ValueError`."""
    block = entries.decode_block(data)
    return block.chain == entries.next_chain(chain, block.index, block.entry, block.events)


def _truncate(gaps: Sequence[Gap], index: int, chain: bytes) -> tuple[Gap, ...]:
    """Return the parts of `gaps` at or below `index`."""
    kept = []
    for gap in gaps:
        if gap.until <= index:
            kept.append(gap)
        elif gap.after < index:
            kept.append(Gap(gap.after, gap.after_chain, index, chain, gap.is_lost))
    return tuple(kept)
