"""The Queue service: scheduler settings and pending requests."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import queue_pb2
from raftalloc.core import work
from raftalloc.core.query import views
from raftalloc.core.query.backlog import sum_backlog
from raftalloc.server import validation
from raftalloc.server.convert import responses
from raftalloc.server.servicers import shortages

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.reads.estimates import Estimator


class QueueServicer:
    """See protos/raftalloc/api/v1/queue.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(
        self, *, engine: Engine, writer: Writer, clock: ClusterClock, estimates: Estimator
    ) -> None:
        self._estimates = estimates
        self._engine = engine
        self._clock = clock
        writer.add_handlers(self, "Queue")

    async def GetQueue(
        self, request: queue_pb2.GetQueueRequest, call: Call
    ) -> queue_pb2.GetQueueResponse:
        """Return the queue settings and length, and optionally the shortages and the backlog."""
        state = self._engine.state
        response = queue_pb2.GetQueueResponse(
            settings=responses.queue_settings_to_proto(state.queue.settings),
            waiting_count=state.pending_count(),
            index=self._engine.index,
        )
        if request.with_backlog:
            for total in sum_backlog(state, call.view(state), request.excluded_workflow_id):
                response.backlog.add(
                    agent_type=total.agent_type,
                    priority=responses.PRIORITIES[total.priority],
                    members=total.members,
                    resources=total.demand,
                )
        if request.with_shortages:
            now_ms = max(state.now_ms, self._clock.now_ms())
            await shortages.run_in_slices(
                self._engine,
                lambda state: shortages.add_to_queue(
                    state, response, call.view(state), now_ms, request.supplier
                ),
            )
        return response

    async def ListQueue(
        self, request: queue_pb2.ListQueueRequest, call: Call
    ) -> queue_pb2.ListQueueResponse:
        """List pending requests in scheduling order."""
        limit = validation.page_size(request.page_size)
        after = validation.optional_id("page_after", request.page_after)
        slots = None
        if shortage_id := request.shortage_id:
            slots = await shortages.run_in_slices(
                self._engine,
                lambda state: shortages.waiting_slots(state, call.view(state), shortage_id),
            )
        state = self._engine.state
        view = call.view(state)
        rows = views.queue(state, after=after, limit=limit + 1, view=view, slots=slots)
        response = queue_pb2.ListQueueResponse(
            rows=[responses.queue_row_to_proto(row) for row in rows[:limit]],
            next_page_after=rows[limit - 1].request.position if len(rows) > limit else 0,
            index=self._engine.index,
        )
        if rows and not request.without_estimates:
            await self._add_start_estimates(response, call)
        return response

    async def _add_start_estimates(self, response: queue_pb2.ListQueueResponse, call: Call) -> None:
        request_ids = [row.request.id for row in response.rows]
        outlook = await self._estimates.get_outlook(request_ids, timeout=call.timeout_seconds)
        for row in work.counted(response.rows, 5):
            estimate = responses.outlook_to_proto(outlook, row.request.id, with_assumptions=False)
            row.request.estimate.CopyFrom(estimate)
        response.assumptions.extend(outlook.forecast.assumptions if outlook.forecast else ())
