"""Bound the cost of a request before its suppliers are chosen.

A *load* is a scaled cost per millisecond. Costs are in the unit-seconds of a cost budget.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.accounting.pricing import SCALED_PER_PICO, ResourcePrices
from raftalloc.core.model.quantities import NODE
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.quota.spending import supplier_price_class
from raftalloc.core.state.fleet.fit import Fit
from raftalloc.core.state.root import State

_SCALE: Final = SCALED_PER_PICO * SECOND_MS
_CACHE_MAX: Final = 4_096

Amounts = Sequence[tuple[int, int]]
"""`(kind column, amount)` pairs."""
PricedPart = tuple[str, str, int]
"""(resource kind, price class, amount)."""


class Role(NamedTuple):
    """The members of a gang that are alike."""

    parts: tuple[tuple[int, int], ...]
    fit: Fit
    members: int


class Candidates(NamedTuple):
    """The suppliers that a request may get. The default allows any.

    Attributes:
        node: The fleet row, if the node is already known.
        roles: The roles of a gang whose members differ.
        new_classes: The price classes of the machines that elastic pools could order for the request.
            They count only if no present node could hold it.
    """

    fit: Fit | None = None
    node: int = -1
    roles: tuple[Role, ...] = ()
    new_classes: tuple[str, ...] = ()


ANY_NODE: Final = Candidates()


def to_cost(load: int, duration_ms: int) -> int:
    """Return what a load costs in a time, rounded up."""
    return -(-load * duration_ms // _SCALE)


def least_cost(state: State, parts: Iterable[tuple[int, int]], member_ms: int) -> int:
    """Return the cost on the cheapest node class; 0 only if the request is free."""
    prices = state.budgets.prices.resources
    lowest = highest = 0
    for column, amount in priced_parts(state, parts):
        kind = state.kinds.names[column]
        low, high = prices.cost_range(kind)
        if prices.has_rate(kind, "") or not state.rules.reachable_prices:
            lowest += low * amount  # Without a default price, some class may be free.
        highest += high * amount
    return max(1, lowest * member_ms // _SCALE) if highest else 0


def highest_load(state: State, parts: Amounts, candidates: Candidates, until_ms: int) -> int:
    """Return the load on the dearest of the candidates, at the highest prices from now to `until_ms`."""
    return max(
        total_load(prices, dearest_parts(state, prices, parts, candidates))
        for prices in state.budgets.prices.resources_until(until_ms)
    )


def total_load(prices: ResourcePrices, parts: Iterable[PricedPart]) -> int:
    return sum(prices.scaled_cost(*part) for part in parts)


def dearest_parts(
    state: State, prices: ResourcePrices, parts: Amounts, candidates: Candidates
) -> list[PricedPart]:
    """Return the amounts as the dearest of the candidates would supply them."""
    if candidates.roles:
        return [
            (kind, label, amount * role.members)
            for role in candidates.roles
            for kind, label, amount in dearest_parts(
                state, prices, role.parts, Candidates(role.fit)
            )
        ]
    names = state.kinds.names
    parts = priced_parts(state, parts)
    if not prices.has_classes:
        return [(names[column], "", amount) for column, amount in parts]
    # One node supplies all node kinds, but each other kind has a provider of its own.
    on_node = [part for part in parts if state.kinds.scope(names[part[0]]) == NODE]
    dearest: list[PricedPart] = []
    for together in (on_node, *([part] for part in parts if part not in on_node)):
        if together:
            columns = tuple(column for column, _ in together)
            labels = _price_classes(state, columns, candidates)
            if not labels and together is on_node:
                labels = candidates.new_classes
            choices = (
                [(names[column], label, amount) for column, amount in together] for label in labels
            )
            dearest += max(choices, key=lambda choice: total_load(prices, choice), default=[])
    return dearest


def priced_parts(state: State, parts: Iterable[tuple[int, int]]) -> Amounts:
    """Leave out the sums and GPU models, which only repeat the other parts."""
    if not (state.kinds.derived and state.rules.committed_budgets):
        return list(parts)
    return [part for part in parts if part[0] not in state.kinds.derived]


def price_class_rows(state: State) -> dict[str, Column]:
    """Return the fleet rows of each price class, in the order of the labels."""
    if state.caches.price_class_rows is None:
        rows_by_label: dict[str, list[int]] = {}
        for row in work.counted(state.fleet.rows_in_order(), 3):
            rows_by_label.setdefault(supplier_price_class(state, row), []).append(row)
        state.caches.price_class_rows = {
            label: np.array(rows_by_label[label], np.int64) for label in sorted(rows_by_label)
        }
    return state.caches.price_class_rows


def _price_classes(
    state: State, columns: tuple[int, ...], candidates: Candidates
) -> tuple[str, ...]:
    """Return the price classes of the candidates that offer all of some kinds."""
    is_node_kind = state.kinds.scope(state.kinds.names[columns[0]]) == NODE
    if is_node_kind and candidates.node >= 0:
        return (supplier_price_class(state, candidates.node),)
    cache = state.caches.price_classes
    key = columns, candidates.fit
    if key not in cache:
        if len(cache) >= _CACHE_MAX:
            cache.clear()
        offers = np.count_nonzero(state.fleet.matrix.capacity[:, columns], axis=1) == len(columns)
        if fit := candidates.fit:
            offers &= (
                _fitting_nodes(state, fit)
                if is_node_kind
                else state.fleet.access_mask(fit.admitted)
            )
        classes = work.counted(price_class_rows(state).items(), 3)
        cache[key] = tuple(label for label, rows in classes if offers[rows].any())
    return cache[key]


def _fitting_nodes(state: State, fit: Fit) -> Mask:
    fleet = state.fleet
    if not fit.node_parts:  # An external scheduler picks the node.
        return fleet.constraint_mask(fit.constraints)
    mask = fit.matching_nodes(fleet)
    rows = np.flatnonzero(mask)
    mask[rows] = fit.members_when_empty(fleet, rows) > 0
    return mask
