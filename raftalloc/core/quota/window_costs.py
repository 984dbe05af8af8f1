"""Work out what reservations spend and commit, with the rule `reservations_spend`.

The cost budgets of a reservation's quotas pay for its reserved kinds, drawn or not, at the prices of the
suppliers that hold them. So a draw adds only its other kinds to those budgets. See `spending.prepaid_columns`.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from raftalloc.core import work
from raftalloc.core.model.accounting.pricing import price_class
from raftalloc.core.model.quantities import Vector
from raftalloc.core.quota.request_costs import PricedPart, total_load
from raftalloc.core.quota.spending import supplier_price_class
from raftalloc.core.state.quotas.rises import Rise
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


class WindowCost(NamedTuple):
    """A reservation's present load, and what it has committed above that. An end of 0 means none."""

    load: int
    start_ms: int
    end_ms: int
    rises: list[Rise]


def is_paying(state: State, agent_type: str) -> bool:
    """Return whether a cost budget may have to pay for the reservations of an agent type."""
    cost_rows = state.budgets.cost_rows
    if not (cost_rows and state.rules.reservations_spend):
        return False
    return not cost_rows.keys().isdisjoint(state.quotas.chain(state.quotas.charged_row(agent_type)))


def priced_parts(
    state: State, demand: Vector, suppliers: Sequence[str], missing: dict[str, str]
) -> list[PricedPart]:
    """Return amounts with the price classes of their suppliers, or else those in `missing`."""
    return [
        (kind, class_of(state, supplier) if supplier else missing.get(kind, ""), amount)
        for (kind, amount), supplier in zip(demand, suppliers, strict=True)
    ]


def awaited_classes(
    state: State, pool_name: str, demand: Vector, suppliers: Sequence[str]
) -> dict[str, str]:
    """Return the price class of each kind that awaits a new node of an elastic pool."""
    pool = state.pools.by_name.get(pool_name)
    if pool is None:
        return {}
    label = price_class(pool.attributes, pool.devices)
    return {kind: label for (kind, _), each in zip(demand, suppliers, strict=True) if not each}


def class_of(state: State, supplier: str) -> str:
    return supplier_price_class(state, state.fleet.row(supplier))


def booked_parts(state: State, reservation: Reservation) -> list[PricedPart]:
    """Return what a reservation costs once all of it is on its suppliers."""
    booking = reservation.event
    return priced_parts(state, booking.demand, booking.suppliers, reservation.missing_classes)


def billed_parts(state: State, reservation: Reservation) -> list[PricedPart]:
    """Return what a reservation is billed for now, with its draws. Amounts without a supplier are free."""
    if not reservation.open:
        return []
    booking = reservation.event
    amounts = dict(booking.demand)
    parts = []
    for (column, row), amount in reservation.left_behind.items():
        kind = state.kinds.names[column]
        amounts[kind] -= amount
        parts.append((kind, supplier_price_class(state, row), amount))
    for (kind, amount), supplier in zip(amounts.items(), booking.suppliers, strict=True):
        if supplier:
            parts.append((kind, class_of(state, supplier), amount))
    return parts


def window_cost(state: State, reservation: Reservation) -> WindowCost:
    booking = reservation.event
    billed = billed_parts(state, reservation)
    load = total_load(state.budgets.prices.resources, billed)
    from_ms = max(booking.start_ms, reservation.repriced_ms)
    choices = billed, booked_parts(state, reservation)
    rises = rises_of(state, choices, from_ms, booking.end_ms, above=load)
    return WindowCost(load, booking.start_ms, booking.end_ms, rises)


def rises_of(
    state: State,
    choices: Sequence[Sequence[PricedPart]],
    from_ms: int,
    until_ms: int,
    *,
    above: int = 0,
) -> list[Rise]:
    """Return the steps by which the dearest choice's load rises above a load, during a span of time.

    As for an allocation, a price cut within the span frees nothing until it takes effect.
    """
    table = state.budgets.prices
    tables = {from_ms: table.resources} if from_ms < until_ms else {}
    for at_ms, prices in work.counted(table.scheduled if tables else (), 5):
        if at_ms < until_ms:
            tables[max(at_ms, from_ms)] = prices
    rises = []
    for at_ms, prices in tables.items():
        load = max(total_load(prices, parts) for parts in choices)
        if load > above:
            rises.append(Rise(load - above, at_ms, until_ms))
            above = load
    return rises


def paid_by(state: State, quotas: Collection[int]) -> Iterator[tuple[list[int], Reservation]]:
    """Yield each reservation below some quotas, with those of them that it spends."""
    reservations = state.reservations
    if not (reservations.by_payer and state.rules.reservations_spend):
        return
    for agent_type in sorted(filter(reservations.by_payer.__contains__, _subtrees(state, quotas))):
        payers = [row for row in state.quotas.chain(state.quotas.row(agent_type)) if row in quotas]
        for reservation_id in work.counted(reservations.by_payer[agent_type], 3):
            yield payers, reservations.by_id[reservation_id]


def _subtrees(state: State, quotas: Collection[int]) -> dict[str, None]:
    """Return the names of some quotas and their descendants."""
    found: dict[str, None] = {}
    to_visit = [row for row in quotas if row >= 0]
    while to_visit:
        work.spend(1)
        row = to_visit.pop()
        if (name := state.quotas.names[row]) not in found:
            found[name] = None
            to_visit += state.quotas.child_rows.get(row, ())
    return found


def collect(state: State, quotas: Collection[int]) -> dict[int, list[WindowCost]]:
    """Return the costs of the reservations under those of some quotas that have a cost budget."""
    found: dict[int, list[WindowCost]] = {}
    with_cost = {row: None for row in quotas if row in state.budgets.cost_rows}
    for payers, reservation in work.counted(paid_by(state, with_cost), 20):
        cost = window_cost(state, reservation)
        for row in payers:
            found.setdefault(row, []).append(cost)
    return found


def subtree_load(state: State, quota: int) -> int:
    """Return the present load of the reservations under a quota."""
    prices = state.budgets.prices.resources
    reservations = work.counted(paid_by(state, (quota,)), 10)
    return sum(total_load(prices, billed_parts(state, each)) for _, each in reservations)
