"""Wait for a grant by watching events, for a server without long polls."""

from __future__ import annotations

import contextlib
import json
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, events_pb2
from raftalloc.errors import Compacted, OutcomeUnknown, Unavailable

if TYPE_CHECKING:
    from raftalloc.client.client import Client

GRANTED: Final = "Granted"
WITHDRAWN: Final = "Withdrawn"


async def watch_until_decided(
    client: Client,
    agent_id: str,
    queued: allocator_pb2.Queued,
    response: allocator_pb2.AllocateResponse,
) -> None:
    """Watch events until no member of the request is pending."""
    event_filter = events_pb2.EventFilter(types=[GRANTED, WITHDRAWN], agent_id=agent_id)
    request = events_pb2.WatchRequest(from_index=response.index, filter=event_filter)
    started = {allocation.id for allocation in response.granted.allocations}
    member_count = len(started) + queued.waiting_count
    while True:
        try:
            async with contextlib.aclosing(client.events.watch(request)) as stream:
                async for update in stream:
                    for event in update.events:
                        if not _concerns_request(event, queued.request_id):
                            continue
                        if event.type == WITHDRAWN:
                            return
                        started.add(event.subject)
                    if len(started) >= member_count:
                        return
                    request.from_index = max(request.from_index, update.index + 1)
        except Compacted as error:
            request.from_index = max(error.lowest_index, request.from_index + 1)
        except (Unavailable, OutcomeUnknown) as error:
            client._caller.outages.warn("still waiting for a grant", error)


def _concerns_request(event: events_pb2.Event, request_id: int) -> bool:
    """Match an event to a request. Grants carry the request ID in their detail."""
    if event.subject == request_id:
        return True
    try:
        detail = json.loads(event.detail_json or "{}")
    except ValueError:
        return False
    return isinstance(detail, dict) and detail.get("request_id") == request_id
