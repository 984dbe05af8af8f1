"""Price API calls by quota and model for the exports, exactly as the cost report does."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftalloc.analytics.analysis.cost import Pricing
from raftalloc.analytics.analysis.history import History, View
from raftalloc.analytics.rollups.bills import (
    BILL_DIMENSIONS,
    BILL_MEASURES,
    bills_to_proto,
    collect_bills,
)
from raftalloc.analytics.rollups.measures import AGENT_TYPE, TEAM
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.costs import PricesSet
from raftalloc.core.model.pricing import PriceTable, effective_times
from raftalloc.core.state.quotas.tree import DEFAULT

LINE_DIMENSIONS: Final = (TEAM, AGENT_TYPE, *BILL_DIMENSIONS)
MONTH_LINES_MAX: Final = 500
OTHER: Final = "(other)"

LineKey = tuple[str, ...]
"""(team, quota, provider, model)."""


@dataclass(slots=True)
class Line:
    """One model's bill for one quota. `usage` and `cost` include the estimates."""

    usage: Counter[str] = field(default_factory=Counter)
    estimated_usage: Counter[str] = field(default_factory=Counter)
    cost: float = 0.0
    estimated_cost: float = 0.0
    is_incomplete: bool = False

    def add(self, other: Line) -> None:
        self.usage.update(other.usage)
        self.estimated_usage.update(other.estimated_usage)
        self.cost += other.cost
        self.estimated_cost += other.estimated_cost
        self.is_incomplete |= other.is_incomplete


def price_lines(
    rows: Iterable[tuple[Sequence[str], Sequence[int]]], prices: PriceTable
) -> Iterator[tuple[LineKey, Line]]:
    """Price rows of `BILL_MEASURES` that are grouped by `LINE_DIMENSIONS`."""
    by_payer = defaultdict(list)
    for (team, quota, *model), values in rows:
        by_payer[team, quota].append((model, values))
    pricing = Pricing(prices, defaultdict(float))
    for payer, own in by_payer.items():
        for (_, provider, name), bill in collect_bills(own).items():
            cost = analytics_pb2.GroupCost()
            pricing.add_bill(cost, provider, name, bill)
            line = Line(cost=cost.api, estimated_cost=cost.estimated, is_incomplete=cost.incomplete)
            for each in bills_to_proto({("", provider, name): bill}):
                line.usage[each.dimension] = each.count
                line.estimated_usage[each.dimension] = each.estimated
            yield (*payer, provider, name), line


def read_month(
    reader: Reader, from_ms: int, until_ms: int, prices: PricesSet
) -> dict[LineKey, Line]:
    """Return a period's costliest lines, and the sum of the others under the name `OTHER`."""
    lines: dict[LineKey, Line] = defaultdict(Line)
    history = History(reader, View(), from_ms, min(until_ms, reader.now_ms))
    for at_ms, part in history.split(effective_times(prices)):
        rows = part.totals(BILL_MEASURES, LINE_DIMENSIONS).items()
        for (team, quota, *model), line in price_lines(rows, PriceTable(prices, at_ms)):
            # Any caller can create an implicit quota, so those are not told apart.
            lines[team, DEFAULT if team == DEFAULT else quota, *model].add(line)
    for key in sorted(lines, key=lambda key: -lines[key].cost)[MONTH_LINES_MAX:]:
        lines[(OTHER,) * len(key)].add(lines.pop(key))
    return lines
