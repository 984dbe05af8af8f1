"""Find the life-cycle events of one workflow or agent through the event store's index."""

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from raftalloc.core import work
from raftalloc.core.codec import entries
from raftalloc.core.encoding.results import EVENTS
from raftalloc.core.model import events
from raftalloc.service.fsm.event_log import is_first_block
from raftalloc.service.fsm.indexing import agent_key, workflow_key
from raftalloc.service.reads.history import INDEX_MAX, PAGE_BLOCKS
from raftalloc.service.watch.subscriptions import EventFilter, LoggedEvent, filter_events

if TYPE_CHECKING:
    from raftalloc.runtime.ports import EventReader
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.reads.tenant_events import TenantEvents

SCAN_BYTES_MAX: Final = 2 << 20
"""Bounds a call, since the index also lists the blocks of every billed API call."""
_TYPES: Final = (
    events.Queued, events.Withdrawn, events.Refused, events.Granted, events.Resized,
    events.Preempting, events.Spared, events.Migrating, events.Stayed, events.Terminated,
    events.Ended, events.Prioritized, events.Detached,
)  # fmt: skip
_TYPE_IDS: Final = frozenset(EVENTS.type_ids[each] for each in _TYPES)


@dataclass(slots=True)
class TimelinePage:
    """See `TimelineResponse` in protos/raftalloc/api/v1/events.proto."""

    events: list[LoggedEvent] = field(default_factory=list)
    next_before: int = 0
    complete_from_ms: int = 0


class Timelines:
    """Reads the events of a workflow or agent, newest first."""

    def __init__(self, *, engine: Engine, store: EventReader) -> None:
        self._engine = engine
        self._store = store

    async def read(
        self, owner: EventFilter, before: int, limit: int, tenant: TenantEvents | None
    ) -> TimelinePage:
        """Return a page that ends with the log entry that brings it to `limit` events."""
        await self._engine.wait_stored(self._engine.index)
        wanted = replace(owner, types=tuple(each.__name__ for each in _TYPES))
        key = workflow_key(owner.workflow_id) if owner.workflow_id else agent_key(owner.agent_id)
        page = TimelinePage()
        position = before or INDEX_MAX
        scanned = 0
        while blocks := await self._store.find(key, position, PAGE_BLOCKS):
            for index, data in work.counted(blocks, 20):
                if len(page.events) >= limit or scanned >= SCAN_BYTES_MAX:
                    page.next_before = position
                    return page
                block = entries.decode_block(data)
                position = index
                scanned = scanned + len(data)
                page.complete_from_ms = block.at_ms
                if not _TYPE_IDS.isdisjoint(entries.event_type_ids(block.events)):
                    records = entries.decode_events_lazily(block.events)
                    found = list(filter_events(index, block.at_ms, records, wanted))
                    page.events += reversed(await tenant.filter(found) if tenant else found)
        page.complete_from_ms = await self._retained_from_ms()
        return page

    async def _retained_from_ms(self) -> int:
        lowest = await self._store.read(0, 1)
        if not lowest or is_first_block(lowest[0][1]):
            return 0
        return entries.decode_block(lowest[0][1]).at_ms
