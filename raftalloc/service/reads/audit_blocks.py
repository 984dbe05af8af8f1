"""Read the blocks of the audit trail in either direction, from the archive and the event store."""

import asyncio
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Final

from raftalloc.audit.catalog import INDEX_KEY
from raftalloc.audit.chain import ChainHead
from raftalloc.core.codec import entries
from raftalloc.core.model.cluster.restores import JUMP_MIN
from raftalloc.errors import RaftallocError, Unavailable
from raftalloc.service.fsm.event_log import INDEX_MAX, is_first_block
from raftalloc.service.fsm.restores import last_index_before, stored_losses
from raftalloc.service.fsm.retention import first_index_since

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterator

    from raftalloc.audit.archive import Archive, Blocks, Segment
    from raftalloc.audit.losses import Loss
    from raftalloc.runtime.ports import EventReader

_FIRST_PAGE_BLOCKS: Final = 4
"""Blocks can be large, and one may fill a response. So pages start small and double."""
_PAGE_BLOCKS_MAX: Final = 1024
_FIND_BLOCKS: Final = 32


@dataclass(frozen=True, slots=True)
class Coverage:
    """The blocks that a replica can read without a gap.

    Attributes:
        stored_from: The lowest index in the event store.
        segments: The archive files that lead up to it, in order.
        first_index, first_ms: The oldest block, or 0 if it is the first of the log.
        problem: The reason that the archive could not be listed, or "".
    """

    stored_from: int
    segments: tuple[Segment, ...] = ()
    first_index: int = 0
    first_ms: int = 0
    problem: str = ""


class BlockSource:
    """The event store, extended into the past by the archive files of any replica."""

    def __init__(self, store: EventReader, archive: Archive | None, owner: str) -> None:
        self._store = store
        self._archive = archive
        self._owner = owner
        self._loaded: tuple[Segment, Blocks] | None = None
        self._losses: tuple[int, list[Loss]] | None = None
        self._links: dict[Segment, tuple[int, bool]] = {}
        self._oldest: tuple[Segment, int] | None = None

    async def coverage(self, head_index: int, now_ms: int) -> Coverage:
        """Find out how far back the trail is complete."""
        lowest = await self._store.read(0, 1)
        if not lowest:
            return Coverage(
                head_index + 1, (), head_index and head_index + 1, head_index and now_ms
            )
        stored_from, data = lowest[0]
        if is_first_block(data):
            return Coverage(0)
        stored_ms = entries.decode_block(data).at_ms
        try:
            segments = await self._segments_before(stored_from, data)
        except OSError as error:
            return Coverage(stored_from, (), stored_from, stored_ms, error.strerror or str(error))
        if not segments:
            return Coverage(stored_from, (), stored_from, stored_ms)
        if not segments[0].after:
            return Coverage(stored_from, segments)
        if self._oldest is None or self._oldest[0] != segments[0]:
            oldest = entries.decode_block((await self._load(segments[0]))[0][1])
            self._oldest = segments[0], oldest.at_ms
        return Coverage(stored_from, segments, segments[0].after + 1, self._oldest[1])

    async def losses(self, coverage: Coverage, head_index: int) -> list[Loss]:
        """Return the periods that restores lost, oldest first. A running replica gains none."""
        if head_index < JUMP_MIN:
            return []
        if self._losses is None or self._losses[0] != coverage.first_index:
            found = await stored_losses(self._store)
            await self.check_unchanged(coverage, 0)
            try:
                if self._archive is not None:
                    found += await asyncio.to_thread(self._archive.losses, coverage.segments)
            except OSError as error:
                raise Unavailable(f"cannot read the archive: {error.strerror}") from error
            self._losses = coverage.first_index, sorted(set(found))
        return self._losses[1]

    async def check_unchanged(self, coverage: Coverage, lowest_read: int) -> None:
        """Raise Unavailable if retention deleted stored blocks while they were being read."""
        lowest, _ = await self._store.bounds()
        if lowest > max(lowest_read, coverage.stored_from):
            oldest = await self._store.read(0, 1)
            if not oldest or not is_first_block(oldest[0][1]):
                raise Unavailable("retention ran during the read; try again")

    async def bracket(self, coverage: Coverage, at_ms: int) -> tuple[int, int]:
        """Return a range of indexes that holds the first block at or after a time."""
        for segment in coverage.segments:
            if segment.last_ms >= at_ms:
                return segment.after + 1, segment.last
        index = await first_index_since(self._store, at_ms)
        return index, index

    async def forward(
        self, coverage: Coverage, low: int, high: int, indexed_from: int = INDEX_MAX
    ) -> AsyncGenerator[Blocks]:
        """Yield pages of the blocks in [low, high], from `indexed_from` on only the indexed ones."""
        # A file is read only up to the next one, because it may end in entries that a restore lost.
        ends = [*(each.after for each in coverage.segments[1:]), coverage.stored_from - 1]
        for segment, last in zip(coverage.segments, ends, strict=False):
            end = min(high, last)
            if low <= end:
                yield _within(await self._load(segment), low, end)
                low = end + 1
        limit = _FIRST_PAGE_BLOCKS
        while low <= min(high, indexed_from - 1):
            page = await self._store.read(low, limit)
            yield _within(page, low, high)
            low = page[-1][0] + 1 if page else high + 1
            limit = min(2 * limit, _PAGE_BLOCKS_MAX)
        span = _PAGE_BLOCKS_MAX
        while low <= high:
            # The index is only searched backwards, so narrow a window until one search covers it.
            end = min(high, low + span - 1)
            page = await self._store.find(INDEX_KEY, end + 1, _FIND_BLOCKS)
            if len(page) == _FIND_BLOCKS and page[-1][0] > low:
                span = max(_FIND_BLOCKS, (end - low) // 4)
                continue
            yield _within(page[::-1], low, end)
            low = end + 1
            span = 2 * span

    async def backward(
        self, coverage: Coverage, high: int, indexed_from: int = INDEX_MAX
    ) -> AsyncGenerator[Blocks]:
        """Yield pages like `forward`, from `high` down to the oldest block."""
        floor = max(1, coverage.stored_from)
        while high >= (low := max(floor, indexed_from)):
            page = await self._store.find(INDEX_KEY, high + 1, _FIND_BLOCKS)
            yield _within(page, low, high)
            high = max(low, page[-1][0] if len(page) == _FIND_BLOCKS else low) - 1
        width = _FIRST_PAGE_BLOCKS
        while high >= floor:
            low = max(floor, high - width + 1)
            window = [each async for page in self.forward(coverage, low, high) for each in page]
            yield window[::-1]
            is_small = sum(len(data) for _, data in window) < 1 << 20
            width = min(2 * width, _PAGE_BLOCKS_MAX // 4) if is_small else width
            high = low - 1 if window else max(floor - 1, await last_index_before(self._store, low))
        for segment in reversed(coverage.segments):
            if segment.after < high:
                yield _within(await self._load(segment), 0, high)[::-1]
                high = segment.after

    async def _segments_before(self, index: int, block: bytes) -> tuple[Segment, ...]:
        """Return an unbroken run of files whose last one holds the block at `index`.

        It stays with one replica's files for as long as they last, beginning with this replica's.
        """
        if self._archive is None:
            return ()
        files = await asyncio.to_thread(self._archive.segments, self._owner.partition(".")[0])
        files.sort(key=lambda each: each.after)
        self._links = {file: self._links[file] for file in files if file in self._links}
        run: list[Segment] = []
        owner = self._owner
        while True:
            while files and files[-1].after >= index:
                files.pop()
            for segment in chain(_holding(files, index, owner), _holding(files, index)):
                is_next = segment.owner == owner and not segment.spans_restore
                if is_next or await self._leads_to(segment, index, run[-1] if run else block):
                    run.append(segment)
                    index = segment.after
                    owner = segment.owner
                    break
            else:
                return tuple(reversed(run))

    async def _leads_to(self, segment: Segment, index: int, successor: Segment | bytes) -> bool:
        """Return whether a file is readable, and of the same log as a block or the next file."""
        if self._links.get(segment, (0,))[0] != index:
            try:
                _, data = _within(await self._load(segment), 0, index)[-1]
                if isinstance(successor, bytes):
                    self._links[segment] = index, data == successor
                else:
                    head = ChainHead(index, entries.decode_block(data).chain)
                    head.check(*(await self._load(successor))[0])
                    self._links[segment] = index, True
            except IndexError, RaftallocError:
                return False
        return self._links[segment][1]

    async def _load(self, segment: Segment) -> Blocks:
        assert self._archive is not None, "only an archive has segments"
        if self._loaded is not None and self._loaded[0] == segment:
            return self._loaded[1]
        try:
            blocks = await asyncio.to_thread(self._archive.read, segment)
        except OSError as error:
            raise Unavailable(f"cannot read {segment.name}: {error.strerror}") from error
        self._loaded = segment, blocks
        return blocks


def _within(blocks: Blocks, low: int, high: int) -> Blocks:
    return [block for block in blocks if low <= block[0] <= high]


def _holding(files: list[Segment], index: int, owner: str = "") -> Iterator[Segment]:
    return (each for each in reversed(files) if each.last >= index and owner in ("", each.owner))
