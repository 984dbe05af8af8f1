"""Read the event log from a stored cursor, and check that it is still the same log.

A recreated cluster can have the same ID and reach the same index with other entries. A cursor
therefore includes the digest of the log's hash chain. A restored cluster never repeats an index,
and the export continues at the restore.
"""

import json
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import events_pb2
from raftalloc.core.model.cluster.restores import JUMP_MIN, RESTORE_PRINCIPAL, lost_from_ms
from raftalloc.errors import Compacted, OutcomeUnknown, Unavailable

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftalloc.client.client import Client

PAGE_ENTRIES: Final = 1000
PAGE_EVENTS: Final = 2000
"""Limits the time for which one read occupies a replica."""
LOOKBACK_ENTRIES: Final = 20_000
_WINDOW_ENTRIES_MAX: Final = 64
_RARE_EVENTS: Final = events_pb2.EventFilter(types=["EntrySkipped"])
"""Keeps a read cheap when only its digest is needed."""


class LogDiverged(Exception):
    """The cluster's log does not contain the entries that were exported."""


@dataclass(frozen=True, slots=True)
class Cursor:
    """The index, chain digest and time of the last exported log entry."""

    index: int = 0
    chain_digest: str = ""
    at_ms: int = 0


@dataclass(frozen=True, slots=True)
class Page:
    """The events up to `cursor`.

    If `resumed_at` is set, the entries before it were pruned or, with `is_restored`, lost.
    """

    events: Sequence[events_pb2.Event]
    cursor: Cursor
    resumed_at: Cursor | None = None
    is_restored: bool = False

    @property
    def lost(self) -> tuple[int, int] | None:
        """The period that a restore among the events lost. It needs the `LeaderTook` events."""
        for event in self.events:
            detail = json.loads(event.detail_json) if event.type == "LeaderTook" else {}
            if detail.get("replica_id") == RESTORE_PRINCIPAL:
                return lost_from_ms(event.at_ms, detail["gap_ms"]), event.at_ms
        return None


class LogReader:
    """Reads the given event types, or all types if there are none."""

    def __init__(self, client: Client, types: Collection[str] = ()) -> None:
        self._client = client
        self._filter = events_pb2.EventFilter(types=types)

    async def verify(self, cursor: Cursor, head: int) -> None:
        """Raise `LogDiverged` if the log differs at the cursor. A pruned or lost entry passes.

        `head` must come from a linearizable read that started after the cursor was loaded. A
        replica's own head could be lower only because it lags.
        """
        if head < cursor.index:
            raise LogDiverged
        with suppress(Compacted):
            found = await self.cursor_at(cursor.index) if cursor.index else cursor
            is_lost = found.index - cursor.index >= JUMP_MIN // 2
            if found.chain_digest != cursor.chain_digest and not is_lost:
                raise LogDiverged

    async def read_after(self, cursor: Cursor, head: int) -> Page:
        """Return the next page, or the first available one if the cursor was pruned or lost."""
        if head <= cursor.index:
            return Page((), cursor)
        try:
            return _to_page(await self._read(cursor.index + 1))
        except Compacted as error:
            return replace(await self._read_oldest(error.lowest_index), is_restored=error.restored)

    async def cursor_at(self, index: int) -> Cursor:
        """Return the cursor of a committed entry. Raises `Compacted`."""
        return _to_page(await self._read(index, 1, _RARE_EVENTS)).cursor

    async def read_latest(self, count: int, head: int, hidden: Collection[str]) -> Page:
        """Return the last `count` events up to `head`, looking back `LOOKBACK_ENTRIES` at most."""
        events: list[events_pb2.Event] = []
        end = head + 1
        size = 1
        lowest = max(1, end - LOOKBACK_ENTRIES)
        while len(events) < count and end > lowest:
            start = max(lowest, end - size)
            try:
                window = await self._read_range(start, end)
            except Compacted as error:
                lowest = error.lowest_index
                continue
            events[:0] = [event for event in window if event.type not in hidden]
            end = start
            size = min(2 * size, _WINDOW_ENTRIES_MAX)
        return Page(events[max(0, len(events) - count) :], await self.cursor_at(head))

    async def _read_range(self, start: int, end: int) -> list[events_pb2.Event]:
        events: list[events_pb2.Event] = []
        while start < end:
            response = await self._read(start, end - start)
            events += [event for event in response.events if event.index < end]
            start = response.next_index
        return events

    async def _read_oldest(self, lowest_index: int) -> Page:
        while True:
            try:
                page = _to_page(await self._read(lowest_index))
                return Page(page.events, page.cursor, await self.cursor_at(lowest_index))
            except Compacted as error:
                lowest_index = error.lowest_index

    async def _read(
        self,
        index: int,
        entries: int = PAGE_ENTRIES,
        event_filter: events_pb2.EventFilter | None = None,
    ) -> events_pb2.ReadResponse:
        """Read a page that starts at a committed index."""
        request = events_pb2.ReadRequest(
            from_index=index,
            page_size=entries,
            filter=event_filter or self._filter,
            events_max=PAGE_EVENTS,
        )
        try:
            response = await self._client.events.read(request)
        except Compacted as error:
            response = await self._read_from_any_replica(request, error)
        if not response.chain_digest:
            raise Unavailable(f"the replica has not applied log index {index} yet")
        return response

    async def _read_from_any_replica(
        self, request: events_pb2.ReadRequest, error: Compacted
    ) -> events_pb2.ReadResponse:
        """Replicas prune separately, and a replaced one copies its history in the background."""
        for endpoint in self._client.addresses:
            with suppress(Unavailable, OutcomeUnknown):
                try:
                    return await self._client.events.read(request, endpoint=endpoint)
                except Compacted as other:
                    error = min(error, other, key=lambda each: each.lowest_index)
        raise error


def _to_page(response: events_pb2.ReadResponse) -> Page:
    cursor = Cursor(response.next_index - 1, response.chain_digest, response.at_ms)
    return Page(response.events, cursor)
