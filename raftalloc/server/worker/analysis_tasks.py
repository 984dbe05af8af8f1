"""Run an analysis in the rollup worker. `AnalyticsServicer` sends the arguments."""

from functools import partial
from typing import TYPE_CHECKING, Any

from raftalloc.analytics.analysis import (
    bottlenecks,
    cost,
    efficiency,
    forecast,
    invoices,
    price_edits,
    spending,
    trends,
)
from raftalloc.analytics.analysis.history import View, locate_quota
from raftalloc.analytics.analysis.past_spending import read_spending
from raftalloc.analytics.analysis.projection import BudgetBalance
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.accounting.price_history import zone_at
from raftalloc.core.model.accounting.pricing import PriceTable
from raftalloc.server.convert.costs import billing_zone, unpack_prices
from raftalloc.values.zones import list_days, month_bounds, month_name

if TYPE_CHECKING:
    from collections.abc import Sequence

    from google.protobuf.message import Message

    from raftalloc.analytics.rollups.reader import Reader
    from raftalloc.core.model.accounting.costs import PricesSet


def analyze(
    reader: Reader, name: str, view: Sequence[Any], request: bytes, *inputs: Any
) -> bytes | None:
    """Return the serialized response to a serialized request, or None if its quota is unknown."""
    located = locate_quota(reader, View(*view))
    if located is None:
        return None
    return _dispatch(reader, name, located, request, inputs).SerializeToString()


def patterns(reader: Reader, *inputs: Any) -> object:
    return spending.read_patterns(reader, *_budgets(*inputs))


def recent_calls(reader: Reader, *inputs: Any) -> object:
    return spending.read_recent_calls(reader, *_budgets(*inputs))


def past_spending(reader: Reader, price_list: bytes, *inputs: Any) -> object:
    return read_spending(reader, unpack_prices(price_list), *inputs)


def bills(reader: Reader, price_list: bytes) -> object:
    """Return the fields of a `BillSample` for each line of this month's bill and the last one's."""
    prices = unpack_prices(price_list)
    zone = billing_zone(prices)
    samples = []
    for month in ("last", "this"):
        from_ms, until_ms = month_bounds(month, zone, reader.now_ms)
        for key, line in invoices.read_month(reader, max(0, from_ms), until_ms, prices).items():
            labels = (month_name(from_ms, zone), *(each or cost.NO_GROUP for each in key))
            usage = line.usage - line.estimated_usage
            samples.append((labels, usage, line.cost - line.estimated_cost, line.estimated_cost))
    return samples


def totals(reader: Reader, from_ms: int, *price_lists: bytes) -> object:
    return [price_edits.total_since(reader, from_ms, unpack_prices(each)) for each in price_lists]


def unbilled(reader: Reader, from_ms: int, changed_ms: int, price_list: bytes) -> object:
    """Compare the prices before a change with those after all of its entries."""
    prices = unpack_prices(price_list)
    old, new = (PriceTable(prices, changed_ms + shift) for shift in (-1, 1))
    return price_edits.find_unbilled(reader, from_ms, old, new)


def _budgets(budgets: Sequence[Any], prices: bytes) -> tuple[list[BudgetBalance], PricesSet]:
    return [BudgetBalance(*each) for each in budgets], unpack_prices(prices)


def _dispatch(reader: Reader, name: str, view: View, data: bytes, inputs: Sequence[Any]) -> Message:
    match name:
        case "trends":
            return trends.analyze(reader, view, analytics_pb2.TrendsRequest.FromString(data))
        case "efficiency":
            return efficiency.analyze(
                reader, view, analytics_pb2.EfficiencyRequest.FromString(data)
            )
        case "bottlenecks":
            return bottlenecks.analyze(
                reader, view, analytics_pb2.BottlenecksRequest.FromString(data)
            )
        case "forecast":
            capacities, budgets, prices, unlisted = inputs
            request = analytics_pb2.ForecastRequest.FromString(data)
            others = [BudgetBalance(*each) for each in unlisted]
            return forecast.analyze(
                reader, view, request, capacities, *_budgets(budgets, prices), others
            )
        case "cost":
            return _price(
                reader, view, analytics_pb2.CostRequest.FromString(data), unpack_prices(*inputs)
            )
        case _:
            raise AssertionError(name)


def _price(
    reader: Reader, view: View, request: analytics_pb2.CostRequest, prices: PricesSet
) -> analytics_pb2.CostResponse:
    """Resolve the month and days here, because they depend on the host's time zone database."""
    zone = request.timezone or billing_zone(prices)
    if request.month:
        request.from_ms, request.until_ms = month_bounds(request.month, zone, reader.now_ms)
    last_ms = min(request.until_ms - 1, reader.now_ms) if request.until_ms else reader.now_ms
    request.timezone = request.timezone or zone_at(prices, last_ms) or "UTC"
    if request.line_step_ms:
        return invoices.itemize(reader, view, request, prices)
    return cost.analyze(reader, view, request, prices, list_days=partial(list_days, zone))
