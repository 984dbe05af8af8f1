"""Answer the `History` call: list the allocations that existed in a time range, a page at a time, newest grant first.

Each allocation is one row. A resize or a change of billing divides its life into periods (see `periods`): one
that grew from 2 CPUs to 4 has two. Its row is stored with the last period only. The earlier ones are in a
separate table. Both tables are stored as chunks, each of which unpacks into a `Frame` of columns.

So `read_history` builds a page in three passes:

1. Collect the newest matching rows: from the live allocations, from those that ended too recently to be stored,
   and then from the stored chunks, until no further chunk can have a row that is new enough.
2. Attach each row's earlier periods, and keep the periods that match the query.
3. Look up each row's last resize before the time range.

Rows are ordered, and pages are divided, by the log index of the grant.
"""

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
"""A page ends early once its rows have this many earlier periods, but never within the grants of one log entry."""


@dataclass(frozen=True, slots=True)
class HistoryRow:
    """One live or ended allocation. See `HistoryResponse.Row` in events.proto.

    `_decode_rows` reads the stored columns by the names of these fields.
    """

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
    """The filters and the position of a page. An empty filter matches everything.

    Attributes:
        to_ms: The end of the time range, or 0 for now.
        before: The previous page's `next_before`, or 0 for the first page.
        under: A quota. Only its work and that of its descendants is listed.
        search: Text that the agent ID or workflow ID must contain, in any case.
    """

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

    def matches_search(self, name: str) -> bool:
        return self.search.casefold() in name.casefold()

    @property
    def id_filters(self) -> dict[str, str]:
        """The IDs that a row must have, by column name."""
        ids = {"agent_id": self.agent_id, "workflow_id": self.workflow_id}
        return {name: value for name, value in ids.items() if value}


@dataclass(frozen=True, slots=True)
class HistoryPage:
    """One page of results.

    Attributes:
        next_before: The `before` of the query for the next page, or 0 on the last page.
        to_ms: The end of the time range that was used.
        complete_from_ms: Allocations that ended before this time may be missing.
        lost: The start and end of each interval that a restore from a backup lost.
    """

    rows: tuple[HistoryRow, ...]
    next_before: int
    to_ms: int
    complete_from_ms: int
    lost: tuple[tuple[int, int], ...] = ()


def read_history(reader: Reader, query: HistoryQuery) -> HistoryPage:
    """Return a page of rows. The grants of one log entry are never split, so it may exceed the limit."""
    fold = reader.fold
    to_ms = query.to_ms or max(reader.now_ms, query.from_ms)
    page = _PageBuilder(reader, query, to_ms)
    if not query.ended_only:
        page.add_rows(fold.allocations.history())
    page.add_rows(fold.writer.ended_frame())
    for chunk in _chunks_newest_first(reader, HISTORY_ROWS, query, to_ms):
        if page.has_more and chunk.high_index < page.lowest_index:
            break
        reader.check_deadline()
        if _may_match(reader, query, chunk):
            page.add_rows(Frame.unpack(fold.writer.store.get(chunk)))
    page.attach_periods()
    page.attach_resize_times()
    return HistoryPage(
        tuple(page.rows),
        page.lowest_index if page.has_more else 0,
        to_ms,
        reader.complete_from_ms(query.from_ms, ENDED),
        lost_periods(reader.skipped(query.from_ms, to_ms)),
    )


def _may_match(reader: Reader, query: HistoryQuery, chunk: Chunk) -> bool:
    """Return whether a chunk may have a matching row, from its much smaller lists of agent and workflow IDs."""

    def read_ids(column: str) -> list[str]:
        return list(unpack(reader.fold.writer.store.get(chunk._replace(name=column))))

    if not all(value in read_ids(name) for name, value in query.id_filters.items()):
        return False
    return not query.search or any(
        map(query.matches_search, read_ids("agent_id") + read_ids("workflow_id"))
    )


def _chunks_newest_first(
    reader: Reader, table: str, query: HistoryQuery, to_ms: int
) -> Iterator[Chunk]:
    """Yield a table's chunks that may be in the time range and not wholly on earlier pages, by newest grant."""
    chunks = find_chunks(reader.fold.writer.store, ENDED, table, query.from_ms, NEVER)
    for chunk in sorted(chunks, key=lambda each: -each.high_index):
        if chunk.first_ms <= to_ms and chunk.low_index < (query.before or NEVER):
            yield chunk


class _PageBuilder:
    """Keeps the newest matching rows seen so far. Until `attach_periods`, each has only its last period.

    Attributes:
        lowest_index: Once the page is full, the log index of its oldest grant. Older rows are dropped.
        has_more: Whether a matching row was dropped, so that there is a next page.
    """

    def __init__(self, reader: Reader, query: HistoryQuery, to_ms: int) -> None:
        self._reader = reader
        self._query = query
        self._to_ms = to_ms
        self.rows: list[HistoryRow] = []
        self.lowest_index = 0
        self.has_more = False

    def add_rows(self, frame: Frame) -> None:
        """Add the rows of a frame that match the query, and drop those that no longer fit on the page."""
        if not len(frame):
            return
        columns = frame.columns
        if "preempted" not in columns:  # Written before 0.3.0.
            columns["preempted"] = frame.where("reason", PREEMPTED.__eq__)
        mask = self._match_allocations(frame)
        # A row is listed if its last period matches, or else an earlier one.
        last_matches = self._match_periods(frame)
        mask &= last_matches | self._match_earlier_periods(frame, mask & ~last_matches)
        self._raise_lowest_index(columns["index"][mask])
        mask &= columns["index"] >= self.lowest_index
        rows = [row for row in self.rows if row.index >= self.lowest_index]
        rows += _decode_rows(frame.take(mask), last_matches[mask])
        self.rows = sorted(rows, key=attrgetter("index", "allocation_id"), reverse=True)

    def _raise_lowest_index(self, new_indices: Array) -> None:
        """Set `lowest_index` to keep the newest `limit` rows, among those on the page and those about to be added."""
        limit = self._query.limit
        indices = np.concatenate([new_indices, [row.index for row in self.rows]]).astype(np.int64)
        if len(indices) >= limit:
            self.lowest_index = int(np.partition(indices, -limit)[-limit])
            self.has_more |= bool(indices.min() < self.lowest_index)

    def attach_periods(self) -> None:
        """Give each row its matching periods in the time range, and the size and node of the last of those.

        A row without such a period is dropped.
        """
        earlier = self._read_earlier_periods()
        until_ms = min(self._to_ms, self._reader.now_ms)
        billed_time = BilledTime(self._reader.fold.writer.store, self._query.from_ms, until_ms)
        rows = []
        for row in self.rows:
            all_periods = join_periods(row.granted_ms, earlier[row.allocation_id], row.periods[-1])
            periods = tuple(
                period._replace(billed_ms=billed_time.measure(period))
                for period in all_periods
                if period.is_selected and self._overlaps(period.start_ms, period.end_ms)
            )
            if periods:
                last = periods[-1].holding or row
                rows.append(replace(row, periods=periods, demand=last.demand, node_id=last.node_id))
        self.rows = rows

    def attach_resize_times(self) -> None:
        """Set `resized_ms` to the time of each row's last resize up to the start of the time range.

        The start of its first listed period does not tell, since a change of billing also starts a period.
        """
        from_ms = self._query.from_ms
        changed = [row for row in self.rows if row.granted_ms < row.periods[0].start_ms <= from_ms]
        if not changed:
            return
        ids = [row.allocation_id for row in changed]
        resized_ms: dict[int, int] = {}
        for frame in self._scan_period_table(min(row.granted_ms for row in changed), from_ms):
            ended_by_resize = frame.where("reason", RESIZED.__eq__)
            ended_by_resize &= frame.columns["ended_ms"] <= from_ms
            found = frame.take(ended_by_resize & np.isin(frame.columns["allocation_id"], ids))
            for allocation_id, at_ms in zip(
                found.decode("allocation_id"), found.decode("ended_ms"), strict=True
            ):
                resized_ms[allocation_id] = max(at_ms, resized_ms.get(allocation_id, 0))
        self.rows = [
            replace(row, resized_ms=resized_ms.get(row.allocation_id, 0)) for row in self.rows
        ]

    def _overlaps(self, start_ms: Any, end_ms: Any) -> Any:
        """Return whether an interval, or each in two columns, overlaps the time range. An end of 0 is open."""
        from_ms = self._query.from_ms
        reaches_range = (end_ms == 0) | (end_ms > from_ms) | (start_ms >= from_ms)
        return reaches_range & (start_ms <= self._to_ms)

    def _match_allocations(self, frame: Frame) -> Array:
        """Return a mask for the filters that apply to a whole allocation: time range, page, IDs and search."""
        query = self._query
        columns = frame.columns
        mask: Array = self._overlaps(columns["granted_ms"], columns["ended_ms"])
        mask &= columns["index"] < (query.before or NEVER)
        for name, wanted in query.id_filters.items():
            mask &= frame.where(name, wanted.__eq__)
        if query.search:
            in_agent = frame.where("agent_id", query.matches_search)
            mask &= in_agent | frame.where("workflow_id", query.matches_search)
        return mask

    def _match_periods(self, frame: Frame) -> Array:
        """Return a mask for the filters that apply to each period: node, quota and what the caller may see."""
        query = self._query
        mask = self._reader.visibility.mask(frame)
        if query.node_id:
            mask &= frame.where("node_id", query.node_id.__eq__)
        if query.under:
            mask &= frame.where(PATH, lambda path: query.under in path)
        return mask

    def _match_earlier_periods(self, frame: Frame, candidates: Array) -> Array:
        """Return a mask of the candidates that have a matching period before their last."""
        columns = frame.columns
        has_earlier: Array = candidates & (columns.get(SINCE, 0) > columns["granted_ms"])
        if has_earlier.any():
            has_earlier &= np.isin(columns["allocation_id"], self._ids_with_matching_earlier_period)
        return has_earlier

    @cached_property
    def _ids_with_matching_earlier_period(self) -> Array:
        ids: set[int] = set()
        for frame in self._earlier_periods_in_range():
            ids.update(frame.columns["allocation_id"][self._match_periods(frame)].tolist())
        return np.fromiter(ids, np.int64)

    def _earlier_periods_in_range(self) -> Iterator[Frame]:
        """Yield the earlier periods that overlap the query's time range and may belong to a row of the page."""
        for frame in self._scan_period_table(self._query.from_ms, self._to_ms):
            yield frame.take(self._overlaps(frame.columns[SINCE], frame.columns["ended_ms"]))

    def _scan_period_table(self, from_ms: int, to_ms: int) -> Iterator[Frame]:
        """Yield the frames of earlier periods that may overlap some time range, without filtering their rows."""
        writer = self._reader.fold.writer
        query = replace(self._query, from_ms=from_ms)
        stored = (
            Frame.unpack(writer.store.get(chunk))
            for chunk in _chunks_newest_first(self._reader, HISTORY_PERIODS, query, to_ms)
            if chunk.high_index >= self.lowest_index
        )
        for frame in filter(len, chain([writer.periods_frame()], stored)):
            self._reader.check_deadline()
            yield frame

    def _read_earlier_periods(self) -> defaultdict[int, list[HeldPeriod]]:
        """Return the rows' earlier periods by allocation ID. Shorten the page if they are too many."""
        earlier: defaultdict[int, list[HeldPeriod]] = defaultdict(list)
        ids = [row.allocation_id for row in self.rows if row.periods[-1].start_ms > row.granted_ms]
        for frame in self._earlier_periods_in_range() if ids else ():
            is_on_page = frame.columns["index"] >= self.lowest_index
            found = frame.take(is_on_page & np.isin(frame.columns["allocation_id"], ids))
            periods = decode_periods(found, self._match_periods(found))
            for allocation_id, period in zip(found.decode("allocation_id"), periods, strict=True):
                earlier[allocation_id].append(period)
            if sum(map(len, earlier.values())) > PAGE_PERIODS_MAX:
                self._shorten(earlier)
        return earlier

    def _shorten(self, earlier: dict[int, list[HeldPeriod]]) -> None:
        """Leave the rows beyond `PAGE_PERIODS_MAX` for the next page, and remove their periods from `earlier`."""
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
    """Yield a frame's rows, each with its last period. `is_selected` says which of those match the query."""
    # Rows written before 0.10.0 lack the fields that have defaults.
    columns = [frame.decode(each.name) for each in fields(HistoryRow) if each.name in frame.columns]
    rows = map(HistoryRow, *columns)
    for row, period in zip(rows, decode_periods(frame, is_selected), strict=True):
        yield replace(row, periods=(period,))
