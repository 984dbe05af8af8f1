"""The Queue service: scheduler settings and pending requests."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import queue_pb2
from raftalloc.core.query import views
from raftalloc.server import validation
from raftalloc.server.convert import requests, responses
from raftalloc.service.reads.estimates import estimate_of

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.reads.estimates import Estimating


class QueueServicer:
    """See protos/raftalloc/api/v1/queue.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(self, *, engine: Engine, writer: Writer, estimates: Estimating) -> None:
        self._estimates = estimates
        self._engine = engine
        writer.add_handlers(self, "Queue")

    async def GetQueue(
        self, request: queue_pb2.GetQueueRequest, call: Call
    ) -> queue_pb2.GetQueueResponse:
        """Return the queue settings and length."""
        requests.no_surplus(request)
        state = self._engine.state
        return queue_pb2.GetQueueResponse(
            settings=responses.queue_settings(state.queue.settings),
            waiting_count=state.waiting_count(),
            index=self._engine.index,
        )

    async def ListQueue(
        self, request: queue_pb2.ListQueueRequest, call: Call
    ) -> queue_pb2.ListQueueResponse:
        """List pending requests in scheduling order."""
        requests.no_surplus(request)
        limit = validation.page_size(request.page_size)
        after = validation.identifier("page_after", request.page_after)
        rows = views.queue(self._engine.state, after=after, limit=limit + 1)
        response = queue_pb2.ListQueueResponse(
            rows=[responses.queue_row(row) for row in rows[:limit]],
            next_page_after=after + limit if len(rows) > limit else 0,
            index=self._engine.index,
        )
        if rows:
            await self._estimate(response)
        return response

    async def _estimate(self, response: queue_pb2.ListQueueResponse) -> None:
        idents = [row.request.id for row in response.rows]
        found = await self._estimates.newest(idents)
        for row in response.rows:
            estimate = estimate_of(found, row.request.id)
            row.request.estimate.CopyFrom(responses.estimate(estimate))
        response.assumptions.extend(found.assumptions if found else ())
