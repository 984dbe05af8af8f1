"""List the allocations that overlap a period, newest grant first."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Final

import numpy as np

from raftalloc.analytics.gaps import lost_periods
from raftalloc.analytics.rollups.chunks import ENDED, HISTORY_ROWS, Chunk, find_chunks
from raftalloc.analytics.rollups.frames import Frame, unpack
from raftalloc.analytics.rollups.measures import PATH
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.core.model.events import PREEMPTED
from raftalloc.core.model.quantities import Vector

_NEVER: Final = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class HistoryRow:
    """A grant and its end. `ended_ms` is 0 while it is live, and `demand` is the latest size."""

    index: int
    allocation_id: int
    agent_id: str
    agent_type: str
    workflow_id: str
    node_id: str
    demand: Vector
    granted_ms: int
    waited_ms: int
    ended_ms: int
    reason: str
    preempted: int


@dataclass(frozen=True, slots=True)
class HistoryQuery:
    """Empty IDs match all, a `to_ms` of 0 means now, and `before` is a page's `next_before`."""

    agent_id: str = ""
    workflow_id: str = ""
    from_ms: int = 0
    to_ms: int = 0
    limit: int = 100
    before: int = 0
    under: str = ""
    search: str = ""
    node_id: str = ""
    ended_only: bool = False

    def is_found_in(self, name: str) -> bool:
        return self.search.casefold() in name.casefold()

    @property
    def owners(self) -> dict[str, str]:
        ids = {"agent_id": self.agent_id, "workflow_id": self.workflow_id}
        return {name: value for name, value in ids.items() if value}


@dataclass(frozen=True, slots=True)
class HistoryPage:
    """`next_before` is 0 on the last page. Rows that ended before `complete_from_ms` may be missing."""

    rows: tuple[HistoryRow, ...]
    next_before: int
    to_ms: int
    complete_from_ms: int
    lost: tuple[tuple[int, int], ...] = ()


def read_history(reader: Reader, query: HistoryQuery) -> HistoryPage:
    """Return a page of rows. The grants of one log entry are never split, so it may exceed the limit."""
    fold = reader.fold
    to_ms = query.to_ms or max(reader.now_ms, query.from_ms)
    page = _Page(reader, query, to_ms)
    if not query.ended_only:
        page.add(fold.allocations.history())
    page.add(fold.writer.ended_frame())
    for chunk in _chunks(reader, query, to_ms):
        if page.has_more and chunk.high_index < page.lowest_index:
            break
        reader.check_deadline()
        if _may_match(reader, query, chunk):
            page.add(Frame.unpack(fold.writer.store.get(chunk)))
    return HistoryPage(
        tuple(page.rows),
        page.lowest_index if page.has_more else 0,
        to_ms,
        reader.complete_from_ms(query.from_ms, to_ms, ENDED),
        lost_periods(reader.skipped(query.from_ms, to_ms)),
    )


def _may_match(reader: Reader, query: HistoryQuery, chunk: Chunk) -> bool:
    """Check a chunk's lists of agents and workflows, which are much smaller than its rows."""

    def listed(name: str) -> list[str]:
        return list(unpack(reader.fold.writer.store.get(chunk._replace(name=name))))

    if not all(value in listed(name) for name, value in query.owners.items()):
        return False
    return not query.search or any(
        map(query.is_found_in, listed("agent_id") + listed("workflow_id"))
    )


def _chunks(reader: Reader, query: HistoryQuery, to_ms: int) -> Iterator[Chunk]:
    """Yield the chunks that may hold a row of the page, those with the newest grants first."""
    chunks = find_chunks(reader.fold.writer.store, ENDED, HISTORY_ROWS, query.from_ms, _NEVER)
    for chunk in sorted(chunks, key=lambda each: -each.high_index):
        if chunk.first_ms <= to_ms and chunk.low_index < (query.before or _NEVER):
            yield chunk


class _Page:
    """The newest matching rows seen so far."""

    def __init__(self, reader: Reader, query: HistoryQuery, to_ms: int) -> None:
        self._reader = reader
        self._query = query
        self._to_ms = to_ms
        self.rows: list[HistoryRow] = []
        self.lowest_index = 0
        """Once the page is full, the index of its oldest row."""
        self.has_more = False

    def add(self, frame: Frame) -> None:
        if not len(frame):
            return
        query = self._query
        columns = frame.columns
        if "preempted" not in columns:  # Written before 0.3.0.
            columns["preempted"] = frame.where("reason", PREEMPTED.__eq__)
        granted = columns["granted_ms"]
        ended = columns["ended_ms"]
        overlaps = (ended == 0) | (ended > query.from_ms) | (granted >= query.from_ms)
        mask = overlaps & (granted <= self._to_ms) & (columns["index"] < (query.before or _NEVER))
        mask &= self._reader.visibility.mask(frame)
        for name, wanted in query.owners.items():
            mask &= frame.where(name, wanted.__eq__)
        if query.node_id:
            mask &= frame.where("node_id", query.node_id.__eq__)
        if query.under:
            mask &= frame.where(PATH, lambda path: query.under in path)
        if query.search:
            in_agent = frame.where("agent_id", query.is_found_in)
            mask &= in_agent | frame.where("workflow_id", query.is_found_in)
        indices = np.concatenate([columns["index"][mask], [row.index for row in self.rows]]).astype(
            np.int64
        )
        if len(indices) >= query.limit:
            self.lowest_index = int(np.partition(indices, -query.limit)[-query.limit])
            self.has_more |= bool(indices.min() < self.lowest_index)
        found = frame.take(mask & (columns["index"] >= self.lowest_index))
        rows = [row for row in self.rows if row.index >= self.lowest_index]
        rows += map(HistoryRow, *(found.decode(field.name) for field in fields(HistoryRow)))
        self.rows = sorted(rows, key=attrgetter("index", "allocation_id"), reverse=True)
