"""Price usage with the stored price list, and find the largest savings."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

from raftalloc.analytics.analysis.bottlenecks import describe_amount
from raftalloc.analytics.analysis.efficiency import FINE_STEPS, suggest_sizes
from raftalloc.analytics.analysis.history import History, Reader, View, unit_hours
from raftalloc.analytics.rates import PICOS_PER_MICRO, SCALED_PER_MICRO, Rates
from raftalloc.analytics.rollups.measures import (
    AGENT_TYPE,
    DAY_MS,
    KIND,
    NODE_CLASS,
    OTHERS,
    PROVIDER,
)
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.quantities import display_unit, unit_scale
from raftalloc.core.model.throttle import REQUESTS

GROUPINGS: Final = ("team", "agent_type", "workflow", "pool", KIND)
DEFAULT_PERIOD_MS: Final = 30 * DAY_MS
GROUPS_MAX: Final = 1_000
SAVINGS_MAX: Final = 10
NO_GROUP: Final = "(none)"
_MILLION: Final = 1_000_000
_TOKENS: Final = "tokens"
_TOKEN_PARTS: Final = ("input_tokens", "output_tokens")


class _Pricing:
    """Converts usage to currency units, and collects the usage that has no price."""

    def __init__(self, prices: analytics_pb2.PriceList) -> None:
        self._rates = Rates(
            {
                (each.kind, each.node_class): each.micros_per_hour * PICOS_PER_MICRO
                + each.picos_per_hour
                for each in prices.rates
            }
        )
        self._token_prices: dict[str, dict[str, int]] = defaultdict(dict)
        for each in prices.token_rates:
            self._token_prices[each.provider][each.dimension] = each.micros_per_million
        self.unpriced: dict[tuple[str, str, str], float] = defaultdict(float)

    def resource(self, kind: str, node_class: str, unit_ms: int) -> float:
        return self._rates.scaled_cost(kind, node_class, unit_ms) / (SCALED_PER_MICRO * _MILLION)

    def has_rate(self, kind: str, node_class: str) -> bool:
        return self._rates.has_rate(kind, node_class)

    def check_resource(self, kind: str, node_class: str, unit_ms: int) -> bool:
        """Return whether usage has a price, and record it if not."""
        if not unit_ms or self.has_rate(kind, node_class):
            return True
        self.unpriced[kind, node_class, f"{display_unit(kind)} x h"] += unit_hours(kind, unit_ms)
        return False

    def api(self, provider: str, counts: Mapping[str, int]) -> tuple[float, bool]:
        """Return the cost of one provider's use, and whether all of it has a price.

        Callers report total tokens as well as their parts, so each token is counted only once.
        Requests need no price of their own if their tokens have one.
        """
        prices = self._token_prices[provider]
        parts = {name: counts.get(name, 0) for name in _TOKEN_PARTS}
        unsplit = max(0, counts.get(_TOKENS, 0) - sum(parts.values()))
        billed = {**parts, _TOKENS: unsplit}
        if _TOKENS in prices:
            billed = {_TOKENS: sum(billed.values())}
        if REQUESTS in prices or not (prices and any(billed.values())):
            billed[REQUESTS] = counts.get(REQUESTS, 0)
        missing = [name for name, count in billed.items() if count and name not in prices]
        for name in missing:
            self.unpriced[provider, name, name.rpartition("_")[2]] += billed[name]
        micros = sum(count * prices.get(name, 0) for name, count in billed.items())
        return micros / _MILLION**2, not missing


def analyze(
    reader: Reader,
    view: View,
    request: analytics_pb2.CostRequest,
    prices: analytics_pb2.PriceList,
) -> analytics_pb2.CostResponse:
    history = History.for_request(reader, view, request, DEFAULT_PERIOD_MS)
    pricing = _Pricing(prices)
    groups = _rank_groups(_price_groups(history, pricing, request.by))
    idle = history.totals(("idle",), (KIND, NODE_CLASS)) if view.has_fleet else {}
    idle_costs: dict[str, float] = defaultdict(float)
    unpriced_idle = set()
    for (kind, node_class), (unit_ms,) in idle.items():
        idle_costs[kind] += pricing.resource(kind, node_class, unit_ms)
        if not pricing.has_rate(kind, node_class):
            unpriced_idle.add(kind)
    savings = [*_usage_savings(history, pricing), *_idle_savings(history, idle_costs)]
    savings.sort(key=lambda each: (-each.amount, each.agent_type, each.kind))
    if not (prices.rates or prices.token_rates):
        history.warn("no prices are set; set them with `raftalloc price set`")
    elif unpriced_idle:
        kinds = ", ".join(sorted(unpriced_idle))
        history.warn(f"the idle cost leaves out capacity without a price: {kinds}")
    return analytics_pb2.CostResponse(
        period=history.period(),
        currency=prices.currency,
        groups=groups,
        total=sum(each.total for each in groups),
        idle=sum(idle_costs.values()),
        unpriced=[
            analytics_pb2.UnpricedUsage(name=name, detail=detail, amount=amount, unit=unit)
            for (name, detail, unit), amount in sorted(pricing.unpriced.items())
        ],
        savings=[each for each in savings[:SAVINGS_MAX] if each.amount > 0],
        warnings=history.warnings(),
    )


def _price_groups(
    history: History, pricing: _Pricing, by: str
) -> dict[str, analytics_pb2.GroupCost]:
    """Price each group. By kind, API use is grouped under its provider."""
    groups: dict[str, analytics_pb2.GroupCost] = defaultdict(analytics_pb2.GroupCost)
    owner = () if by == KIND else (by,)
    usage = history.totals(("allocated", "reserved"), (*owner, KIND, NODE_CLASS))
    for key, (allocated, reserved) in usage.items():
        cost, (kind, node_class) = groups[key[0]], key[-2:]
        cost.allocated += pricing.resource(kind, node_class, allocated)
        cost.reserved += pricing.resource(kind, node_class, reserved)
        cost.incomplete |= not pricing.check_resource(kind, node_class, allocated + reserved)
    calls: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    for key, (count,) in history.totals(("api_usage",), (*owner, PROVIDER, KIND)).items():
        calls[key[0], key[-2]][key[-1]] += count
    for (name, provider), counts in calls.items():
        amount, is_priced = pricing.api(provider, counts)
        groups[name].api += amount
        groups[name].incomplete |= not is_priced
    return groups


def _rank_groups(groups: Mapping[str, analytics_pb2.GroupCost]) -> list[analytics_pb2.GroupCost]:
    """Sort the groups by cost, and combine those beyond `GROUPS_MAX`."""
    for name, cost in groups.items():
        cost.group, cost.total = name or NO_GROUP, cost.allocated + cost.reserved + cost.api
    ranked = sorted(
        groups.values(), key=lambda each: (each.group == OTHERS, -each.total, each.group)
    )
    if len(ranked) > GROUPS_MAX:
        rest = ranked[GROUPS_MAX - 1 :]
        ranked[GROUPS_MAX - 1 :] = [
            analytics_pb2.GroupCost(
                group=OTHERS,
                allocated=sum(each.allocated for each in rest),
                reserved=sum(each.reserved for each in rest),
                api=sum(each.api for each in rest),
                total=sum(each.total for each in rest),
                incomplete=any(each.incomplete for each in rest),
            )
        ]
    return ranked


def _usage_savings(history: History, pricing: _Pricing) -> Iterator[analytics_pb2.Saving]:
    measures = ("reported_requested", "reserved", "lost_work")
    costs: dict[tuple[str, str], list[float]] = defaultdict(lambda: [0.0] * len(measures))
    usage = history.totals(measures, (AGENT_TYPE, KIND, NODE_CLASS))
    for (agent_type, kind, node_class), values in usage.items():
        for position, unit_ms in enumerate(values):
            costs[agent_type, kind][position] += pricing.resource(kind, node_class, unit_ms)
    for size in suggest_sizes(history):
        suggested, requested = (
            describe_amount(size.kind, each) for each in (size.suggested, size.requested)
        )
        yield analytics_pb2.Saving(
            reason="oversized",
            agent_type=size.agent_type,
            kind=size.kind,
            amount=costs[size.agent_type, size.kind][0] * (1 - size.suggested / size.requested),
            suggestion=f"request {suggested} instead of {requested} for {size.agent_type}",
        )
    for (agent_type, kind), (_, reserved, lost) in costs.items():
        yield analytics_pb2.Saving(
            reason="idle_reservation",
            agent_type=agent_type,
            kind=kind,
            amount=reserved,
            suggestion=f"reserve less {kind} for {agent_type}, or set an idle timeout",
        )
        yield analytics_pb2.Saving(
            reason="preemption",
            agent_type=agent_type,
            kind=kind,
            amount=lost,
            suggestion=f"checkpoint the {kind} work of {agent_type}, or raise its priority",
        )


def _idle_savings(history: History, costs: Mapping[str, float]) -> Iterator[analytics_pb2.Saving]:
    """Yield the whole units that no request used or waited for, even in the busiest step."""
    if not any(costs.values()):
        return
    step_ms = history.round_step_ms(FINE_STEPS)
    steps = history.steps(("idle", "pending", "capacity"), (KIND,), step_ms)
    for (kind,), (idle, pending, capacity) in steps.groups.items():
        exists, scale = capacity > 0, unit_scale(kind)
        lengths_ms = steps.lengths_ms[exists]
        spare = min((idle - pending)[exists] / lengths_ms // scale, default=0)
        if spare > 0:
            yield analytics_pb2.Saving(
                reason="idle_capacity",
                kind=kind,
                amount=costs.get(kind, 0) * spare * scale * lengths_ms.sum() / idle.sum(),
                suggestion=f"remove {describe_amount(kind, spare)} that stayed idle, or use an elastic pool",
            )
