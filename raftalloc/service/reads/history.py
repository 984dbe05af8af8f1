"""Reads that need more than a view of the state: ended allocations and history, from the event store.

What lives is read from `engine.state` through `core.views`, synchronously; nothing here does that again.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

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
from raftalloc.service.watch.streams import is_first

if TYPE_CHECKING:
    from raftalloc.core.model.quantities import Vector
    from raftalloc.core.model.records import Allocation, Waiting
    from raftalloc.ports import EventReader
    from raftalloc.service.fsm.engine import Engine

INDEX_MAX: Final = (1 << 63) - 1
PAGE_BLOCKS: Final = 64
BLOCKS_MAX: Final = 4096
"""Blocks that one history page looks at: beyond, it answers what it has and where to go on."""


@dataclass(frozen=True, slots=True)
class Past:
    """An allocation that ended (`granted` set), or a request withdrawn before it started (`queued` set).

    granted: with the resources, lease and end that held last.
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
    """One grant, and its end where it has ended (`ended_ms` 0: live). demand: what it holds, or held last."""

    granted: Granted
    demand: Vector
    granted_ms: int
    index: int
    ended_ms: int
    reason: str


@dataclass(frozen=True, slots=True)
class HistoryPage:
    """Rows, newest grant first. next_before: what to ask for next; 0: there is no more."""

    rows: tuple[HistoryRow, ...]
    next_before: int


class Queries:
    """Asks state and store."""

    def __init__(self, *, engine: Engine, store: EventReader) -> None:
        """Reads only."""
        self._engine = engine
        self._store = store

    async def find(self, number: int) -> Allocation | Waiting | Past | None:
        """An allocation or request by any of its ids; None if it was never given or its end has left the store."""
        state = self._engine.state
        live = views.allocation(state, number) or views.waiting(state, number)
        if live is not None or number <= 0:
            return live
        await self._engine.stored(self._engine.index)
        return await self._past(number)

    async def unknown(self, field: str, number: int) -> Rejection:
        """Why there is nothing to be told of an id: it was never given, or what it was for has left the store."""
        lowest = await self._store.read(0, 1)
        was_given = 0 < number < self._engine.state.next_id
        gone = was_given and bool(lowest) and not is_first(lowest[0][1])
        numbers = (("lowest_index", lowest[0][0]),) if gone else ()
        return Rejection(rejections.UNKNOWN_ALLOCATION, field, str(number), numbers)

    async def decision_of(self, number: int) -> tuple[int, int] | None:
        """Index and number within the entry of the event that decided last about an allocation or request.

        That is Preempting, unless it was spared; else Granted; else Queued. None: it has left the store, or never was.
        """
        await self._engine.stored(self._engine.index)
        queued, spared, position = None, False, INDEX_MAX
        while blocks := await find_allocation(self._store, number, position, PAGE_BLOCKS):
            for index, data in blocks:
                position = index
                happened = entries.decode_events(entries.decode_block(data).events)
                for sequence, item in reversed(list(enumerate(happened))):
                    match item.event:
                        case Spared(allocation_id=found) if found == number:
                            spared = True
                        case Preempting(allocation_id=found) if found == number and not spared:
                            return index, sequence
                        case Granted(allocation_id=found) if found == number:
                            return index, sequence
                        case Queued(request_id=found) if found == number:
                            queued = (index, sequence)
                        case _:
                            continue
        return queued

    async def queued_of(self, request_id: int) -> tuple[int, Queued] | None:
        """Since which index a request waited, and as what; None: it never did, or that has left the store."""
        await self._engine.stored(self._engine.index)
        position = INDEX_MAX
        while blocks := await find_allocation(self._store, request_id, position, PAGE_BLOCKS):
            for index, data in blocks:
                position = index
                for item in entries.decode_events(entries.decode_block(data).events):
                    if isinstance(item.event, Queued) and item.event.request_id == request_id:
                        return index, item.event
        return None

    async def block_at(self, index: int) -> bytes | None:
        """The block of an index; None where there is none."""
        await self._engine.stored(self._engine.index)
        found = await self._store.read(index, 1)
        return found[0][1] if found and found[0][0] == index else None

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
        """Grants of an agent or workflow (one of them is required) within [from_ms, to_ms], newest first.

        `to_ms` 0: now. `before`: `next_before` of the page before. A page holds whole entries, so it may have a few
        more rows than `limit`. Raises InvalidRequest where neither is named.
        """
        if not agent_id and not workflow_id:
            raise InvalidRequest(
                "agent_id", "neither agent nor workflow is named", "name one of them"
            )
        await self._engine.stored(self._engine.index)
        scan = _Scan(agent_id, workflow_id, from_ms, to_ms or INDEX_MAX)
        key = agent_key(agent_id) if agent_id else workflow_key(workflow_id)
        position = before or INDEX_MAX
        looked_at = 0
        while len(scan.grants) < limit and looked_at < BLOCKS_MAX:
            blocks = await self._store.find(key, position, PAGE_BLOCKS)
            for index, data in blocks:
                block = entries.decode_block(data)
                if block.at_ms < from_ms:
                    return await self._page(scan, 0)
                scan.take(block)
                position = index
                if len(scan.grants) >= limit:
                    break
            if not blocks:
                return await self._page(scan, 0)
            looked_at += len(blocks)
        return await self._page(scan, position)

    async def _page(self, scan: _Scan, next_before: int) -> HistoryPage:
        rows = [await self._row(scan, grant) for grant in scan.grants]
        return HistoryPage(tuple(rows), next_before)

    async def _row(self, scan: _Scan, grant: _Grant) -> HistoryRow:
        """Its end is in the blocks that were scanned, or in the state, or in a block newer than the page.

        Where the end was scanned, so was every change of size before it.
        """
        number, demand = grant.event.allocation_id, grant.event.demand
        reason, ended_ms = scan.ends.get(number, ("", 0))
        state = self._engine.state
        if reason:
            demand = scan.sizes.get(number, demand)
        elif (live := views.allocation(state, number)) is not None:
            demand = live.demand
        elif (ended := views.ended(state, number)) is not None:
            reason, ended_ms = ended.reason, ended.ended_ms
            demand = await self._last_size(number) or demand
        elif (past := await self._past(number)) is not None and past.granted is not None:
            reason, ended_ms, demand = past.reason, past.ended_ms, past.granted.demand
        return HistoryRow(grant.event, demand, grant.at_ms, grant.index, ended_ms, reason)

    async def _last_size(self, number: int) -> Vector:
        """What an allocation held after it was resized last; empty where it never was."""
        for _, data in await self._store.find(resized_key(number), INDEX_MAX, 1):
            for item in reversed(entries.decode_events(entries.decode_block(data).events)):
                if isinstance(item.event, Resized) and item.event.allocation_id == number:
                    return item.event.demand
        return ()

    async def _past(self, number: int) -> Past | None:
        """Look through the blocks of one id, newest first: its end comes before its beginning."""
        reason, ended_ms, position = "", 0, INDEX_MAX
        replacement = -1
        resized: Resized | None = None
        renewed: Renewed | None = None
        while blocks := await find_allocation(self._store, number, position, PAGE_BLOCKS):
            for index, data in blocks:
                position = index
                block = entries.decode_block(data)
                for item in reversed(entries.decode_events(block.events)):
                    match item.event:
                        case Ended(allocation_id=found) if found == number:
                            reason, ended_ms = item.event.reason, block.at_ms
                        case Withdrawn(request_id=found) if found == number:
                            reason, ended_ms = item.event.reason, block.at_ms
                        case Migrating() | Stayed() if item.event.allocation_id == number:
                            if replacement < 0:  # the last of them counts
                                replacement = getattr(item.event, "replacement", 0)
                        case Resized(allocation_id=found) if found == number:
                            resized = resized or item.event
                        case Renewed(allocation_id=found) if found == number:
                            renewed = renewed or item.event
                        case Granted(allocation_id=found) if found == number:
                            told = index, reason, ended_ms, max(0, replacement)
                            last = _as_last(item.event, resized, renewed)
                            return Past(last, None, block.at_ms, *told)
                        case Queued(request_id=found) if found == number and reason:
                            return Past(None, item.event, 0, index, reason, ended_ms)
                        case _:
                            continue
        return None


def _as_last(granted: Granted, resized: Resized | None, renewed: Renewed | None) -> Granted:
    """The grant with what the last change of size and the last renewal made of it."""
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
    """What a walk back through the blocks of one agent or workflow has found."""

    def __init__(self, agent_id: str, workflow_id: str, from_ms: int, to_ms: int) -> None:
        """Both ids must match where both are given."""
        self._agent_id = agent_id
        self._workflow_id = workflow_id
        self._from_ms = from_ms
        self._to_ms = to_ms
        self.grants: list[_Grant] = []
        self.ends: dict[int, tuple[str, int]] = {}
        self.sizes: dict[int, Vector] = {}

    def take(self, block: entries.Block) -> None:
        """Its events, last first."""
        for item in reversed(entries.decode_events(block.events)):
            event = item.event
            if isinstance(event, Ended):
                self.ends[event.allocation_id] = (event.reason, block.at_ms)
            elif isinstance(event, Resized):
                self.sizes.setdefault(event.allocation_id, event.demand)  # the last of them counts
            elif isinstance(event, Granted) and self._wants(event, block.at_ms):
                self.grants.append(_Grant(event, block.at_ms, block.index))

    def _wants(self, event: Granted, at_ms: int) -> bool:
        return (
            self._from_ms <= at_ms <= self._to_ms
            and self._agent_id in ("", event.agent_id)
            and self._workflow_id in ("", event.workflow_id)
        )
