"""Price a request as rules 12 did: at the current prices, each kind on any node that matches."""

from raftalloc.core import work
from raftalloc.core.model.quantities import NODE
from raftalloc.core.quota.request_costs import (
    ANY_NODE,
    Amounts,
    Candidates,
    price_class_rows,
    priced_parts,
    to_cost,
)
from raftalloc.core.quota.spending import supplier_price_class
from raftalloc.core.state.root import State


def highest_cost(state: State, parts: Amounts, member_ms: int, candidates: Candidates) -> int:
    """Return the cost on the dearest of the candidates, which is never below `least_cost`."""
    prices = state.budgets.prices.resources
    total = 0
    is_priced = False
    for column, amount in priced_parts(state, parts):
        kind = state.kinds.names[column]
        low, high = prices.cost_range(kind)
        labels = _price_classes(state, column, candidates) if low < high else ()
        total += amount * max([low, *(prices.scaled_cost(kind, label, 1) for label in labels)])
        is_priced |= bool(high and amount)
    return max(1, to_cost(total, member_ms)) if is_priced else 0


def _price_classes(state: State, column: int, candidates: Candidates) -> list[str]:
    """Return the price classes of the candidates, or of the providers, that offer a kind."""
    if state.kinds.scope(state.kinds.names[column]) != NODE:
        candidates = ANY_NODE
    if candidates.node >= 0:
        return [supplier_price_class(state, candidates.node)]
    fleet = state.fleet
    offers = fleet.matrix.capacity[:, column] > 0
    if fit := candidates.fit:
        offers &= fleet.constraint_mask(fit.constraints)
        if fit.gpu:
            offers &= fleet.model_mask(*fit.cards).any(axis=1)
    classes = work.counted(price_class_rows(state).items(), 3)
    return [label for label, rows in classes if offers[rows].any()]
