"""The Usage service: current utilization, and the reports and time series of the rollups."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import ledger_pb2, rollups_pb2
from raftalloc.core import work
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.core.query import views
from raftalloc.core.scheduler.model_choices import known_models
from raftalloc.server import validation
from raftalloc.server.convert import responses
from raftalloc.server.convert.costs import billing_zone
from raftalloc.server.convert.reports import check_report
from raftalloc.server.convert.rollups import parse_query
from raftalloc.service.fsm.retention import first_index_since
from raftalloc.values.kinds import check_registered

if TYPE_CHECKING:
    from raftalloc.api.v1 import usage_pb2
    from raftalloc.core.access.tenant_view import TenantView
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.rollups import RollupReads
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine


class UsageServicer:
    """See protos/raftalloc/api/v1/usage.proto."""

    def __init__(
        self, *, engine: Engine, clock: ClusterClock, rollups: RollupReads | None = None
    ) -> None:
        """Create the servicer. `rollups` is None inside the query worker."""
        self._engine = engine
        self._clock = clock
        self._rollup_reads = rollups

    @property
    def _rollups(self) -> RollupReads:
        assert self._rollup_reads is not None, "a historical state has no rollups"
        return self._rollup_reads

    async def Utilization(
        self, request: usage_pb2.UtilizationRequest, call: Call
    ) -> usage_pb2.UtilizationResponse:
        """Return fleet-wide utilization by resource kind."""
        state = self._engine.state
        # State time does not advance in an idle cluster, but clients use this value as "now".
        at_ms = max(self._clock.now_ms(), state.now_ms)
        response = responses.utilization_to_proto(
            views.utilization(state), self._engine.index, at_ms
        )
        response.custom_kinds.extend(filter(is_custom_kind, state.kinds.names))
        view = call.view(state)
        response.gpu_models.extend(_visible_models(view) if view else known_models(state))
        response.accepts_sums = True
        response.summed_subtypes.extend(state.kinds.summed_despite_name())
        return response

    async def Report(
        self, request: ledger_pb2.ReportRequest, call: Call
    ) -> ledger_pb2.ReportResponse:
        """Report usage and cost over a period."""
        check_report(request)
        for rate in request.rates:
            check_registered(rate.kind, self._engine.state.kinds.names, f"rates.{rate.kind}")
        zone = request.timezone or billing_zone(self._engine.state.prices)
        data = await self._rollups.run(call, "report", request.SerializeToString(), zone)
        response = ledger_pb2.ReportResponse.FromString(data)
        folded = self._rollups.index
        response.from_index = min(folded, await self._index_at(response.from_ms))
        response.index = min(folded, await self._index_at(response.until_ms))
        return response

    async def Rollups(
        self, request: rollups_pb2.RollupsRequest, call: Call
    ) -> rollups_pb2.RollupsResponse:
        """Return totals or time series."""
        parse_query(request)  # Reject a bad request without waiting for the worker.
        data = await self._rollups.run(call, "rollups", request.SerializeToString())
        return rollups_pb2.RollupsResponse.FromString(data)

    async def RollupProgress(
        self, request: rollups_pb2.RollupProgressRequest, call: Call
    ) -> rollups_pb2.RollupProgressResponse:
        """Return how far the rollups are behind the log."""
        return rollups_pb2.RollupProgressResponse(
            index=self._rollups.index, head_index=self._engine.index
        )

    async def ExportRollups(
        self, request: rollups_pb2.ExportRollupsRequest, call: Call
    ) -> rollups_pb2.ExportRollupsResponse:
        """Return a part of this replica's rollups, for a backup."""
        offset = validation.optional_id("offset", request.offset)
        export_id = validation.optional_id("export_id", request.export_id)
        export_id = export_id or await self._rollups.call("begin_export")
        part = await self._rollups.call("read_export", export_id, offset)
        return rollups_pb2.ExportRollupsResponse(export_id=export_id, part=part)

    async def _index_at(self, time_ms: int) -> int:
        """Return the last index at or before a time, or the one before the oldest retained."""
        return max(0, await first_index_since(self._engine.history, time_ms + 1) - 1)


def _visible_models(view: TenantView) -> list[str]:
    """Return the `known_models` of the pools that a scoped caller may see."""
    state = view.state
    nodes = work.counted(enumerate(state.fleet.registered), 1)
    offers = [(state.fleet.pool(row), node.devices) for row, node in nodes if node and node.devices]
    offers += [(pool.name, pool.devices) for pool in state.pools.by_name.values()]
    offers += [(machines.pool, machines.devices) for machines in state.pools.machines.values()]
    return sorted(
        {model for pool, models in set(offers) if view.sees_pool(pool) for model in models}
    )
