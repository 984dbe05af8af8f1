"""Filter logged events for a scoped caller.

Most events name an allocation but not its tenant. The owner comes from the state while the work is
live, and afterwards from the event that created it.
"""

from contextlib import aclosing
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.owners import Owner, event_owner, find_current_owner
from raftalloc.core.access.tenant_events import redact_rejection_event, visible_event, work_id
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.codec import entries
from raftalloc.core.model.events import Refused
from raftalloc.service.fsm.indexing import find_allocation
from raftalloc.service.reads.history import INDEX_MAX, PAGE_BLOCKS
from raftalloc.service.watch.subscriptions import EventFilter, LoggedEvent, filter_events

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Sequence

    from raftalloc.core.access.scope import Scope
    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.core.model.events import Event, EventRecord
    from raftalloc.runtime.ports import EventReader
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.watch.streams import WatchBatch

OWNERS_MAX: Final = 65_536
_CREATIONS: Final = EventFilter(("Granted", "Queued", "ReservationMade", "ReservationDefined"))


class OwnerCache:
    """The owners of recently seen work, shared by all callers of one replica."""

    def __init__(self, *, engine: Engine, store: EventReader) -> None:
        self.engine = engine
        self._store = store
        self._owners: dict[int, Owner | None] = {}

    def remember(self, item: LoggedEvent) -> None:
        if owner := event_owner(item.event):
            self._put(work_id(item.event), owner._replace(at_index=item.index))

    def find_now(self, subject_id: int) -> Owner | None:
        """Look in the cache and the state."""
        owner = self._owners.get(subject_id)
        state = self.engine.state
        if owner is None and (owner := find_current_owner(state, subject_id)):
            owner = owner._replace(at_index=state.index)
            self._put(subject_id, owner)
        return owner

    async def find(self, subject_id: int) -> Owner | None:
        """Also search the event store. Return None if the creating event has been pruned."""
        if (owner := self.find_now(subject_id)) or subject_id in self._owners:
            return owner
        await self.engine.wait_stored(self.engine.index)
        position = INDEX_MAX
        while blocks := await find_allocation(self._store, subject_id, position, PAGE_BLOCKS):
            for position, data in blocks:
                records = entries.decode_events_lazily(entries.decode_block(data).events)
                # Work that starts together often ends together, so keep the whole block's owners.
                for item in filter_events(position, 0, records, _CREATIONS):
                    self.remember(item)
                if owner := self._owners.get(subject_id):
                    return owner
        self._put(subject_id, None)
        return None

    async def read_block(self, index: int) -> entries.Block | None:
        await self.engine.wait_stored(index)
        blocks = await self._store.read(index, 1)
        return entries.decode_block(blocks[0][1]) if blocks and blocks[0][0] == index else None

    def _put(self, subject_id: int, owner: Owner | None) -> None:
        if len(self._owners) >= OWNERS_MAX:
            self._owners = dict(islice(self._owners.items(), OWNERS_MAX // 2, None))
        self._owners[subject_id] = owner


class TenantEvents:
    """Filters the events of one stream or page."""

    def __init__(self, owners: OwnerCache, scope: Scope, principal: str) -> None:
        self._owners = owners
        self._scope = scope
        self._principal = principal
        # Live work can be older than the retained log, and must still be seen to end.
        view = self._view()
        state = owners.engine.state
        rows = state.allocations.live_rows()
        others = [*state.queue.requests, *state.reservations.by_id, *state.templates.by_id]
        self._initial_ids = np.sort(
            np.concatenate(
                [
                    state.allocations.table.columns["id"][rows[view.allocation_mask(rows)]],
                    np.array([each for each in work.counted(others, 3) if view.sees_id(each)], int),
                ]
            )
        )
        self._entry: tuple[int, Sequence[EventRecord], Sequence[CommandEnvelope]] = (0, (), ())

    async def filter(self, items: Sequence[LoggedEvent]) -> list[LoggedEvent]:
        """Return the visible events, redacted."""
        visible = []
        view = self._view()
        for item in work.counted(items, 10):
            if view.index != item.index:
                view = self._view(item.index)
            event = await self._filter_event(view, item)
            if event is not None:
                visible.append(item if event is item.event else replace(item, event=event))
        return visible

    async def filter_stream(self, stream: AsyncGenerator[WatchBatch]) -> AsyncGenerator[WatchBatch]:
        """Filter each batch. One that loses all its events still serves as a keepalive."""
        async with aclosing(stream):
            async for batch in stream:
                matches = [(number, await self.filter(items)) for number, items in batch.matches]
                yield replace(batch, matches=tuple(match for match in matches if match[1]))

    async def sees(self, index: int, sequence: int) -> bool:
        """Return whether the event at a log position exists and is visible."""
        block = await self._owners.read_block(index)
        records = entries.decode_events_lazily(block.events) if block else ()
        if sequence >= len(records):
            return False
        return bool(await self.filter([LoggedEvent(index, sequence, 0, records[sequence].event)]))

    async def _filter_event(self, view: TenantView, item: LoggedEvent) -> Event | None:
        event = item.event
        if isinstance(event, Refused):
            is_visible = view.sees_owner(await self._find_requester(item))
            return redact_rejection_event(event) if is_visible else None
        self._owners.remember(item)
        subject_id = work_id(event)
        is_visible = bool(subject_id) and (
            self._was_visible(subject_id) or view.sees_owner(await self._owners.find(subject_id))
        )
        return visible_event(view, event, lambda _: is_visible)

    def _was_visible(self, subject_id: int) -> bool:
        position = int(self._initial_ids.searchsorted(subject_id))
        return position < len(self._initial_ids) and self._initial_ids.item(position) == subject_id

    async def _find_requester(self, item: LoggedEvent) -> Owner | None:
        """Return the sender of the command that caused an event."""
        if self._entry[0] != item.index:
            block = await self._owners.read_block(item.index)
            if block is None:
                return None
            records = entries.decode_events_lazily(block.events)
            self._entry = item.index, records, entries.decode_entry(block.entry).envelopes
        _, records, envelopes = self._entry
        cause = records[item.sequence].cause
        return command_owner(envelopes[cause]) if cause >= 0 else None

    def _view(self, index: int = 0) -> TenantView:
        return TenantView(self._owners.engine.state, self._scope, self._principal, index)


def command_owner(envelope: CommandEnvelope) -> Owner:
    return Owner(getattr(envelope.command, "agent_type", ""), envelope.origin.principal)
