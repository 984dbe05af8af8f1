"""The Analytics service."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.api.v1 import analytics_pb2
from raftalloc.server.convert import costs, requests

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.engine import Engine


class AnalyticsServicer:
    """See protos/raftalloc/api/v1/analytics.proto. The writes are defined in `WRITE_RPCS`."""

    def __init__(self, *, engine: Engine, writer: Writer) -> None:
        self._engine = engine
        writer.add_handlers(self, "Analytics")

    async def GetPrices(
        self, request: analytics_pb2.GetPricesRequest, call: Call
    ) -> analytics_pb2.GetPricesResponse:
        """Return the price list."""
        requests.reject_unknown_fields(request)
        prices = costs.prices_to_proto(self._engine.state.prices)
        return analytics_pb2.GetPricesResponse(prices=prices, index=self._engine.index)

    async def Trends(
        self, request: analytics_pb2.TrendsRequest, call: Call
    ) -> analytics_pb2.TrendsResponse:
        """Report that there is no history to analyze."""
        requests.reject_unknown_fields(request)
        return analytics_pb2.TrendsResponse(warnings=["this replica keeps no rollups"])

    async def Efficiency(
        self, request: analytics_pb2.EfficiencyRequest, call: Call
    ) -> analytics_pb2.EfficiencyResponse:
        """Report that there is no history to analyze."""
        requests.reject_unknown_fields(request)
        return analytics_pb2.EfficiencyResponse(warnings=["this replica keeps no rollups"])

    async def Bottlenecks(
        self, request: analytics_pb2.BottlenecksRequest, call: Call
    ) -> analytics_pb2.BottlenecksResponse:
        """Report that there is no history to analyze."""
        requests.reject_unknown_fields(request)
        return analytics_pb2.BottlenecksResponse(warnings=["this replica keeps no rollups"])

    async def Forecast(
        self, request: analytics_pb2.ForecastRequest, call: Call
    ) -> analytics_pb2.ForecastResponse:
        """Report that there is no history to analyze."""
        requests.reject_unknown_fields(request)
        return analytics_pb2.ForecastResponse(warnings=["this replica keeps no rollups"])

    async def Cost(
        self, request: analytics_pb2.CostRequest, call: Call
    ) -> analytics_pb2.CostResponse:
        """Report that there is no history to analyze."""
        requests.reject_unknown_fields(request)
        return analytics_pb2.CostResponse(warnings=["this replica keeps no rollups"])
