"""A log in memory with its audit trail, and optionally an archive."""

from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.audit.archive import owner_name
from raftalloc.audit.checkpoints import Issuer
from raftalloc.audit.records import RecordFilter
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import CommandEnvelope, Entry, Origin, SwitchRules
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.runtime.system import SystemClock
from raftalloc.security import signatures
from raftalloc.service.fsm.archiver import Archiver
from raftalloc.service.fsm.retention import Retention
from raftalloc.service.reads.audit import AuditTrail
from raftalloc.service.reads.audit_blocks import BlockSource
from tests.service.support.fakes import Replica
from tools.support.memory_store import MemoryStore
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.api.audit_record import AuditRecord
    from raftalloc.audit.archive import Archive
    from raftalloc.core.model.commands import Command
    from raftalloc.security.files import TlsFiles

START_MS = 1_800_000_000_000
DEFAULT = RecordFilter()


def issuer_of(files: TlsFiles | None) -> Issuer:
    key = files and signatures.TlsKey(files.read())
    return Issuer("g", "n1", lambda: key, SystemClock().wall_ms)


class FastClock(SystemClock):
    async def sleep(self, seconds: float) -> None:
        await super().sleep(seconds / 100)


class Log:
    """Entries are a second apart, and leave indexes out as Raft does. Retention keeps the minimum."""

    def __init__(self, files: TlsFiles | None, archive: Archive | None) -> None:
        self.store = MemoryStore()
        self.retention = Retention(self.store, age_ms_max=1, bytes_max=1)
        self.replica = Replica(self.store, retention=self.retention)
        self.engine = self.replica.engine
        self.now_ms = START_MS
        self.passes: list[tuple[int, bool]] = []
        source = BlockSource(self.engine.history, archive, owner_name("g", "n1"))
        issuer, clock = issuer_of(files), FastClock()
        self.trail = AuditTrail(engine=self.engine, source=source, issuer=issuer, clock=clock)
        self.archiver = archive and Archiver(
            archive=archive,
            issuer=issuer,
            engine=self.engine,
            store=self.store,
            retention=self.retention,
            clock=clock,
            on_pass=lambda *result: self.passes.append(result),
        )

    def add(self, *commands: Command, by: str = "alice") -> int:
        return self.add_entry([CommandEnvelope(each, Origin(by)) for each in commands])

    def add_entry(self, envelopes: list[CommandEnvelope]) -> int:
        index = self.engine.index + 1 + (self.engine.index % 7 == 3)
        self.now_ms += 1000
        self.engine.apply(index, entries.encode_entry(Entry(self.now_ms, "n1", envelopes)))
        return index

    async def read(
        self, wanted: RecordFilter = DEFAULT, *, page_size: int = 1000, reverse: bool = False
    ) -> list[AuditRecord]:
        records, cursor = [], None
        while True:
            page = await self.trail.read(wanted, cursor, page_size, reverse=reverse)
            records += page.records
            if not page.has_more:
                return records
            cursor = page.position

    async def export(self, wanted: RecordFilter = DEFAULT) -> bytes:
        part = await self.trail.export(wanted, None)
        data = part.data
        while part.cursor is not None:
            part = await self.trail.export(wanted, part.cursor)
            data += part.data
        return data

    async def snapshot(self) -> None:
        """Take a snapshot, and wait for the archiver and retention."""
        index, seen = (await self.engine.snapshot())[0], len(self.passes)
        if self.archiver is not None:
            await until(lambda: any(done >= index or bad for done, bad in self.passes[seen:]))
        await self.retention.prune(self.now_ms)

    async def lowest(self) -> int:
        return (await self.store.bounds())[0]

    async def blocks(self) -> list[entries.Block]:
        await self.engine.wait_stored(self.engine.index)
        return [entries.decode_block(data) for _, data in await self.store.read(0, 1 << 20)]

    def overwrite(self, blocks: list[entries.Block]) -> None:
        """Replace the stored blocks, keeping the indexes at which they are stored in order."""
        indexes = sorted(block.index for block in blocks)
        self.store._indices = indexes
        self.store._blocks = dict(zip(indexes, map(entries.encode_block, blocks), strict=True))


def recompute_chain(blocks: list[entries.Block]) -> list[entries.Block]:
    chain, rebuilt = entries.CHAIN_START, []
    for block in blocks:
        chain = entries.next_chain(chain, block.index, block.entry, block.events)
        rebuilt.append(replace(block, chain=chain))
    return rebuilt


@asynccontextmanager
async def open_log(
    files: TlsFiles | None = None, archive: Archive | None = None, *, rules: int = RULES_VERSION
) -> AsyncIterator[Log]:
    log = Log(files, archive)
    await log.replica.open()
    if rules > 1:
        log.add(SwitchRules(rules))
    if log.archiver is not None:
        log.archiver.start()
    try:
        yield log
    finally:
        if log.archiver is not None:
            await log.archiver.close()
        await log.replica.close()
    assert log.replica.fatal == []
