"""The Analytics service.

The servicer validates a request and adds the little that the analysis needs from the state. The
analysis itself runs in the rollup worker (`worker/analysis_tasks.py`), confined to the caller's scope.
"""

from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from raftalloc.analytics.analysis import bottlenecks, cost, forecast, trends
from raftalloc.analytics.analysis.history import UNKNOWN_LEVEL, View
from raftalloc.analytics.rollups.measures import HOUR_MS, MINUTE_MS
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.quotas.tree import QUOTA_DEPTH_MAX, ROOT
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import costs
from raftalloc.server.convert.reports import parse_groupings
from raftalloc.server.servicers.prices import PricesServicer
from raftalloc.server.servicers.spending import budget_balances
from raftalloc.server.status import rejection_to_error
from raftalloc.values.kinds import check_registered
from raftalloc.values.zones import parse_zone

if TYPE_CHECKING:
    from raftalloc.core.access.scope import Scope
    from raftalloc.core.state.root import State
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.rollups import RollupReads
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine


class AnalyticsServicer(PricesServicer):
    """See protos/raftalloc/api/v1/analytics.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(
        self, *, engine: Engine, writer: Writer, clock: ClusterClock, rollups: RollupReads
    ) -> None:
        super().__init__(engine=engine, writer=writer, clock=clock, rollups=rollups)
        writer.add_handlers(self, "Analytics")

    async def Trends(
        self, request: analytics_pb2.TrendsRequest, call: Call
    ) -> analytics_pb2.TrendsResponse:
        """Return time series of capacity, demand and request outcomes."""
        _check_period(request)
        _check_kind(self._engine.state, request.kind)
        request.by = request.by and validation.one_of("by", request.by, trends.GROUPINGS)
        if validation.duration_ms("step_ms", request.step_ms) % MINUTE_MS:
            raise InvalidRequest("step_ms", "is not a whole number of minutes", "use 1m, 1h or 1d")
        return await self._analyze("trends", request, analytics_pb2.TrendsResponse, call)

    async def Efficiency(
        self, request: analytics_pb2.EfficiencyRequest, call: Call
    ) -> analytics_pb2.EfficiencyResponse:
        """Compare requested with used resources."""
        _check_period(request)
        return await self._analyze("efficiency", request, analytics_pb2.EfficiencyResponse, call)

    async def Bottlenecks(
        self, request: analytics_pb2.BottlenecksRequest, call: Call
    ) -> analytics_pb2.BottlenecksResponse:
        """Rank the causes of waiting and rejections."""
        _check_period(request)
        validation.int_in_range("limit", request.limit, 0, bottlenecks.LIMIT_MAX)
        return await self._analyze("bottlenecks", request, analytics_pb2.BottlenecksResponse, call)

    async def Forecast(
        self, request: analytics_pb2.ForecastRequest, call: Call
    ) -> analytics_pb2.ForecastResponse:
        """Forecast demand against the current capacity and budgets."""
        _check_kind(self._engine.state, request.kind)
        forecast.check_horizon(request.horizon_ms or HOUR_MS)
        state = self._engine.state
        scope = call.scope
        view = _select_view(state, scope, request.quota)
        if view.level == UNKNOWN_LEVEL:
            raise _unknown_quota(view)
        now_ms = max(state.now_ms, self._clock.now_ms())
        top = state.quotas.row(view.quota or ROOT)
        rows = [
            row
            for row in work.counted(state.budgets.by_row, 5)
            if state.quotas.in_subtree(row, top) and scope.covers(state, state.quotas.names[row])
        ]
        balances = list(budget_balances(state, rows, now_ms))
        budgets = [each for each in balances if request.kind in ("", each.kind)]
        # The budgets that are not listed still limit the spending of those that are.
        above = {each for row in work.counted(rows, 3) for each in state.quotas.chain(row)}
        unlisted = [each for each in balances if request.kind not in ("", each.kind)]
        unlisted += budget_balances(state, sorted(above.difference(rows)), now_ms)
        return await self._analyze(
            "forecast",
            request,
            analytics_pb2.ForecastResponse,
            call,
            _limits(state, view),
            budgets,
            costs.pack_prices(state.prices),
            unlisted,
        )

    async def Cost(
        self, request: analytics_pb2.CostRequest, call: Call
    ) -> analytics_pb2.CostResponse:
        """Price usage with the stored price list."""
        _check_period(request)
        request.by, request.then_by = parse_groupings(
            request.by or "team", request.then_by, cost.GROUPINGS
        )
        request.timezone = request.timezone and parse_zone(request.timezone)
        if validation.optional_name("month", request.month) and (
            request.from_ms or request.until_ms
        ):
            raise InvalidRequest("month", "cannot be combined with a start or an end", "omit them")
        _check_selection(request)
        prices = costs.pack_prices(self._engine.state.prices)
        return await self._analyze("cost", request, analytics_pb2.CostResponse, call, prices)

    async def _analyze[Response: Message](
        self, name: str, request: Any, response_type: type[Response], call: Call, *inputs: object
    ) -> Response:
        view = _select_view(self._engine.state, call.scope, request.quota)
        view = view._replace(pool=_check_pool(self._engine.state, call, request.pool))
        data = await self._rollups.run(
            call, "analyze", name, view, request.SerializeToString(), *inputs
        )
        if data is None:
            raise _unknown_quota(view)
        return response_type.FromString(data)


def _unknown_quota(view: View) -> Exception:
    return rejection_to_error(Rejection(rejections.UNKNOWN_QUOTA, "quota", view.quota))


def _check_period(request: Any) -> None:
    from_ms = validation.time_ms("from_ms", request.from_ms)
    if 0 < validation.time_ms("until_ms", request.until_ms) <= from_ms:
        raise InvalidRequest("until_ms", "is not after the start", "use a later end time")


def _check_selection(request: analytics_pb2.CostRequest) -> None:
    selected = cost.selected_groups(request)
    for name, (value,) in selected.items():
        validation.optional_name(name, value)
    fields = request.by, request.then_by
    if request.workflow and "agent" in fields:
        raise InvalidRequest("by", "cannot be agent for one workflow", "use agent_type")
    if request.agent and (request.workflow or "workflow" in fields):
        raise InvalidRequest("agent", "cannot be combined with workflows", "use agent_type")
    if validation.duration_ms("line_step_ms", request.line_step_ms) % HOUR_MS:
        raise InvalidRequest("line_step_ms", "is not a whole number of hours", "use 1h or 1d")
    if request.line_step_ms and request.lines:
        raise InvalidRequest("line_step_ms", "cannot be combined with lines", "set only one")
    if request.line_step_ms and selected:
        raise InvalidRequest(
            "line_step_ms", f"cannot be combined with {min(selected)}", "use quota"
        )


def _check_kind(state: State, kind: str) -> None:
    if kind:
        validation.vector("kind", {kind: 1}, 1, 1)
        check_registered(kind, state.kinds.names, "kind")


def _check_pool(state: State, call: Call, pool: str) -> str:
    """Check that a pool exists. One that is hidden from the caller looks like one that is missing."""
    if validation.optional_name("pool", pool):
        view = call.view(state)
        exists = pool in state.pools.by_name or state.fleet.members(pool)
        if not exists or (view and not view.sees_pool(pool)):
            raise rejection_to_error(Rejection(rejections.UNKNOWN_POOL, "pool", pool))
    return pool


def _select_view(state: State, scope: Scope, quota: str) -> View:
    """Resolve the requested subtree. The worker looks up a deleted or foreign quota in the history."""
    quotas = state.quotas
    if validation.optional_name("quota", quota):
        if quotas.row(quota) < 0 or not scope.covers(state, quota):
            return View(quota, UNKNOWN_LEVEL, has_fleet=False)
    elif len(scope.quotas) == 1 and not (scope.is_cluster_wide or scope.pools):
        quota = scope.quotas[0] if quotas.row(scope.quotas[0]) >= 0 else ""
    if quota in ("", ROOT):
        return View(has_fleet=scope.is_cluster_wide)
    children_depth = len(list(quotas.chain(quotas.row(quota))))
    return View(quota, min(children_depth, QUOTA_DEPTH_MAX), has_fleet=False)


def _limits(state: State, view: View) -> dict[str, int]:
    if not view.quota:
        return {}
    limits = state.quotas.named_limits(state.quotas.row(view.quota))
    return {state.kinds.names[column]: amount for column, amount in limits.items()}
