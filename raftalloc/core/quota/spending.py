"""Work out how much allocations and API calls spend of each budget.

A quota's budget on a resource kind takes its rate from the quota's usage. Cost budgets and workflow
budgets are tallied instead: each allocation adds its own load.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.accounting.billing import (
    COSTED,
    TOKEN_DIMENSIONS,
    CallsBilled,
)
from raftalloc.core.model.accounting.pricing import ResourcePrices, price_class, weigh
from raftalloc.core.model.quotas.periods import COST, TOKENS, budget_unit
from raftalloc.core.model.quotas.quota_spec import SECOND_MS, qualify_workflow
from raftalloc.core.model.throttling.throttle import REQUESTS
from raftalloc.core.state.allocations.table import Part
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.quotas.tenancy import allocation_tenant, in_tenant, tenant_of
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.meters import Payer, Tariff, Weights

TARIFFS_MAX: Final = 16_384
_TOKEN_WEIGHTS: Final = dict.fromkeys((*TOKEN_DIMENSIONS, *COSTED), SECOND_MS)


# Allocations


class Spender(NamedTuple):
    """The names that select an allocation's accounts. Only workflow budgets need the workflow and tenant.

    `prepaid` has its `prepaid_columns`.
    """

    quota: int
    workflow_id: str = ""
    tenant: str = ""
    prepaid: tuple[int, ...] = ()


def prepaid_columns(state: State, row: int) -> tuple[int, ...]:
    """Return the kinds of a draw that the cost budgets of quotas pay for through its reservation."""
    reservations = state.reservations.by_id
    if not (reservations and state.rules.reservations_spend):
        return ()
    reservation = reservations.get(state.allocations.get(row, "reservation_id"))
    return tuple(map(state.kinds.column, reservation.remaining)) if reservation else ()


def unpaid_parts(parts: Sequence[Part], prepaid: tuple[int, ...]) -> Sequence[Part]:
    return [part for part in parts if part[0] not in prepaid] if prepaid else parts


def covered_kinds(state: State, kind: str) -> list[str]:
    """Return the resource kinds that a budget or a limit of `kind` counts."""
    columns = state.budgets.covered_columns.get(state.kinds.column(kind), ())
    return [state.kinds.names[column] for column in columns] or [kind]


def has_tallies(state: State, quota: int) -> bool:
    """Return whether a quota has a cost budget or a workflow budget."""
    budgets = state.budgets
    return quota in budgets.workflows or any(
        each.budget.kind == COST for each in budgets.by_row.get(quota, ())
    )


def tenant_accounts(
    state: State, chain: Iterable[int], workflow_id: str, tenant: str
) -> Iterator[tuple[int, str, list[Account]]]:
    """Like `Budgets.covering`, but a quota outside a tenant keeps that tenant's workflows apart."""
    budgets = state.budgets
    if not (tenant and budgets.workflows):
        yield from budgets.covering(chain, workflow_id)
        return
    qualified = qualify_workflow(workflow_id, tenant)
    for row in chain:
        is_own = in_tenant(state, tenant, state.quotas.names[row])
        yield from budgets.covering((row,), workflow_id if is_own else qualified)


def allocation_accounts(
    state: State, chain: Iterable[int], row: int
) -> Iterator[tuple[int, str, list[Account]]]:
    tenant = allocation_tenant(state, row) if state.budgets.workflows else ""
    return tenant_accounts(state, chain, allocation_workflow(state, row), tenant)


def allocation_spender(state: State, row: int) -> Spender:
    quota = state.allocations.get(row, "quota")
    prepaid = prepaid_columns(state, row)
    if not state.budgets.workflows:
        return Spender(quota, "", "", prepaid)
    return Spender(quota, allocation_workflow(state, row), allocation_tenant(state, row), prepaid)


def spender_accounts(state: State, spender: Spender) -> Iterator[tuple[int, str, list[Account]]]:
    """Yield the accounts of a spender, like `tenant_accounts`."""
    quota, workflow_id, tenant, _ = spender
    return tenant_accounts(state, state.quotas.chain(quota), workflow_id, tenant)


def allocation_workflow(state: State, row: int) -> str:
    return state.strings.text(state.allocations.get(row, "workflow"))


def allocation_load(state: State, row: int, account: Account) -> int:
    """Return an allocation's amount of a budget's kind, or its scaled cost per millisecond."""
    return load_of(state, state.allocations.parts(row), account, prepaid_columns(state, row))


def load_of(state: State, parts: Sequence[Part], account: Account, prepaid: tuple[int, ...]) -> int:
    if account.budget.kind != COST:
        columns = state.budgets.columns_of(account)
        return sum(amount for column, amount, _ in parts if column in columns)
    if prepaid and account.pays_for_windows:
        parts = unpaid_parts(parts, prepaid)
    return cost_load(state, parts, state.budgets.prices.resources)


def cost_load(state: State, parts: Sequence[Part], prices: ResourcePrices) -> int:
    """Return the scaled cost per millisecond of amounts on their suppliers."""
    cost_of = prices.scaled_cost
    load = 0
    previous, label = -1, ""
    for column, amount, supplier in parts:
        if supplier != previous:  # Most allocations have one supplier.
            previous, label = supplier, supplier_price_class(state, supplier)
        load += cost_of(state.kinds.names[column], label, amount)
    return load


def supplier_price_class(state: State, row: int) -> str:
    registered = state.fleet.registered[row]
    return price_class(registered.attributes, registered.devices) if registered else ""


def subtree_allocations(state: State, quota: int) -> Column:
    """Return the rows of the allocations under a quota, ordered by ID. O(live allocations)."""
    if not state.quotas.allocations[quota]:
        return np.zeros(0, np.int64)
    subtree = [quota]
    for row in subtree:
        subtree += state.quotas.child_rows.get(row, ())
    live = state.allocations.live_rows()
    columns = state.allocations.table.columns
    work.spend(20 + len(live) // 50)
    rows = live[np.isin(columns["quota"][live], subtree)]
    ordered: Column = rows[np.argsort(columns["id"][rows], kind="stable")]
    return ordered


def subtree_load(state: State, quota: int, kind: str) -> int:
    """Return the load that allocations would put on a quota's budget of `kind`. O(live allocations) for cost."""
    if kind != COST:
        columns = map(state.kinds.column, covered_kinds(state, kind))
        return sum(state.quotas.used.item(quota, column) for column in columns if column >= 0)
    prices = state.budgets.prices.resources
    rows = work.counted(state.charged_rows(subtree_allocations(state, quota)).tolist(), 15)
    unpaid = (
        unpaid_parts(state.allocations.parts(row), prepaid_columns(state, row)) for row in rows
    )
    return sum(cost_load(state, parts, prices) for parts in unpaid)


def count_loads(state: State, quota: int, reserved: int) -> dict[str, list[int]]:
    """Sum the loads of a quota's accounts, under "", and of its workflows' accounts.

    `reserved` is the load of its reservations.
    """
    budgets = state.budgets
    loads = {
        name: [0] * len(budgets.stored(quota, name))
        for name in ("", *budgets.workflows.get(quota, ()))
    }
    loads[""] = [reserved * each.pays_for_windows for each in budgets.stored(quota)]
    for row in work.counted(state.charged_rows(subtree_allocations(state, quota)).tolist(), 15):
        prepaid = prepaid_columns(state, row)
        for _, workflow, accounts in allocation_accounts(state, (quota,), row):
            sums = loads.setdefault(workflow, [0] * len(accounts))
            parts = state.allocations.parts(row)
            for position, account in enumerate(accounts):
                if is_tallied(workflow, account):
                    sums[position] += load_of(state, parts, account, prepaid)
    return loads


def is_tallied(workflow: str, account: Account) -> bool:
    return bool(workflow) or account.budget.kind == COST


# API calls


def call_tariffs(state: State, meter: CallsBilled) -> list[Tariff]:
    """Return the budgets that a holder's calls spend, from the leaf up."""
    if not state.budgets.by_row:
        return []
    cache = state.meters.tariffs
    payer = (
        meter.name,
        meter.principal,
        meter.model,
        meter.agent_type,
        meter.workflow,
        meter.allocated,
    )
    if payer not in cache:
        if len(cache) >= TARIFFS_MAX:
            cache.clear()
        cache[payer] = find_tariffs(state, payer)
    return cache[payer]


def find_tariffs(state: State, payer: Payer) -> list[Tariff]:
    """A cost budget is always listed, with no weights if the model is free or has no price."""
    name, principal, model, agent_type, workflow_id, allocated = payer
    by_kind: dict[str, Weights] = {
        COST: state.budgets.prices.of_calls(name, model),
        TOKENS: _TOKEN_WEIGHTS,
        f"{TOKENS}.{name}": _TOKEN_WEIGHTS,
    }
    for kind in () if allocated else request_kinds(state, name):
        by_kind[kind] = {REQUESTS: budget_unit(kind)[0] * SECOND_MS}
    chain = state.quotas.chain(state.quotas.charged_row(agent_type))
    tenant = tenant_of(state, principal, agent_type) if state.budgets.workflows else ""
    tariffs = []
    for quota, workflow, accounts in tenant_accounts(state, chain, workflow_id, tenant):
        kinds = [each.budget.kind for each in accounts if each.budget.kind in by_kind]
        if kinds:
            tariffs.append(Tariff(quota, workflow, {kind: by_kind[kind] for kind in kinds}))
    return tariffs


def request_kinds(state: State, name: str) -> list[str]:
    """Return the resource kinds whose allocations would draw from the limit `name`."""
    kinds = [f"api_quota.{name}", f"query_capacity.{name}"]
    supplier = name.removesuffix(".query_capacity")
    if (row := state.fleet.row(supplier)) >= 0:
        for kind in ("api_quota", "query_capacity")[supplier != name :]:
            if state.fleet.matrix.capacity.item(row, state.kinds.column(kind)):
                return [*kinds, kind]
    if not state.rules.kinds_cover_subtypes:
        return kinds
    is_query = supplier != name or state.kinds.column(f"query_capacity.{name}") >= 0
    return [*kinds, "query_capacity" if is_query else "api_quota"]


def held_for_calls(state: State, quota: int, workflow: str, kind: str) -> int:
    """Return the unit-ms of a budget that are held for calls."""
    if state.meters.held is None:
        state.meters.held = count_holds(state)
    return state.meters.held.get((quota, workflow, kind), 0)


def count_holds(state: State) -> dict[tuple[int, str, str], int]:
    totals: dict[tuple[int, str, str], int] = {}
    for meter in work.counted(state.meters.active.values(), 10):
        add_hold(state, totals, meter, +1)
    return totals


def add_hold(
    state: State, totals: dict[tuple[int, str, str], int], meter: CallsBilled, sign: int
) -> None:
    for quota, workflow, by_kind in call_tariffs(state, meter) if meter.held else ():
        for kind, weights in by_kind.items():
            key = quota, workflow, kind
            if total := totals.pop(key, 0) + sign * weigh(weights, meter.held):
                totals[key] = total
