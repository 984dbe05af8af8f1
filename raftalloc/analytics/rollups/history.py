"""List the allocations that overlap a period, newest grant first."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from functools import cached_property
from itertools import chain
from operator import attrgetter
from typing import Any, Final

import numpy as np

from raftalloc.analytics.gaps import lost_periods
from raftalloc.analytics.rollups.allocations import RESIZED, SINCE
from raftalloc.analytics.rollups.chunks import (
    ENDED,
    HISTORY_PERIODS,
    HISTORY_ROWS,
    Chunk,
    find_chunks,
)
from raftalloc.analytics.rollups.frames import Array, Frame, unpack
from raftalloc.analytics.rollups.measures import PATH
from raftalloc.analytics.rollups.periods import (
    NEVER,
    BilledTime,
    HeldPeriod,
    decode_periods,
    join_periods,
)
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.core.model.events import PREEMPTED
from raftalloc.core.model.quantities import Vector

PAGE_PERIODS_MAX: Final = 10_000
"""A page ends early with the log entry whose grants bring it to this many ended periods."""


@dataclass(frozen=True, slots=True)
class HistoryRow:
    """A grant and its end. See `HistoryResponse.Row` in events.proto."""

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
    priority: int = 0
    principal: str = ""
    periods: tuple[HeldPeriod, ...] = ()
    resized_ms: int = 0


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
    for chunk in _chunks(reader, HISTORY_ROWS, query, to_ms):
        if page.has_more and chunk.high_index < page.lowest_index:
            break
        reader.check_deadline()
        if _may_match(reader, query, chunk):
            page.add(Frame.unpack(fold.writer.store.get(chunk)))
    page.complete_periods()
    page.find_earlier_resizes()
    return HistoryPage(
        tuple(page.rows),
        page.lowest_index if page.has_more else 0,
        to_ms,
        reader.complete_from_ms(query.from_ms, ENDED),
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


def _chunks(reader: Reader, table: str, query: HistoryQuery, to_ms: int) -> Iterator[Chunk]:
    """Yield the chunks that may hold a row of the page, those with the newest grants first."""
    chunks = find_chunks(reader.fold.writer.store, ENDED, table, query.from_ms, NEVER)
    for chunk in sorted(chunks, key=lambda each: -each.high_index):
        if chunk.first_ms <= to_ms and chunk.low_index < (query.before or NEVER):
            yield chunk


class _Page:
    """The newest matching rows seen so far. Until `complete_periods`, each has only its last period."""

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
        mask = self._overlaps(columns["granted_ms"], columns["ended_ms"])
        mask &= columns["index"] < (query.before or NEVER)
        for name, wanted in query.owners.items():
            mask &= frame.where(name, wanted.__eq__)
        if query.search:
            in_agent = frame.where("agent_id", query.is_found_in)
            mask &= in_agent | frame.where("workflow_id", query.is_found_in)
        is_selected = self._select(frame)
        mask &= is_selected | self._was_selected(frame, mask & ~is_selected)
        indices = np.concatenate([columns["index"][mask], [row.index for row in self.rows]]).astype(
            np.int64
        )
        if len(indices) >= query.limit:
            self.lowest_index = int(np.partition(indices, -query.limit)[-query.limit])
            self.has_more |= bool(indices.min() < self.lowest_index)
        mask &= columns["index"] >= self.lowest_index
        rows = [row for row in self.rows if row.index >= self.lowest_index]
        rows += _decode_rows(frame.take(mask), is_selected[mask])
        self.rows = sorted(rows, key=attrgetter("index", "allocation_id"), reverse=True)

    def complete_periods(self) -> None:
        """Give each row its selected periods in the time range, and the size of the last one."""
        earlier = self._read_earlier_periods()
        until_ms = min(self._to_ms, self._reader.now_ms)
        billed_time = BilledTime(self._reader.fold.writer.store, self._query.from_ms, until_ms)
        rows = []
        for row in self.rows:
            life = join_periods(row.granted_ms, earlier[row.allocation_id], row.periods[-1])
            periods = tuple(
                period._replace(billed_ms=billed_time.measure(period))
                for period in life
                if period.is_selected and self._overlaps(period.start_ms, period.end_ms)
            )
            if periods:
                last = periods[-1].holding or row
                rows.append(replace(row, periods=periods, demand=last.demand, node_id=last.node_id))
        self.rows = rows

    def find_earlier_resizes(self) -> None:
        """Set `resized_ms`, since a period that began before the time range may have kept its size."""
        from_ms = self._query.from_ms
        changed = [row for row in self.rows if row.granted_ms < row.periods[0].start_ms <= from_ms]
        if not changed:
            return
        ids = [row.allocation_id for row in changed]
        resized_ms: dict[int, int] = {}
        for frame in self._ended_periods(min(row.granted_ms for row in changed), from_ms):
            is_earlier_size = frame.where("reason", RESIZED.__eq__)
            is_earlier_size &= frame.columns["ended_ms"] <= from_ms
            found = frame.take(is_earlier_size & np.isin(frame.columns["allocation_id"], ids))
            for allocation_id, at_ms in zip(
                found.decode("allocation_id"), found.decode("ended_ms"), strict=True
            ):
                resized_ms[allocation_id] = max(at_ms, resized_ms.get(allocation_id, 0))
        self.rows = [
            replace(row, resized_ms=resized_ms.get(row.allocation_id, 0)) for row in self.rows
        ]

    def _overlaps(self, start_ms: Any, end_ms: Any) -> Any:
        """Test one interval, or columns of them, against the time range. An end of 0 is open."""
        from_ms = self._query.from_ms
        reaches_range = (end_ms == 0) | (end_ms > from_ms) | (start_ms >= from_ms)
        return reaches_range & (start_ms <= self._to_ms)

    def _select(self, frame: Frame) -> Array:
        """Apply the conditions that can differ between the periods of one allocation."""
        query = self._query
        mask = self._reader.visibility.mask(frame)
        if query.node_id:
            mask &= frame.where("node_id", query.node_id.__eq__)
        if query.under:
            mask &= frame.where(PATH, lambda path: query.under in path)
        return mask

    def _was_selected(self, frame: Frame, candidates: Array) -> Array:
        """Return a mask of the candidates that have a selected period before their last."""
        columns = frame.columns
        changed: Array = candidates & (columns.get(SINCE, 0) > columns["granted_ms"])
        if changed.any():
            changed &= np.isin(columns["allocation_id"], self._ids_with_selected_periods)
        return changed

    @cached_property
    def _ids_with_selected_periods(self) -> Array:
        ids: set[int] = set()
        for frame in self._period_frames():
            ids.update(frame.columns["allocation_id"][self._select(frame)].tolist())
        return np.fromiter(ids, np.int64)

    def _period_frames(self) -> Iterator[Frame]:
        """Yield the ended periods in the time range that may belong to a row of the page."""
        for frame in self._ended_periods(self._query.from_ms, self._to_ms):
            yield frame.take(self._overlaps(frame.columns[SINCE], frame.columns["ended_ms"]))

    def _ended_periods(self, from_ms: int, to_ms: int) -> Iterator[Frame]:
        """Yield the frames that may have such periods for any time range."""
        writer = self._reader.fold.writer
        query = replace(self._query, from_ms=from_ms)
        stored = (
            Frame.unpack(writer.store.get(chunk))
            for chunk in _chunks(self._reader, HISTORY_PERIODS, query, to_ms)
            if chunk.high_index >= self.lowest_index
        )
        for frame in filter(len, chain([writer.periods_frame()], stored)):
            self._reader.check_deadline()
            yield frame

    def _read_earlier_periods(self) -> defaultdict[int, list[HeldPeriod]]:
        """Return the rows' ended periods by allocation ID. Shorten the page if they are too many."""
        earlier: defaultdict[int, list[HeldPeriod]] = defaultdict(list)
        ids = [row.allocation_id for row in self.rows if row.periods[-1].start_ms > row.granted_ms]
        for frame in self._period_frames() if ids else ():
            is_on_page = frame.columns["index"] >= self.lowest_index
            found = frame.take(is_on_page & np.isin(frame.columns["allocation_id"], ids))
            periods = decode_periods(found, self._select(found))
            for allocation_id, period in zip(found.decode("allocation_id"), periods, strict=True):
                earlier[allocation_id].append(period)
            if sum(map(len, earlier.values())) > PAGE_PERIODS_MAX:
                self._shorten(earlier)
        return earlier

    def _shorten(self, earlier: dict[int, list[HeldPeriod]]) -> None:
        count = 0
        for row in self.rows:
            count += len(earlier.get(row.allocation_id, ()))
            if count >= PAGE_PERIODS_MAX:
                self.lowest_index = row.index
                break
        while self.rows[-1].index < self.lowest_index:
            earlier.pop(self.rows.pop().allocation_id, None)
            self.has_more = True


def _decode_rows(frame: Frame, is_selected: Array) -> Iterator[HistoryRow]:
    # Rows written before 0.10.0 lack the fields that have defaults.
    columns = [frame.decode(each.name) for each in fields(HistoryRow) if each.name in frame.columns]
    rows = map(HistoryRow, *columns)
    for row, period in zip(rows, decode_periods(frame, is_selected), strict=True):
        yield replace(row, periods=(period,))
