"""The stub of the Analytics service."""

from __future__ import annotations

from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.stubs.base import Service


class AnalyticsService(Service):
    """Analysis of the cluster's history. See `Client` for common arguments and errors."""

    path = "Analytics"

    async def trends(
        self,
        request: analytics_pb2.TrendsRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> analytics_pb2.TrendsResponse:
        """Return time series of capacity, demand, grants, waits and rejections."""
        return await self._read_long(
            "Trends",
            request or analytics_pb2.TrendsRequest(),
            analytics_pb2.TrendsResponse,
            timeout=timeout,
            stale=stale,
        )

    async def efficiency(
        self,
        request: analytics_pb2.EfficiencyRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> analytics_pb2.EfficiencyResponse:
        """Compare requested with used resources, and measure waste."""
        return await self._read_long(
            "Efficiency",
            request or analytics_pb2.EfficiencyRequest(),
            analytics_pb2.EfficiencyResponse,
            timeout=timeout,
            stale=stale,
        )

    async def bottlenecks(
        self,
        request: analytics_pb2.BottlenecksRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> analytics_pb2.BottlenecksResponse:
        """Rank the causes of waiting and rejections."""
        return await self._read_long(
            "Bottlenecks",
            request or analytics_pb2.BottlenecksRequest(),
            analytics_pb2.BottlenecksResponse,
            timeout=timeout,
            stale=stale,
        )

    async def forecast(
        self,
        request: analytics_pb2.ForecastRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> analytics_pb2.ForecastResponse:
        """Forecast demand, and when capacity and budgets run out."""
        return await self._read_long(
            "Forecast",
            request or analytics_pb2.ForecastRequest(),
            analytics_pb2.ForecastResponse,
            timeout=timeout,
            stale=stale,
        )

    async def cost(
        self,
        request: analytics_pb2.CostRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> analytics_pb2.CostResponse:
        """Price usage with the stored price list, and list possible savings."""
        return await self._read_long(
            "Cost",
            request or analytics_pb2.CostRequest(),
            analytics_pb2.CostResponse,
            timeout=timeout,
            stale=stale,
        )

    async def get_prices(
        self,
        request: analytics_pb2.GetPricesRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> analytics_pb2.GetPricesResponse:
        """Return the price list."""
        return await self._caller.read(
            self._method("GetPrices"),
            request or analytics_pb2.GetPricesRequest(),
            analytics_pb2.GetPricesResponse,
            timeout=timeout,
            stale=stale,
        )

    async def set_prices(
        self, request: analytics_pb2.SetPricesRequest, *, timeout: float | None = None
    ) -> analytics_pb2.SetPricesResponse:
        """Replace the price list."""
        return await self._caller.write(
            self._method("SetPrices"), request, analytics_pb2.SetPricesResponse, timeout=timeout
        )

    async def report_use(
        self, request: analytics_pb2.ReportUseRequest, *, timeout: float | None = None
    ) -> analytics_pb2.ReportUseResponse:
        """Record how much of an allocation its holder used."""
        return await self._caller.write(
            self._method("ReportUse"), request, analytics_pb2.ReportUseResponse, timeout=timeout
        )
