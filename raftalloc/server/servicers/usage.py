"""Usage: what is used, of what, by whom."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.core.query import views
from raftalloc.server import convert, render
from raftalloc.server.reporting import check_report

if TYPE_CHECKING:
    from raftalloc.api.v1 import ledger_pb2, usage_pb2
    from raftalloc.server.past import PastReads
    from raftalloc.server.rpc import Call
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine


class UsageServicer:
    """See protos/raftalloc/api/v1/usage.proto."""

    def __init__(
        self, *, engine: Engine, clock: ClusterClock, past: PastReads | None = None
    ) -> None:
        """Reads the state, and what time it is in the group. past: None where this is a past state itself."""
        self._engine = engine
        self._clock = clock
        self._past = past

    async def Utilization(
        self, request: usage_pb2.UtilizationRequest, call: Call
    ) -> usage_pb2.UtilizationResponse:
        """The whole fleet, per kind."""
        convert.no_surplus(request)
        state = self._engine.state
        # An idle group writes no entries; those who count back from "now" mean the time of this answer.
        at_ms = max(self._clock.now_ms(), state.now_ms)
        return render.utilization(views.utilization(state), self._engine.index, at_ms)

    async def Report(
        self, request: ledger_pb2.ReportRequest, call: Call
    ) -> ledger_pb2.ReportResponse:
        """Who had what over a stretch of the log, and what it costs."""
        check_report(request)
        assert self._past is not None, "a past state was asked for a report"
        return await self._past.report(request)
