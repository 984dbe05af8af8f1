"""Say what an edit of the price list does to past bills, and which past usage it leaves without a price."""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from raftalloc.analytics.analysis.cost import Pricing, price_groups_over_time
from raftalloc.analytics.analysis.history import History, View
from raftalloc.analytics.rollups.bills import BILL_DIMENSIONS, BILL_MEASURES, Bill, collect_bills
from raftalloc.analytics.rollups.measures import DAY_MS, KIND, PRICE_CLASS
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.accounting.costs import PricesSet
from raftalloc.core.model.accounting.pricing import PriceTable


class UnbilledUsage(NamedTuple):
    """Past usage without a price, which has one now.

    Attributes:
        cost: Its cost at the new prices.
        first_ms: The start of the first day with such usage.
        names: The (kind, node class) of each new price that covers it, and its (provider, model) pairs.
    """

    cost: float
    first_ms: int
    names: list[tuple[str, str]]


def total_since(reader: Reader, from_ms: int, prices: PricesSet) -> float:
    history = History(reader, View(), min(from_ms, reader.now_ms), reader.now_ms)
    groups = price_groups_over_time(history, analytics_pb2.CostRequest(by=KIND), prices)
    return sum(each.total for each in groups.values())


def find_unbilled(reader: Reader, from_ms: int, old: PriceTable, new: PriceTable) -> UnbilledUsage:
    """Add up the usage since a time that only the new prices cover."""
    history = History(reader, View(), min(from_ms, reader.now_ms), reader.now_ms)
    pricings = Pricing(old, defaultdict(float)), Pricing(new, defaultdict(float))
    costs = [each for each in _list_costs(history, *pricings) if each.cost > 0]
    first_ms = min((each.first_ms for each in costs), default=0)
    names = sorted({name for each in costs for name in each.names})
    return UnbilledUsage(sum(each.cost for each in costs), max(first_ms, from_ms), names)


def _list_costs(history: History, old: Pricing, new: Pricing) -> Iterator[UnbilledUsage]:
    for row in history.rows(("allocated", "reserved"), (KIND, PRICE_CLASS), DAY_MS):
        kind, label = row.group
        if not old.has_rate(kind, label):
            cost = new.resource(kind, label, sum(row.values))
            yield UnbilledUsage(cost, row.start_ms, list(new.matches(kind, label)))
    by_day = defaultdict(list)
    for row in history.rows(BILL_MEASURES, BILL_DIMENSIONS, DAY_MS):
        by_day[row.start_ms].append((row.group, row.values))
    for day_ms, rows in by_day.items():
        for (_, provider, model), bill in collect_bills(rows).items():
            before = _price_calls(old, provider, model, bill)
            if before.incomplete:
                cost = _price_calls(new, provider, model, bill).api - before.api
                yield UnbilledUsage(cost, day_ms, [(provider, model)])


def _price_calls(
    pricing: Pricing, provider: str, model: str, bill: Bill
) -> analytics_pb2.GroupCost:
    cost = analytics_pb2.GroupCost()
    pricing.add_bill(cost, provider, model, bill)
    return cost
