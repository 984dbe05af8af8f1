"""Look up ended allocations and allocation history in the event store.

Active allocations are read synchronously from the state through `core.query.views`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from raftalloc.core import work
from raftalloc.core.codec import entries
from raftalloc.core.model import rejections
from raftalloc.core.model.events import (
    Ended,
    Granted,
    Migrating,
    Preempting,
    Queued,
    Renewed,
    Resized,
    Spared,
    Stayed,
    Withdrawn,
)
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.query import views
from raftalloc.errors import InvalidRequest
from raftalloc.service.fsm.indexing import agent_key, find_allocation, resized_key, workflow_key
from raftalloc.service.watch.streams import is_first_block
from raftalloc.service.watch.subscriptions import EventFilter, LoggedEvent, filter_events

if TYPE_CHECKING:
    from raftalloc.core.model.quantities import Vector
    from raftalloc.core.model.records import Allocation, PendingRequestView
    from raftalloc.ports import EventReader
    from raftalloc.service.fsm.engine import Engine

INDEX_MAX: Final = (1 << 63) - 1
PAGE_BLOCKS: Final = 64
BLOCKS_MAX: Final = 4096
"""Maximum blocks scanned per page. At the limit, a partial page and a cursor are returned."""


@dataclass(frozen=True, slots=True)
class FinishedRequest:
    """An ended allocation (`granted` is set) or a withdrawn request (`queued` is set).

    `granted` reflects the final resources, lease expiry and end time.
    """

    granted: Granted | None
    queued: Queued | None
    granted_ms: int
    index: int
    reason: str
    ended_ms: int
    replacement: int = 0


@dataclass(frozen=True, slots=True)
class HistoryRow:
    """A grant and its end. `ended_ms` is 0 while active; `demand` is the latest size."""

    granted: Granted
    demand: Vector
    granted_ms: int
    index: int
    ended_ms: int
    reason: str


@dataclass(frozen=True, slots=True)
class HistoryPage:
    """History rows, newest grant first. `next_before` is the next page's cursor, or 0 at the end."""

    rows: tuple[HistoryRow, ...]
    next_before: int


class HistoryQueries:
    """Read-only queries that combine the current state with the event store."""

    def __init__(self, *, engine: Engine, store: EventReader) -> None:
        self._engine = engine
        self._store = store

    async def find(
        self, subject_id: int
    ) -> Allocation | PendingRequestView | FinishedRequest | None:
        """Find an allocation or request by id. Return None if it never existed or was pruned."""
        state = self._engine.state
        live = views.allocation(state, subject_id) or views.pending_request(state, subject_id)
        if live is not None or subject_id <= 0:
            return live
        await self._engine.wait_stored(self._engine.index)
        return await self._find_finished(subject_id)

    async def reject_unknown_id(self, field: str, subject_id: int) -> Rejection:
        """Build the rejection for an unknown id, noting whether it may have been pruned."""
        lowest = await self._store.read(0, 1)
        was_issued = 0 < subject_id < self._engine.state.next_id
        is_pruned = was_issued and bool(lowest) and not is_first_block(lowest[0][1])
        numbers = (("lowest_index", lowest[0][0]),) if is_pruned else ()
        return Rejection(rejections.UNKNOWN_ALLOCATION, field, str(subject_id), numbers)

    async def find_decision(self, subject_id: int) -> tuple[int, int] | None:
        """Return (index, sequence) of the latest decision on an allocation or request.

        Prefers a `Preempting` that was not cancelled, then `Granted`, then `Queued`. Returns None
        if the store has none.
        """
        await self._engine.wait_stored(self._engine.index)
        queued, spared, position = None, False, INDEX_MAX
        while blocks := await find_allocation(self._store, subject_id, position, PAGE_BLOCKS):
            for index, data in blocks:
                position = index
                for item in _events_about(entries.decode_block(data), subject_id):
                    match item.event:
                        case Spared(allocation_id=found) if found == subject_id:
                            spared = True
                        case Preempting(allocation_id=found) if found == subject_id and not spared:
                            return index, item.sequence
                        case Granted(allocation_id=found) if found == subject_id:
                            return index, item.sequence
                        case Queued(request_id=found) if found == subject_id:
                            queued = (index, item.sequence)
                        case _:
                            continue
        return queued

    async def find_queued(self, request_id: int) -> tuple[int, Queued] | None:
        """Return a request's `Queued` event with its index, or None if the store has none."""
        await self._engine.wait_stored(self._engine.index)
        position = INDEX_MAX
        while blocks := await find_allocation(self._store, request_id, position, PAGE_BLOCKS):
            for index, data in blocks:
                position = index
                for item in reversed(_events_about(entries.decode_block(data), request_id)):
                    if isinstance(item.event, Queued) and item.event.request_id == request_id:
                        return index, item.event
        return None

    async def block_at(self, index: int) -> bytes | None:
        """Return the block at `index`, or None if there is none."""
        await self._engine.wait_stored(self._engine.index)
        blocks = await self._store.read(index, 1)
        return blocks[0][1] if blocks and blocks[0][0] == index else None

    async def history(
        self,
        *,
        agent_id: str = "",
        workflow_id: str = "",
        from_ms: int = 0,
        to_ms: int = 0,
        limit: int = 100,
        before: int = 0,
    ) -> HistoryPage:
        """Return an agent's or workflow's grants within [from_ms, to_ms], newest first.

        A `to_ms` of 0 means now. `before` is the previous page's `next_before`. Entries are never
        split, so a page may exceed `limit`. Raises `InvalidRequest` if neither id is given.
        """
        if not agent_id and not workflow_id:
            raise InvalidRequest(
                "agent_id", "an agent or workflow is required", "set agent_id or workflow_id"
            )
        await self._engine.wait_stored(self._engine.index)
        scan = _Scan(agent_id, workflow_id, from_ms, to_ms or INDEX_MAX)
        key = agent_key(agent_id) if agent_id else workflow_key(workflow_id)
        position = before or INDEX_MAX
        scanned = 0
        while len(scan.grants) < limit and scanned < BLOCKS_MAX:
            blocks = await self._store.find(key, position, PAGE_BLOCKS)
            for index, data in blocks:
                block = entries.decode_block(data)
                if block.at_ms < from_ms:
                    return await self._build_page(scan, 0)
                scan.add_block(block)
                position = index
                if len(scan.grants) >= limit:
                    break
            if not blocks:
                return await self._build_page(scan, 0)
            scanned += len(blocks)
        return await self._build_page(scan, position)

    async def _build_page(self, scan: _Scan, next_before: int) -> HistoryPage:
        rows = [await self._build_row(scan, grant) for grant in work.counted(scan.grants)]
        return HistoryPage(tuple(rows), next_before)

    async def _build_row(self, scan: _Scan, grant: _Grant) -> HistoryRow:
        """Build a row, finding the grant's end in the scan, the state or a newer block.

        If the scan saw the end, it also saw every resize before it.
        """
        subject_id, demand = grant.event.allocation_id, grant.event.demand
        reason, ended_ms = scan.ends.get(subject_id, ("", 0))
        state = self._engine.state
        if reason:
            demand = scan.sizes.get(subject_id, demand)
        elif (live := views.allocation(state, subject_id)) is not None:
            demand = live.demand
        elif (ended := views.tombstone(state, subject_id)) is not None:
            reason, ended_ms = ended.reason, ended.ended_ms
            demand = await self._last_size(subject_id) or demand
        elif (
            finished := await self._find_finished(subject_id)
        ) is not None and finished.granted is not None:
            reason, ended_ms, demand = finished.reason, finished.ended_ms, finished.granted.demand
        return HistoryRow(grant.event, demand, grant.at_ms, grant.index, ended_ms, reason)

    async def _last_size(self, subject_id: int) -> Vector:
        """Return an allocation's demand after its last resize, or () if it was never resized."""
        for _, data in await self._store.find(resized_key(subject_id), INDEX_MAX, 1):
            for item in _events_about(entries.decode_block(data), subject_id):
                if isinstance(item.event, Resized) and item.event.allocation_id == subject_id:
                    return item.event.demand
        return ()

    async def _find_finished(self, subject_id: int) -> FinishedRequest | None:
        """Reconstruct a finished allocation or request by scanning its events, newest first."""
        reason, ended_ms, position = "", 0, INDEX_MAX
        replacement = -1
        resized: Resized | None = None
        renewed: Renewed | None = None
        while blocks := await find_allocation(self._store, subject_id, position, PAGE_BLOCKS):
            for index, data in blocks:
                position = index
                block = entries.decode_block(data)
                for item in _events_about(block, subject_id):
                    match item.event:
                        case Ended(allocation_id=found) if found == subject_id:
                            reason, ended_ms = item.event.reason, block.at_ms
                        case Withdrawn(request_id=found) if found == subject_id:
                            reason, ended_ms = item.event.reason, block.at_ms
                        case Migrating() | Stayed() if item.event.allocation_id == subject_id:
                            if replacement < 0:  # The latest event wins.
                                replacement = getattr(item.event, "replacement", 0)
                        case Resized(allocation_id=found) if found == subject_id:
                            resized = resized or item.event
                        case Renewed(allocation_id=found) if found == subject_id:
                            renewed = renewed or item.event
                        case Granted(allocation_id=found) if found == subject_id:
                            details = index, reason, ended_ms, max(0, replacement)
                            last = _with_final_values(item.event, resized, renewed)
                            return FinishedRequest(last, None, block.at_ms, *details)
                        case Queued(request_id=found) if found == subject_id and reason:
                            return FinishedRequest(None, item.event, 0, index, reason, ended_ms)
                        case _:
                            continue
        return None


def _newest_first(block: entries.Block, event_filter: EventFilter) -> list[LoggedEvent]:
    events = entries.decode_events_lazily(block.events)
    return list(filter_events(block.index, block.at_ms, events, event_filter))[::-1]


def _events_about(block: entries.Block, subject_id: int) -> list[LoggedEvent]:
    """Return a block's events about an allocation or request, newest first."""
    return _newest_first(block, EventFilter(subject=subject_id))


def _with_final_values(
    granted: Granted, resized: Resized | None, renewed: Renewed | None
) -> Granted:
    """Return the grant updated with its last resize and renewal."""
    if resized is not None:
        demand, suppliers, devices = resized.demand, resized.suppliers, resized.devices
        granted = replace(granted, demand=demand, suppliers=suppliers, devices=devices)
    if renewed is not None:
        granted = replace(granted, expires_ms=renewed.expires_ms, ends_ms=renewed.ends_ms)
    return granted


@dataclass(frozen=True, slots=True)
class _Grant:
    event: Granted
    at_ms: int
    index: int


class _Scan:
    """Results of a backward scan over an agent's or workflow's blocks."""

    def __init__(self, agent_id: str, workflow_id: str, from_ms: int, to_ms: int) -> None:
        """Set the filter. If both ids are given, both must match."""
        self._filter = EventFilter(("Granted", "Resized", "Ended"), agent_id, workflow_id)
        self._from_ms = from_ms
        self._to_ms = to_ms
        self.grants: list[_Grant] = []
        self.ends: dict[int, tuple[str, int]] = {}
        self.sizes: dict[int, Vector] = {}

    def add_block(self, block: entries.Block) -> None:
        """Scan a block's events, newest first."""
        for item in _newest_first(block, self._filter):
            event = item.event
            if isinstance(event, Ended):
                self.ends[event.allocation_id] = (event.reason, block.at_ms)
            elif isinstance(event, Resized):
                self.sizes.setdefault(event.allocation_id, event.demand)  # The latest resize wins.
            elif isinstance(event, Granted) and self._from_ms <= block.at_ms <= self._to_ms:
                self.grants.append(_Grant(event, block.at_ms, block.index))
