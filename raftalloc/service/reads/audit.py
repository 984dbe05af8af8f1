"""Serve pages of the audit trail and the parts of an export.

A call examines a bounded number of blocks, and gives way to log entries every few milliseconds.
Searches for infrequent kinds use a secondary index, which skips the blocks of grants.
"""

import asyncio
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.audit import export
from raftalloc.audit.chain import BrokenTrail, ChainHead
from raftalloc.audit.export import ExportCursor
from raftalloc.audit.losses import Loss, find_loss
from raftalloc.audit.records import block_records
from raftalloc.core.codec import entries
from raftalloc.core.model.rules import RULES_2
from raftalloc.errors import Compacted, Unavailable
from raftalloc.service.fsm.event_log import INDEX_MAX
from raftalloc.service.fsm.indexing import RULES_KEY
from raftalloc.values.times import iso_time

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from raftalloc.audit.archive import Blocks
    from raftalloc.audit.checkpoints import Issuer
    from raftalloc.audit.records import AuditRecord, RecordFilter
    from raftalloc.runtime.ports import Clock
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.reads.audit_blocks import BlockSource, Coverage

Position = tuple[int, int]
"""The (index, sequence) of the next event to examine."""

SEQUENCE_MAX: Final = (1 << 31) - 1
PART_RECORDS: Final = 1_000
PAGE_BYTES: Final = 2 << 20
# Work is in estimated microseconds, as in `core.work`.
CALL_WORK: Final = 500_000
STEP_WORK: Final = 3_000
_BLOCK_COST: Final = 15
_EVENT_COST: Final = 10
_RECORD_COST: Final = 60


@dataclass(slots=True)
class Page:
    """Records, the position after them, and the limits of the answer."""

    position: Position
    coverage: Coverage
    head_index: int
    warnings: list[str]
    lost: list[Loss]
    records: list[AuditRecord] = field(default_factory=list)
    has_more: bool = False


@dataclass(frozen=True, slots=True)
class Part:
    """Part of an export file. `cursor` is None after the last."""

    data: bytes
    cursor: ExportCursor | None
    records: int
    is_signed: bool
    warnings: list[str]


class AuditTrail:
    """Queries on one replica's audit trail. Call them through the engine's gate."""

    def __init__(
        self, *, engine: Engine, source: BlockSource, issuer: Issuer, clock: Clock
    ) -> None:
        self._engine = engine
        self._source = source
        self._issuer = issuer
        self._clock = clock

    async def read(
        self, wanted: RecordFilter, cursor: Position | None, limit: int, *, reverse: bool = False
    ) -> Page:
        """Return up to `limit` records. Raises Compacted, BrokenTrail or Unavailable."""
        page, rules_2_from = await self._open(wanted, cursor, reverse=reverse)
        start = page.position[0]
        coverage = page.coverage
        indexed_from = rules_2_from if wanted.can_use_index else INDEX_MAX
        if reverse:
            pages = self._source.backward(coverage, start, indexed_from)
        else:
            pages = self._source.forward(coverage, start, page.head_index, indexed_from)
        await self._scan(page, pages, wanted, limit, reverse=reverse)
        await self._source.check_unchanged(coverage, page.position[0] if reverse else start)
        return page

    async def export(self, wanted: RecordFilter, cursor: ExportCursor | None) -> Part:
        """Return the next part, checking every block against the log's hash chain.

        Raises the same errors as `read`.
        """
        position = None if cursor is None else (cursor.index, cursor.sequence)
        page, _ = await self._open(wanted, position, reverse=False)
        start = page.position[0]
        coverage = page.coverage
        if cursor is None:
            head = await self._head_before(coverage, start)
            chain = export.CHAIN_START
        elif cursor.head_index > page.head_index:
            raise Unavailable("this replica has not reached the end of the export; try again")
        else:
            head = ChainHead(cursor.log_index, cursor.log_chain)
            chain = cursor.chain
            page.head_index = cursor.head_index
        pages = self._source.forward(coverage, start, page.head_index)
        try:
            await self._scan(page, pages, wanted, PART_RECORDS, head=head)
        finally:  # Blocks that retention has just deleted also break the chain.
            await self._source.check_unchanged(coverage, start)
        # A missing last block breaks no link.
        if head.chain and head.index < page.head_index < page.position[0]:
            problem = f"the entries after index {head.index} are missing"
            raise BrokenTrail("missing", problem, index=head.index + 1)
        chained = export.chain_records(page.records, chain)
        after = ExportCursor(*page.position, page.head_index, chained.chain, head.index, head.chain)
        body = {
            "format": export.FORMAT,
            "filter": export.describe_filter(wanted),
            "complete_from": iso_time(coverage.first_ms) if coverage.first_index else "",
            "after": str(cursor or ""),
            "next": str(after) if page.has_more else "",
            "chain": chained.chain.hex(),
            "log_index": head.index,
            "log_chain": head.chain.hex(),
            **({"lost": [each.describe() for each in page.lost]} if page.lost else {}),
            "records": chained.labels,
        }
        line, is_signed = await asyncio.to_thread(self._issuer.issue, body)
        following = after if page.has_more else None
        warnings = [] if cursor else page.warnings
        return Part(line + chained.data, following, len(page.records), is_signed, warnings)

    async def chain_at(self, index: int) -> bytes:
        """Return the log's chain at an index, or b"" if no block is there. Raises Compacted."""
        head_index, coverage = await self._coverage()
        if index < coverage.first_index:
            raise Compacted(index, coverage.first_index)
        pages = self._source.forward(coverage, index, min(index, head_index))
        found = [data async for page in pages for _, data in page]
        await self._source.check_unchanged(coverage, index)
        return entries.decode_block(found[0]).chain if found else b""

    async def loss_at(self, index: int) -> Loss | None:
        """Return the lost period that covers an index without a block, if there is one."""
        head_index, coverage = await self._coverage()
        async with aclosing(self._source.forward(coverage, index, head_index)) as pages:
            async for page in pages:
                for _, data in page:
                    return find_loss(entries.decode_block(data))
        return None

    async def _coverage(self) -> tuple[int, Coverage]:
        head_index = self._engine.index
        now_ms = self._engine.now_ms
        await self._engine.wait_stored(head_index)
        return head_index, await self._source.coverage(head_index, now_ms)

    async def _open(
        self, wanted: RecordFilter, cursor: Position | None, *, reverse: bool
    ) -> tuple[Page, int]:
        """Return an empty page at its start, and the index from which rules 2 apply."""
        head_index, coverage = await self._coverage()
        if cursor is not None and not reverse and cursor[0] < coverage.first_index:
            raise Compacted(cursor[0], coverage.first_index)
        if cursor is not None:
            position = cursor
        elif reverse:
            until_ms = wanted.until_ms
            last = (await self._source.bracket(coverage, until_ms))[1] if until_ms else head_index
            position = min(last, head_index), SEQUENCE_MAX
        else:
            since_ms = wanted.since_ms
            first = (await self._source.bracket(coverage, since_ms))[0] if since_ms else 1
            position = max(1, coverage.first_index, min(first, head_index + 1)), 0
        rules_2_from, rules_2_ms = await self._find_rules_2()
        warnings = _warnings(wanted, coverage, rules_2_ms)
        losses = await self._source.losses(coverage, head_index)
        lost = [each for each in losses if each.overlaps(wanted.since_ms, wanted.until_ms)]
        warnings += [f"{each.describe()}; any records from it are missing" for each in lost]
        return Page(position, coverage, head_index, warnings, lost), rules_2_from

    async def _find_rules_2(self) -> tuple[int, int]:
        """Return the index and time from which blocks are indexed and have previous values."""
        if self._engine.state.rules_version < RULES_2:
            return INDEX_MAX, INDEX_MAX
        for index, data in await self._engine.history.find(RULES_KEY, INDEX_MAX, 1):
            block = entries.decode_block(data)
            earlier = await self._engine.history.read(0, 1)
            if earlier and earlier[0][0] < index:
                return index, block.at_ms
        return 0, 0

    async def _head_before(self, coverage: Coverage, index: int) -> ChainHead:
        async with aclosing(self._source.backward(coverage, index - 1)) as pages:
            async for page in pages:
                for found, data in page:
                    return ChainHead(found, entries.decode_block(data).chain)
        return ChainHead(0, b"") if coverage.first_index else ChainHead()

    async def _scan(
        self,
        page: Page,
        pages: AsyncGenerator[Blocks],
        wanted: RecordFilter,
        limit: int,
        *,
        reverse: bool = False,
        head: ChainHead | None = None,
    ) -> None:
        """Fill `page` and move its position. With `head`, also follow the hash chain."""
        step, first_sequence = (-1, SEQUENCE_MAX) if reverse else (1, 0)
        pacer = _Pacer(self._clock)
        size = 0
        async with aclosing(pages):
            async for index, data in _flatten(pages):
                block = head.check(index, data) if head else entries.decode_block(data)
                if block.at_ms < wanted.since_ms if reverse else 0 < wanted.until_ms <= block.at_ms:
                    return
                if pacer.total > CALL_WORK:
                    page.has_more = True
                    return
                start = page.position[1] if index == page.position[0] else None
                for record in block_records(block, wanted, start=start, reverse=reverse):
                    if record is not None:
                        if len(page.records) >= limit or size > PAGE_BYTES:
                            page.position = (index, record.sequence)
                            page.has_more = True
                            return
                        page.records.append(record)
                        size += len(record.value_json) + len(record.previous_json)
                    await pacer.spend(_EVENT_COST if record is None else _RECORD_COST)
                page.position = index + step, first_sequence
                if head:
                    head.advance(block)
                await pacer.spend(_BLOCK_COST + len(data) // 100)
        end = 0 if reverse else max(page.head_index + 1, page.position[0])
        if page.position[0] != end:
            page.position = end, first_sequence


class _Pacer:
    """Counts a call's work, and releases the gate after each `STEP_WORK` of it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pause_at = STEP_WORK
        self.total = 0

    async def spend(self, cost: int) -> None:
        self.total += cost
        if self.total >= self._pause_at:
            self._pause_at = self.total + STEP_WORK
            await self._clock.sleep(0)


async def _flatten(pages: AsyncGenerator[Blocks]) -> AsyncGenerator[tuple[int, bytes]]:
    async for page in pages:
        for block in page:
            yield block


def _warnings(wanted: RecordFilter, coverage: Coverage, rules_2_ms: int) -> list[str]:
    warnings = []
    if coverage.first_index and wanted.since_ms <= coverage.first_ms:
        reason = f"the archive cannot be read: {coverage.problem}" if coverage.problem else ""
        warnings.append(
            f"the trail is complete only from {iso_time(coverage.first_ms)} (index "
            f"{coverage.first_index}); {reason or 'this replica no longer has earlier records'}"
        )
    missing = "previous values, denials, backups and replica changes"
    if rules_2_ms == INDEX_MAX:
        warnings.append(f"{missing} are not recorded under rules version 1")
    elif wanted.since_ms < rules_2_ms:
        warnings.append(f"{missing} are recorded only from {iso_time(rules_2_ms)}")
    return warnings
