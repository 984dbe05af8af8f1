"""Say at which prices a cost budget has refused a request, if they are not the obvious ones."""

from raftalloc.core.model.accounting.pricing import split_price_class
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quotas.calendars import format_utc
from raftalloc.core.model.resources.gpu_models import covers
from raftalloc.core.quota import request_costs
from raftalloc.core.scheduler.feasibility import end_time_ms, find_candidates, known_options
from raftalloc.core.state.root import State


def describe_price(state: State, queued: Queued) -> str:
    """Return a clause such as `that is the price on H100, the dearest that it could get`, or ""."""
    demands = [demand for _, demand in known_options(state, queued)]
    if not (demands and state.rules.reachable_prices):
        return ""
    demand = demands[0]
    candidates = find_candidates(state, demand)
    table = state.budgets.prices
    until_ms = end_time_ms(state, queued)
    quotes = [
        (
            from_ms,
            prices,
            request_costs.dearest_parts(state, prices, demand.parts, candidates),
        )
        for from_ms, prices in [(0, table.resources), *table.scheduled]
        if not from_ms or from_ms < until_ms
    ]
    from_ms, prices, parts = max(quotes, key=lambda each: request_costs.total_load(*each[1:]))
    classes = {
        name: None
        for kind, label, _ in parts
        for _, matched in prices.matches(kind, label)
        for name in _class_names(label)
        if matched and covers(matched, name)
    }
    clauses = [f"scheduled from {format_utc(from_ms)}"] if from_ms else []
    if classes:
        clauses.append(f"of {' and '.join(classes)}, the dearest that the request could get")
    return f"that is at the price {', '.join(reversed(clauses))}" if clauses else ""


def _class_names(label: str) -> tuple[str, ...]:
    node_class, models = split_price_class(label)
    return node_class, *models
