"""Bound the cost of a request before its node is chosen. Costs are in unit-seconds of a cost budget."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.accounting.pricing import SCALED_PER_PICO
from raftalloc.core.model.commands import Constraint
from raftalloc.core.model.quantities import NODE
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.quota.spending import supplier_price_class
from raftalloc.core.state.root import State

_SCALE: Final = SCALED_PER_PICO * SECOND_MS
_CACHE_MAX: Final = 4_096


class Candidates(NamedTuple):
    """The nodes that a request may get. The default allows any.

    Attributes:
        cards: The arguments of `Fleet.model_mask`, or nothing for a request without GPUs.
        node: The fleet row, if the node is already known.
    """

    constraints: tuple[Constraint, ...] = ()
    cards: tuple[tuple[str, ...], tuple[int, ...]] | None = None
    node: int = -1


ANY_NODE: Final = Candidates()


def least_cost(state: State, parts: Iterable[tuple[int, int]], member_ms: int) -> int:
    """Return the cost on the cheapest node class; 0 only if the request is free."""
    lowest = highest = 0
    for column, amount in _priced_parts(state, parts):
        low, high = state.budgets.prices.resources.cost_range(state.kinds.names[column])
        lowest += low * amount
        highest += high * amount
    return max(1, lowest * member_ms // _SCALE) if highest else 0


def highest_cost(
    state: State, parts: Iterable[tuple[int, int]], member_ms: int, candidates: Candidates
) -> int:
    """Return the cost on the dearest of the candidates, which is never below `least_cost`."""
    prices = state.budgets.prices.resources
    total = 0
    is_priced = False
    for column, amount in _priced_parts(state, parts):
        kind = state.kinds.names[column]
        low, high = prices.cost_range(kind)
        labels = _price_classes(state, column, candidates) if low < high else ()
        total += amount * max([low, *(prices.scaled_cost(kind, label, 1) for label in labels)])
        is_priced |= bool(high and amount)
    return max(1, -(-total * member_ms // _SCALE)) if is_priced else 0


def _priced_parts(state: State, parts: Iterable[tuple[int, int]]) -> Iterable[tuple[int, int]]:
    """Leave out the sums and GPU models, which only repeat the other parts."""
    if not (state.kinds.derived and state.rules.committed_budgets):
        return parts
    return [part for part in parts if part[0] not in state.kinds.derived]


def _price_classes(state: State, column: int, candidates: Candidates) -> tuple[str, ...]:
    """Return the price classes of the candidates, or of the providers, that offer a kind."""
    if state.kinds.scope(state.kinds.names[column]) != NODE:
        candidates = ANY_NODE
    if candidates.node >= 0:
        return (supplier_price_class(state, candidates.node),)
    cache = state.caches.price_classes
    if (column, candidates) not in cache:
        if len(cache) >= _CACHE_MAX:
            cache.clear()
        fleet = state.fleet
        offers = fleet.matrix.capacity[:, column] > 0
        offers &= fleet.constraint_mask(candidates.constraints)
        if candidates.cards:
            offers &= fleet.model_mask(*candidates.cards).any(axis=1)
        rows = work.counted(np.flatnonzero(offers).tolist(), 3)
        labels = dict.fromkeys(supplier_price_class(state, row) for row in rows)
        cache[column, candidates] = tuple(labels)
    return cache[column, candidates]
