"""Fold test logs into rollups, in memory."""

from collections import Counter
from dataclasses import replace

from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.query import Query
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.analytics.rollups.writer import Limits
from raftalloc.core.codec import entries
from raftalloc.core.model.events import LeaderTook
from tests.analytics.reference_ledger import Ledger
from tools.support.memory_chunks import MemoryChunks

NO_LIMITS = Limits()


def to_blocks(log) -> list[entries.Block]:
    """Encode (entry, events) pairs as a chain of blocks."""
    blocks, chain = [], entries.CHAIN_START
    for index, (entry, records) in enumerate(log, 1):
        events = entries.encode_events(records)
        chain = entries.next_chain(chain, index, b"", events)
        blocks.append(entries.Block(index, entry.at_ms, b"", events, chain))
    return blocks


def stretch_log(log, span_ms: int):
    """Spread a log over a longer time, so that it crosses minutes, hours and days."""
    first_ms, last_ms = log[0][0].at_ms, max(entry.at_ms for entry, _ in log)
    factor = max(1, span_ms // max(1, last_ms - first_ms))
    return [
        (replace(entry, at_ms=first_ms + (entry.at_ms - first_ms) * factor), events)
        for entry, events in log
    ]


def fold_log(log, limits: Limits = NO_LIMITS, *, restart_every: int = 0) -> Fold:
    store = MemoryChunks()
    fold = Fold(store, limits)
    for block in to_blocks(log):
        assert fold.follows(block)
        fold.add(block)
        if restart_every and block.index % restart_every == 0:
            fold = Fold(store, limits, fold.save())
    return fold


def replay_ledger(log, by: str, from_ms: int, until_ms: int, **options) -> Ledger:
    """Return the ledger of a period, from every event since the first."""
    ledger = Ledger(by, from_ms=from_ms, **options)
    for entry, records in log:
        if entry.at_ms > until_ms:
            # The period may end in an outage, which only this entry reveals.
            ledger.add(until_ms, [each for each in records if type(each.event) is LeaderTook])
            break
        ledger.add(entry.at_ms, records)
    ledger.close(until_ms)
    return ledger


def totals(
    reader: Reader, measure: str, *group_by: str, from_ms=0, until_ms=0, **options
) -> Counter:
    """Return a measure by group, which is a plain value if there is one dimension."""
    found: Counter = Counter()
    for row in reader.query(Query((measure,), from_ms, until_ms, group_by, **options)).rows:
        found[row.group[0] if len(group_by) == 1 else row.group] += row.values[0]
    return found
