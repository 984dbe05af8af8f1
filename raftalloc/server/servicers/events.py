"""The Events service: read and watch this replica's copy of the event log."""

from contextlib import aclosing
from dataclasses import astuple
from typing import TYPE_CHECKING

from raftalloc.api.v1 import events_pb2
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert.events import EVENT_TYPES, event_to_proto
from raftalloc.server.convert.reports import parse_history
from raftalloc.service.reads.tenant_events import OwnerCache, TenantEvents
from raftalloc.service.watch.subscriptions import (
    FILTERS_MAX,
    EventFilter,
    FilterChange,
    LoggedEvent,
)

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Sequence

    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.rollups import RollupReads
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.reads.timeline import Timelines
    from raftalloc.service.watch.streams import WatchBatch, WatchHub


class EventsServicer:
    """See protos/raftalloc/api/v1/events.proto."""

    def __init__(
        self,
        *,
        engine: Engine,
        watches: WatchHub,
        rollups: RollupReads,
        owners: OwnerCache,
        timelines: Timelines,
    ) -> None:
        self._engine = engine
        self._timelines = timelines
        self._owners = owners
        self._watches = watches
        self._rollups = rollups

    async def Watch(
        self, request: events_pb2.WatchRequest, call: Call
    ) -> AsyncGenerator[events_pb2.WatchResponse]:
        """Stream stored events from an index, then follow new ones."""
        from_index = validation.optional_id("from_index", request.from_index)
        stream = self._watches.watch(from_index, _parse_filter(request.filter))
        async with aclosing(self._confine(stream, call)) as batches:
            async for batch in batches:
                yield events_pb2.WatchResponse(
                    events=[event_to_proto(item) for item in batch.events], index=batch.index
                )

    async def WatchMany(
        self, requests: AsyncGenerator[events_pb2.WatchManyRequest], call: Call
    ) -> AsyncGenerator[events_pb2.WatchManyResponse]:
        """Stream events for a set of filters that the client can change."""
        first = await anext(requests, events_pb2.WatchManyRequest())
        from_index = validation.optional_id("from_index", first.from_index)
        changes = (_parse_filter_change(later, is_first=False) async for later in requests)
        stream = self._watches.watch_many(from_index, _parse_filter_change(first), changes)
        async with aclosing(self._confine(stream, call)) as batches:
            async for batch in batches:
                yield _watch_many_response(batch)

    def _confine(
        self, stream: AsyncGenerator[WatchBatch], call: Call
    ) -> AsyncGenerator[WatchBatch]:
        if call.scope.is_cluster_wide:
            return stream
        return TenantEvents(self._owners, call.scope, call.principal).filter_stream(stream)

    async def Read(self, request: events_pb2.ReadRequest, call: Call) -> events_pb2.ReadResponse:
        """Return a page of events in log order."""
        limit = validation.page_size(request.page_size)
        from_index = validation.optional_id("from_index", request.from_index)
        events_max = validation.optional_id("events_max", request.events_max)
        page = await self._watches.read(
            from_index, limit, _parse_filter(request.filter), events_max
        )
        events: Sequence[LoggedEvent] = page.events
        if not call.scope.is_cluster_wide:
            events = await TenantEvents(self._owners, call.scope, call.principal).filter(events)
        return events_pb2.ReadResponse(
            events=[event_to_proto(item) for item in events],
            next_index=page.next_index,
            head_index=page.head_index,
            lowest_index=page.lowest_index,
            chain_digest=page.chain.hex(),
            at_ms=page.at_ms,
        )

    async def ReadBlocks(
        self, request: events_pb2.ReadBlocksRequest, call: Call
    ) -> events_pb2.ReadBlocksResponse:
        """Return a page of event blocks in their stored encoding."""
        limit = validation.page_size(request.page_size)
        page = await self._watches.read_blocks(
            validation.optional_id("from_index", request.from_index), limit
        )
        return events_pb2.ReadBlocksResponse(
            blocks=[events_pb2.Block(index=index, block=data) for index, data in page.blocks],
            next_index=page.next_index,
            head_index=page.head_index,
            lowest_index=page.lowest_index,
            from_the_first=page.has_full_history,
        )

    async def History(
        self, request: events_pb2.HistoryRequest, call: Call
    ) -> events_pb2.HistoryResponse:
        """List the allocations that overlap a period, newest first."""
        data = await self._rollups.run(call, "history", *astuple(parse_history(request)))
        response = events_pb2.HistoryResponse.FromString(data)
        kinds = self._engine.state.kinds
        response.kinds.extend(kinds.names[column] for column in kinds.supplied_columns())
        return response

    async def Timeline(
        self, request: events_pb2.TimelineRequest, call: Call
    ) -> events_pb2.TimelineResponse:
        """List the life-cycle events of a workflow or agent, newest first."""
        owner = EventFilter(
            agent_id=validation.optional_name("agent_id", request.agent_id),
            workflow_id=validation.optional_name("workflow_id", request.workflow_id),
        )
        if not (owner.agent_id or owner.workflow_id):
            raise InvalidRequest("workflow_id", "is required", "set workflow_id or agent_id")
        before = validation.optional_id("page_before", request.page_before)
        limit = validation.page_size(request.page_size)
        scope = call.scope
        tenant = (
            None if scope.is_cluster_wide else TenantEvents(self._owners, scope, call.principal)
        )
        page = await self._timelines.read(owner, before, limit, tenant)
        return events_pb2.TimelineResponse(
            events=[event_to_proto(item) for item in page.events],
            next_page_before=page.next_before,
            complete_from_ms=page.complete_from_ms,
        )


def _parse_filter_change(
    request: events_pb2.WatchManyRequest, *, is_first: bool = True
) -> FilterChange:
    if request.from_index and not is_first:
        raise InvalidRequest(
            "from_index", "is allowed only in the first message", "omit it or open a new stream"
        )
    validation.max_items("added", request.added, FILTERS_MAX)
    added = [_parse_filter(item, f"added[{row}]") for row, item in enumerate(request.added)]
    return FilterChange(added, request.dropped)


def _watch_many_response(batch: WatchBatch) -> events_pb2.WatchManyResponse:
    """Build a response that tags each event with the filters it matches."""
    response = events_pb2.WatchManyResponse(index=batch.index, filters=batch.filters)
    for item, filter_ids in batch.events_with_filters():
        event_to_proto(item, response.events.add(filters=filter_ids).event)
    return response


def _parse_filter(message: events_pb2.EventFilter, field: str = "filter") -> EventFilter:
    types = f"{field}.types"
    validation.max_items(types, message.types, len(EVENT_TYPES))
    return EventFilter(
        types=tuple(validation.one_of(types, item, EVENT_TYPES) for item in message.types),
        agent_id=validation.optional_name(f"{field}.agent_id", message.agent_id),
        workflow_id=validation.optional_name(f"{field}.workflow_id", message.workflow_id),
        subject=validation.optional_id(f"{field}.subject", message.subject),
    )
