"""Look up ended allocations and past decisions in the event store.

Active allocations are read synchronously from the state through `core.query.views`.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.core.model import rejections
from raftalloc.core.model.events import (
    TERMINATED,
    Ended,
    Granted,
    Migrating,
    Preempting,
    Prioritized,
    Queued,
    Renewed,
    Resized,
    Spared,
    Stayed,
    Terminated,
    Withdrawn,
)
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.rejections.codes import KEPT_FROM
from raftalloc.core.query import views
from raftalloc.service.fsm.event_log import is_first_block
from raftalloc.service.fsm.indexing import find_allocation
from raftalloc.service.watch.subscriptions import EventFilter, LoggedEvent, filter_events

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.core.model.records import Allocation, PendingRequestView
    from raftalloc.runtime.ports import EventReader
    from raftalloc.service.fsm.engine import Engine

INDEX_MAX: Final = (1 << 63) - 1
PAGE_BLOCKS: Final = 64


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
    terminated: Terminated | None = None


@dataclass(frozen=True, slots=True)
class RecordedWait:
    """A request's `Queued` event, and its last withdrawal if any members left without a grant."""

    queued: Queued
    index: int
    queued_ms: int
    withdrawn_reason: str
    withdrawn_ms: int
    withdrawn_count: int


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
        numbers: tuple[tuple[str, int], ...] = ()
        if is_pruned:
            oldest = entries.decode_block(lowest[0][1])
            numbers = ("lowest_index", oldest.index), (KEPT_FROM, oldest.at_ms)
        if is_pruned and (live := views.allocation(self._engine.state, subject_id)):
            numbers += (("granted_index", live.index),)
        return Rejection(rejections.UNKNOWN_ALLOCATION, field, str(subject_id), numbers)

    async def find_decision(self, subject_id: int) -> tuple[int, int] | None:
        """Return (index, sequence) of the latest decision on an allocation or request.

        Prefers a `Preempting` that was not cancelled, then `Granted`, then `Queued`. Returns None
        if the store has none.
        """
        queued = None
        spared = False
        async for item in self._scan(subject_id):
            match item.event:
                case Spared(allocation_id=found) if found == subject_id:
                    spared = True
                case Preempting(allocation_id=found) if found == subject_id and not spared:
                    return item.index, item.sequence
                case Granted(allocation_id=found) if found == subject_id:
                    return item.index, item.sequence
                case Queued(request_id=found) if found == subject_id:
                    queued = (item.index, item.sequence)
                case _:
                    continue
        return queued

    async def find_grant(self, allocation_id: int) -> tuple[Granted, int] | None:
        """Return an allocation's grant and its time, or None if the store has none."""
        async for item in self._scan(allocation_id):
            if isinstance(item.event, Granted) and item.event.allocation_id == allocation_id:
                return item.event, item.at_ms
        return None

    async def find_wait(self, request_id: int) -> RecordedWait | None:
        """Return a request's time in the queue, or None if the store has no `Queued` event."""
        reason = ""
        withdrawn_ms = count = 0
        async for item in self._scan(request_id):
            match item.event:
                case Withdrawn(request_id=found) if found == request_id:
                    reason = reason or item.event.reason
                    withdrawn_ms = withdrawn_ms or item.at_ms
                    count += item.event.count
                case Queued(request_id=found) if found == request_id:
                    return RecordedWait(
                        item.event, item.index, item.at_ms, reason, withdrawn_ms, count
                    )
                case _:
                    continue
        return None

    async def _scan(self, subject_id: int) -> AsyncIterator[LoggedEvent]:
        """Yield the stored events about an allocation or request, newest first."""
        await self._engine.wait_stored(self._engine.index)
        position = INDEX_MAX
        while blocks := await find_allocation(self._store, subject_id, position, PAGE_BLOCKS):
            for index, data in blocks:
                position = index
                for item in _events_about(entries.decode_block(data), subject_id):
                    yield item

    async def block_at(self, index: int) -> bytes | None:
        """Return the block at `index`, or None if there is none."""
        await self._engine.wait_stored(self._engine.index)
        blocks = await self._store.read(index, 1)
        return blocks[0][1] if blocks and blocks[0][0] == index else None

    async def _find_finished(self, subject_id: int) -> FinishedRequest | None:
        """Reconstruct a finished allocation or request by scanning its events, newest first."""
        reason = ""
        ended_ms = 0
        position = INDEX_MAX
        replacement = -1
        resized: Resized | None = None
        renewed: Renewed | None = None
        terminated: Terminated | None = None
        priority = 0
        has_run = False  # If so, the events of its request describe only the other members.
        while blocks := await find_allocation(self._store, subject_id, position, PAGE_BLOCKS):
            for index, data in blocks:
                position = index
                block = entries.decode_block(data)
                for item in _events_about(block, subject_id):
                    match item.event:
                        case Ended(allocation_id=found) if found == subject_id:
                            reason = item.event.reason
                            ended_ms = block.at_ms
                            has_run = True
                        case Withdrawn() | Queued() if has_run:
                            continue
                        case Withdrawn(request_id=found) if found == subject_id:
                            reason = item.event.reason
                            ended_ms = block.at_ms
                        case Terminated() if not (terminated and _is_of_allocation(terminated)):
                            terminated = item.event  # The holder was given the latest reason.
                        case Prioritized(request_id=found) if found == subject_id:
                            priority = priority or item.event.priority
                        case Migrating() | Stayed() if item.event.allocation_id == subject_id:
                            if replacement < 0:  # The latest event wins.
                                replacement = getattr(item.event, "replacement", 0)
                        case Resized(allocation_id=found) if found == subject_id:
                            resized = resized or item.event
                        case Renewed(allocation_id=found) if found == subject_id:
                            renewed = renewed or item.event
                        case Granted(allocation_id=found) if found == subject_id:
                            details = index, reason, ended_ms, max(0, replacement)
                            # The ID also names the rest of its request, which can be cancelled alone.
                            if terminated and not (reason == TERMINATED or terminated.deadline_ms):
                                terminated = None
                            last = _with_final_values(item.event, resized, renewed)
                            return FinishedRequest(last, None, block.at_ms, *details, terminated)
                        case Queued(request_id=found) if found == subject_id and reason:
                            queued = replace(item.event, priority=priority or item.event.priority)
                            return FinishedRequest(
                                None, queued, 0, index, reason, ended_ms, terminated=terminated
                            )
                        case _:
                            continue
        return None


def _events_about(block: entries.Block, subject_id: int) -> list[LoggedEvent]:
    """Return a block's events about an allocation or request, newest first."""
    events = entries.decode_events_lazily(block.events)
    wanted = EventFilter(subject=subject_id)
    return list(filter_events(block.index, block.at_ms, events, wanted))[::-1]


def _with_final_values(
    granted: Granted, resized: Resized | None, renewed: Renewed | None
) -> Granted:
    """Return the grant updated with its last resize and renewal."""
    if resized is not None:
        demand = resized.demand
        suppliers = resized.suppliers
        devices = resized.devices
        granted = replace(
            granted, demand=demand, suppliers=suppliers, devices=devices, node_id=resized.node_id
        )
    if renewed is not None:
        granted = replace(granted, expires_ms=renewed.expires_ms, ends_ms=renewed.ends_ms)
    return granted


def _is_of_allocation(event: Terminated) -> bool:
    """Return False if the event may be that of the pending members, which share the ID."""
    return bool(event.node_id or event.deadline_ms)
