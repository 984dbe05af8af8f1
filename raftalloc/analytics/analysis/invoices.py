"""Price usage by quota and model for the exports, exactly as the cost report does."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftalloc.analytics.analysis.cost import DEFAULT_PERIOD_MS, Pricing
from raftalloc.analytics.analysis.history import History, View, unit_hours
from raftalloc.analytics.rollups.bills import (
    BILL_DIMENSIONS,
    BILL_MEASURES,
    bills_to_proto,
    collect_bills,
)
from raftalloc.analytics.rollups.measures import AGENT_TYPE, KIND, PATH, POOL, PRICE_CLASS, TEAM
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.accounting.costs import PricesSet
from raftalloc.core.model.accounting.price_history import effective_times
from raftalloc.core.model.accounting.pricing import PriceTable, split_price_class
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
        totals = part.totals(BILL_MEASURES, (PATH, *LINE_DIMENSIONS))
        # Any caller can create an implicit quota, so those are not told apart.
        rows = (
            ((DEFAULT, DEFAULT, *rest) if DEFAULT in path else (team, quota, *rest), values)
            for (path, team, quota, *rest), values in totals.items()
        )
        for key, line in price_lines(rows, PriceTable(prices, at_ms)):
            lines[key].add(line)
    for key in sorted(lines, key=lambda key: -lines[key].cost)[MONTH_LINES_MAX:]:
        lines[(OTHER,) * len(key)].add(lines.pop(key))
    return lines


def itemize(
    reader: Reader, view: View, request: analytics_pb2.CostRequest, prices: PricesSet
) -> analytics_pb2.CostResponse:
    """Return the lines of each step. A step in which a price changes still has one of each."""
    history = History.for_request(reader, view, request, DEFAULT_PERIOD_MS)
    step_ms = request.line_step_ms
    calls: dict[tuple[int, LineKey], Line] = defaultdict(Line)
    resources: dict[tuple[int, LineKey], analytics_pb2.CostLine] = {}
    for at_ms, part in history.split(effective_times(prices)):
        table = PriceTable(prices, at_ms)
        by_step = defaultdict(list)
        for row in part.rows(BILL_MEASURES, LINE_DIMENSIONS, step_ms):
            by_step[row.start_ms // step_ms].append((row.group, row.values))
        for step, rows in by_step.items():
            for key, line in price_lines(rows, table):
                calls[step, key].add(line)
        _add_resources(resources, part, Pricing(table, defaultdict(float)), step_ms)
    api_lines = [
        analytics_pb2.CostLine(
            start_ms=step * step_ms,
            team=team,
            agent_type=quota,
            provider=provider,
            model=model,
            usage=line.usage,
            cost=line.cost,
            estimated=line.estimated_cost,
            incomplete=line.is_incomplete,
        )
        for (step, (team, quota, provider, model)), line in calls.items()
    ]
    return analytics_pb2.CostResponse(
        period=history.period(),
        currency=prices.currency,
        lines=[*resources.values(), *api_lines],
        warnings=history.warnings(),
    )


def _add_resources(
    lines: dict[tuple[int, LineKey], analytics_pb2.CostLine],
    history: History,
    pricing: Pricing,
    step_ms: int,
) -> None:
    by = (TEAM, AGENT_TYPE, POOL, KIND, PRICE_CLASS)
    for row in history.rows(("allocated", "reserved"), by, step_ms):
        *group, label = row.group
        node_class, models = split_price_class(label)
        key = (*group, node_class, "+".join(dict.fromkeys(models)))
        step = row.start_ms // step_ms
        line = lines.setdefault((step, key), analytics_pb2.CostLine(start_ms=step * step_ms))
        line.team, line.agent_type, line.pool, line.kind, line.node_class, line.gpu_model = key
        unit_ms = sum(row.values)
        line.unit_hours += unit_hours(line.kind, unit_ms)
        line.cost += pricing.resource(line.kind, label, unit_ms)
        line.incomplete |= not pricing.has_rate(line.kind, label)
