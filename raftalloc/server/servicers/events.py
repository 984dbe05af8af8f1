"""The Events service: read and watch this replica's copy of the event log."""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING

from raftalloc.api.v1 import events_pb2
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import requests
from raftalloc.server.convert.events import EVENT_TYPES, event_message, history_row
from raftalloc.service.watch.subscriptions import FILTERS_MAX, Change, EventFilter

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from raftalloc.server.rpc import Call
    from raftalloc.service.reads.history import Queries
    from raftalloc.service.watch.streams import Seens, Watches


class EventsServicer:
    """See protos/raftalloc/api/v1/events.proto."""

    def __init__(self, *, watches: Watches, queries: Queries) -> None:
        self._watches = watches
        self._queries = queries

    async def Watch(
        self, request: events_pb2.WatchRequest, call: Call
    ) -> AsyncGenerator[events_pb2.WatchResponse, None]:
        """Stream stored events from an index, then follow new ones."""
        requests.no_surplus(request)
        from_index = validation.identifier("from_index", request.from_index)
        stream = self._watches.watch(from_index, _filter(request.filter))
        try:
            async for seen in stream:
                yield events_pb2.WatchResponse(
                    events=[event_message(each) for each in seen.events], index=seen.index
                )
        finally:
            await stream.aclose()

    async def WatchMany(
        self, requests: AsyncGenerator[events_pb2.WatchManyRequest, None], call: Call
    ) -> AsyncGenerator[events_pb2.WatchManyResponse, None]:
        """Stream events for a set of filters that the client can change."""
        first = await anext(requests, events_pb2.WatchManyRequest())
        from_index = validation.identifier("from_index", first.from_index)
        changes = (_change(later, is_first=False) async for later in requests)
        async with aclosing(self._watches.watch_many(from_index, _change(first), changes)) as seens:
            async for seen in seens:
                yield _answer(seen)

    async def Read(self, request: events_pb2.ReadRequest, call: Call) -> events_pb2.ReadResponse:
        """Return a page of events in log order."""
        requests.no_surplus(request)
        limit = validation.page_size(request.page_size)
        from_index = validation.identifier("from_index", request.from_index)
        page = await self._watches.read(from_index, limit, _filter(request.filter))
        return events_pb2.ReadResponse(
            events=[event_message(each) for each in page.events],
            next_index=page.next_index,
            head_index=page.head_index,
            lowest_index=page.lowest_index,
        )

    async def ReadBlocks(
        self, request: events_pb2.ReadBlocksRequest, call: Call
    ) -> events_pb2.ReadBlocksResponse:
        """Return a page of event blocks in their stored encoding."""
        requests.no_surplus(request)
        limit = validation.page_size(request.page_size)
        page = await self._watches.blocks(
            validation.identifier("from_index", request.from_index), limit
        )
        return events_pb2.ReadBlocksResponse(
            blocks=[events_pb2.Block(index=index, block=data) for index, data in page.blocks],
            next_index=page.next_index,
            head_index=page.head_index,
            lowest_index=page.lowest_index,
            from_the_first=page.from_the_first,
        )

    async def History(
        self, request: events_pb2.HistoryRequest, call: Call
    ) -> events_pb2.HistoryResponse:
        """List the allocations of an agent or workflow, newest first."""
        requests.no_surplus(request)
        limit = validation.page_size(request.page_size)
        if not (request.agent_id or request.workflow_id):
            raise InvalidRequest("agent_id", "is required", "set agent_id or workflow_id")
        page = await self._queries.history(
            agent_id=validation.name("agent_id", request.agent_id),
            workflow_id=validation.name("workflow_id", request.workflow_id),
            from_ms=validation.time_ms("from_ms", request.from_ms),
            to_ms=validation.time_ms("to_ms", request.to_ms),
            limit=limit,
            before=validation.identifier("page_before", request.page_before),
        )
        return events_pb2.HistoryResponse(
            rows=[history_row(row) for row in page.rows], next_page_before=page.next_before
        )


def _change(request: events_pb2.WatchManyRequest, *, is_first: bool = True) -> Change:
    requests.no_surplus(request)
    if request.from_index and not is_first:
        raise InvalidRequest(
            "from_index", "is allowed only in the first message", "omit it or open a new stream"
        )
    validation.at_most("added", request.added, FILTERS_MAX)
    added = [_filter(each, f"added[{row}]") for row, each in enumerate(request.added)]
    return Change(added, request.dropped)


def _answer(seen: Seens) -> events_pb2.WatchManyResponse:
    """Build a response that tags each event with the filters it matches."""
    answer = events_pb2.WatchManyResponse(index=seen.index, filters=seen.filters)
    for each, numbers in seen.passed():
        event_message(each, answer.events.add(filters=numbers).event)
    return answer


def _filter(wanted: events_pb2.EventFilter, field: str = "filter") -> EventFilter:
    requests.no_surplus(wanted)
    types = f"{field}.types"
    validation.at_most(types, wanted.types, len(EVENT_TYPES))
    return EventFilter(
        types=tuple(validation.one_of(types, each, EVENT_TYPES) for each in wanted.types),
        agent_id=validation.name(f"{field}.agent_id", wanted.agent_id),
        workflow_id=validation.name(f"{field}.workflow_id", wanted.workflow_id),
        subject=validation.identifier(f"{field}.subject", wanted.subject),
    )
