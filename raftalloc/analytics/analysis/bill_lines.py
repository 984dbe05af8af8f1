"""Split a cost report into a line for each quota and item, in exact integers."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.analytics.analysis.history import Group, History
from raftalloc.analytics.rollups.bills import BILL_DIMENSIONS, BILL_MEASURES, Bill, collect_bills
from raftalloc.analytics.rollups.measures import AGENT_TYPE, HOUR_MS, KIND, PRICE_CLASS, TEAM
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.accounting.billing import (
    COST_NANOS,
    COSTED,
    UNMETERED,
    UNMETERED_REQUESTS,
)
from raftalloc.core.model.accounting.pricing import SCALED_PER_PICO, split_price_class
from raftalloc.core.model.quantities import GPU, base_kind, display_unit, unit_scale
from raftalloc.core.model.quotas.periods import TOKENS
from raftalloc.core.model.throttling.throttle import REQUESTS
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftalloc.analytics.analysis.cost import Pricing

BILL_LINES_MAX: Final = 100_000
REPORTED_COST: Final = "reported_cost"
_CREDIT: Final = "_credit"
_PLACES: Final = 12
_ONE: Final[int] = 10**_PLACES


class _Item(NamedTuple):
    """A resource, with its class and GPU model, or else a dimension of a model's bill."""

    provider: str
    model: str
    name: str
    node_class: str = ""
    is_unpriced: bool = False


@dataclass(slots=True)
class _Sum:
    """A resource counts unit-milliseconds and `scaled_cost`. A call counts tokens or requests, and 10^-12."""

    quantity: int = 0
    cost: int = 0


type _Charge = tuple[_Item, int, int]
"""An item, and the fields of a `_Sum`."""


def add_lines(
    report: analytics_pb2.CostResponse,
    parts: Iterable[tuple[History, Pricing]],
    filters: Mapping[str, Group],
) -> None:
    """Add the lines to a report, and make its total their sum. Raises InvalidRequest."""
    sums: dict[tuple[str, str, _Item], _Sum] = defaultdict(_Sum)
    for part, pricing in parts:
        for team, quota, (item, quantity, cost) in _list_charges(part, pricing, filters):
            if quantity or cost:
                found = sums[team, quota, item]
                found.quantity += quantity
                found.cost += cost
        if len(sums) > BILL_LINES_MAX:
            problem = f"the bill has more than {BILL_LINES_MAX:,} lines"
            raise InvalidRequest("lines", problem, "select a quota or a shorter period")
    total = 0
    for (team, quota, item), found in sorted(sums.items()):
        line = report.lines.add(team=team, agent_type=quota, incomplete=item.is_unpriced)
        describe = _describe_calls if item.provider else _describe_resource
        quantity, picos = describe(line, item, found)
        line.quantity = _format_decimal(quantity, least_places=0)
        line.amount = _format_decimal(picos, least_places=2)
        line.cost = picos / _ONE
        line.note = _explain(item)
        total += picos
    report.total = total / _ONE


def _list_charges(
    history: History, pricing: Pricing, filters: Mapping[str, Group]
) -> Iterator[tuple[str, str, _Charge]]:
    by = (TEAM, AGENT_TYPE, KIND, PRICE_CLASS)
    usage = history.totals(("allocated", "reserved"), by, **filters)
    for (team, quota, kind, label), values in usage.items():
        node_class, models = split_price_class(label)
        model = "+".join(dict.fromkeys(models)) if base_kind(kind) == GPU else ""
        item = _Item("", model, kind, node_class, not pricing.has_rate(kind, label))
        unit_ms = sum(values)
        yield (
            team,
            quota,
            (item, unit_ms, pricing.table.resources.scaled_cost(kind, label, unit_ms)),
        )
    calls = history.totals(BILL_MEASURES, (TEAM, AGENT_TYPE, *BILL_DIMENSIONS), **filters)
    for (team, quota, provider, model), bill in collect_bills(calls.items()).items():
        for charge in _split_bill(pricing, provider, model, bill):
            yield team, quota, charge


def _split_bill(pricing: Pricing, provider: str, model: str, bill: Bill) -> Iterator[_Charge]:
    """Yield charges that add up to the bill's weighted sum."""
    weights = pricing.of_calls(provider, model)
    unpriced = pricing.find_gaps(provider, model, bill).unpriced
    for name, count in unpriced.items():
        yield _Item(provider, model, COSTED.get(name, name), is_unpriced=True), count, 0
    reported = _Item(provider, model, REPORTED_COST)
    for name, count in bill.counts.items():
        plain = COSTED.get(name, name)
        quantity = count - unpriced.get(name, 0)
        cost = weights.get(name, 0) * count
        if name == COST_NANOS:
            yield reported, 0, cost
        elif name in COSTED and COST_NANOS in weights:
            yield reported, quantity, 0
            if cost:  # The weight is the model's own price less the flat list price.
                own_cost = weights[plain] * count
                yield _Item(provider, model, plain), count, own_cost
                yield _Item(provider, model, plain + _CREDIT), -count, cost - own_cost
        elif name != UNMETERED_REQUESTS:
            yield _Item(provider, model, plain), quantity, cost


def _describe_resource(line: analytics_pb2.CostLine, item: _Item, found: _Sum) -> tuple[int, int]:
    """Name a line, and return its quantity and amount in units of 10^-12."""
    line.kind, line.node_class, line.gpu_model = item.name, item.node_class, item.model
    line.item = f"{item.name}:{item.node_class}" if item.node_class else item.name
    line.unit = f"{display_unit(item.name)} x h"
    hours = _divide(found.quantity * _ONE, unit_scale(item.name) * HOUR_MS)
    return hours, _divide(found.cost, SCALED_PER_PICO)


def _divide(dividend: int, divisor: int) -> int:
    """Round a quotient half to even."""
    quotient, rest = divmod(dividend, divisor)
    return quotient + (2 * rest + quotient % 2 > divisor)


def _describe_calls(line: analytics_pb2.CostLine, item: _Item, found: _Sum) -> tuple[int, int]:
    """Name a line, and return its quantity and amount in units of 10^-12."""
    line.provider, line.model = item.provider, item.model
    line.item = f"{item.provider}:{item.name}"
    line.unit = REQUESTS if item.name in (REQUESTS, UNMETERED) else TOKENS
    return found.quantity * _ONE, found.cost


def _explain(item: _Item) -> str:
    if item.provider and item.name == UNMETERED:
        return "no usage reported, so the cost is unknown"
    if item.is_unpriced:
        return "no price"
    if item.provider and item.name == REPORTED_COST:
        return "the calls' own cost, less any discount"
    if item.provider and item.name.endswith(_CREDIT):
        return f"taken off {REPORTED_COST} at the flat list price"
    return ""


def _format_decimal(picos: int, *, least_places: int) -> str:
    whole, rest = divmod(abs(picos), _ONE)
    digits = f"{rest:0{_PLACES}}".rstrip("0").ljust(least_places, "0")
    return f"{'-' * (picos < 0)}{whole}.{digits}".removesuffix(".")
