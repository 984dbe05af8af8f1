"""Audit queries on a RocksDB store that holds a million grants, in CPU time.

`batched` has 1,000 grants per entry. `single` has one per entry, and a twentieth as many in all.
Ten quota changes by another principal are spread over each log.
"""

import asyncio
import gc
import io
import time
import traceback
from typing import TYPE_CHECKING, Final

import pytest

from raftalloc.audit.chain import BrokenTrail
from raftalloc.audit.checkpoints import Issuer, Trust
from raftalloc.audit.records import RecordFilter
from raftalloc.audit.verification import verify_export
from raftalloc.core.codec import entries
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.model.commands import (
    MEDIUM,
    Allocate,
    CommandEnvelope,
    Entry,
    Origin,
    RegisterNode,
    SetQuota,
    SwitchRules,
)
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.runtime.system import SystemClock, SystemDisk
from raftalloc.service.fsm.engine import Engine
from raftalloc.service.reads.audit import AuditTrail
from raftalloc.service.reads.audit_blocks import BlockSource
from raftalloc.storage.rocks import RocksStore
from tools.bench.registry import Bench, Context

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from raftalloc.core.model.commands import Command
    from tools.bench.figures import Figures

NAME: Final = "audit"
GRANTS: Final = 1_000_000
CHANGES: Final = 10
EXPORT_PARTS: Final = 20
SEARCHES: Final = {
    "by kind": RecordFilter(kinds=frozenset(("quota",)), name="team"),
    "by principal": RecordFilter(principal="carol"),
}


async def fill(engine: Engine, count: int, batch: int) -> None:
    def encode(commands: list[Command], principal: str) -> bytes:
        envelopes = [CommandEnvelope(each, Origin(principal)) for each in commands]
        return entries.encode_entry(Entry(1_800_000_000_000, "n1", envelopes))

    node = RegisterNode("n1", provider=False, capacity=(("cpu", GRANTS * 1000),), static=True)
    engine.apply(1, encode([SwitchRules(RULES_VERSION), node], "local"))
    requests = [Allocate(f"a{n % 100}", "a", "w1", MEDIUM, (("cpu", 1000),)) for n in range(batch)]
    grants = encode(requests, "alice")
    for number in range(count):
        engine.apply(engine.index + 1, grants)
        if number % (count // CHANGES) == 0:
            change = SetQuota("team", "", (("cpu", number + 1),))
            engine.apply(engine.index + 1, encode([change], "carol"))
        await engine.wait_stored(engine.index)


async def timed(work: Awaitable[object]) -> tuple[float, float]:
    """Return the CPU milliseconds of some work, and of its longest step."""
    task, longest = asyncio.ensure_future(work), 0.0
    started = last = time.thread_time()
    while not task.done():
        await asyncio.sleep(0)
        longest, last = max(longest, time.thread_time() - last), time.thread_time()
    task.result()
    return (last - started) * 1000, longest * 1000


async def search(trail: AuditTrail, wanted: RecordFilter) -> None:
    page = await trail.read(wanted, None, 1000)
    result = len(page.records)
    while page.has_more:
        page = await trail.read(wanted, page.position, 1000)
        result += len(page.records)
    assert result == CHANGES


async def measure_queries(trail: AuditTrail, case: str, figures: Figures) -> None:
    queries = {name: search(trail, wanted) for name, wanted in SEARCHES.items()}
    for name, query in {
        **queries,
        "latest": trail.read(RecordFilter(), None, 100, reverse=True),
    }.items():
        total, longest = await timed(query)
        figures.add(NAME, f"{case} {name}", total, "ms")
        figures.add(NAME, f"{case} {name}, longest step", longest, "ms")


async def measure_export(trail: AuditTrail, case: str, figures: Figures) -> None:
    started, cursor, records = time.process_time(), None, 0
    parts = []
    for _ in range(EXPORT_PARTS):
        part = await trail.export(RecordFilter(), cursor)
        parts.append(part.data)
        cursor, records = part.cursor, records + part.records
    figures.add(NAME, f"{case} export", records / (time.process_time() - started), "records/s")
    started = time.process_time()
    with pytest.raises(BrokenTrail, match="cut off"):
        verify_export(io.BytesIO(b"".join(parts)), Trust(allow_unsigned=True))
    figures.add(NAME, f"{case} verify", records / (time.process_time() - started), "records/s")


async def measure(context: Context) -> None:
    KERNEL.load()
    gc.freeze()  # As in a replica, where no collection scans the compiler's objects.
    clock, grants = SystemClock(), GRANTS // 2 if context.quick else GRANTS
    for case, count, batch in (("batched", grants // 1000, 1000), ("single", grants // 20, 1)):
        store = RocksStore(SystemDisk(), str(context.directory / case))
        engine = Engine(
            store=store,
            clock=clock,
            replica_id="n1",
            cluster_id="g",
            snapshot_entries=GRANTS,
            on_fatal=traceback.print_exception,
        )
        await engine.recover()
        await fill(engine, count, batch)
        source, issuer = (
            BlockSource(store, None, ""),
            Issuer("g", "n1", lambda: None, clock.wall_ms),
        )
        trail = AuditTrail(engine=engine, source=source, issuer=issuer, clock=clock)
        for _ in range(context.runs):
            await measure_queries(trail, case, context.figures)
            await measure_export(trail, case, context.figures)
        await engine.close()
        await store.close()


def relate(figures: Figures) -> None:
    scan = (NAME, "single by principal", 1)
    figures.relate("audit: indexed search / scan", (NAME, "single by kind"), [scan])


BENCH: Final = Bench(
    NAME, "audit searches, export and verification on a large log", measure, relate
)
