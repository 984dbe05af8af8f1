"""Check the budgets for an extension or a migration, as `checks.check_budgets` does for a grant."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.model.quotas.periods import COST
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.quota import checks, commitments, price_rises, spending
from raftalloc.core.quota.checks import Charge, KnownPrice
from raftalloc.core.quota.delegation import get_budget_token
from raftalloc.core.quota.request_costs import Candidates, price_class_rows
from raftalloc.core.state.allocations.table import Part
from raftalloc.core.state.quotas.tenancy import allocation_tenant
from raftalloc.core.state.root import State

_MOVE_FIELDS: Final = {"duration_ms": "to", "workflow_id": "to.workflow_id"}
"""The field of a migration's rejection, by that of a request's."""


def check_extension(state: State, row: int, extension_ms: int) -> Rejection | None:
    """Reject extra time that a budget cannot pay."""
    return _check(state, row, partial(_extension_charge, state, row, extension_ms))


def _extension_charge(
    state: State, row: int, extension_ms: int, prepaid: tuple[int, ...]
) -> Charge | None:
    get = state.allocations.get
    new_ends_ms = get(row, "ends_ms") + extension_ms
    # Charge the extra time as if it began now: only its length matters.
    charge = replace(
        _empty_charge(state, row, state.now_ms + extension_ms),
        extends_ms=get(row, "ends_ms") - get(row, "granted_ms"),
        extends_from_ms=get(row, "ends_ms") - state.now_ms,
    )
    if state.is_uncharged(row):
        return _replacement_extension_charge(state, row, charge, new_ends_ms, prepaid)
    parts = spending.unpaid_parts(state.allocations.parts(row), prepaid)
    return replace(
        charge,
        parts=tuple((kind, amount) for kind, amount, _ in parts),
        token=get_budget_token(state, row),
        candidates=Candidates(node=get(row, "node")),
        price=_price_until(state, parts, new_ends_ms) if state.rules.scheduled_prices else None,
    )


def _replacement_extension_charge(
    state: State, row: int, charge: Charge, new_ends_ms: int, prepaid: tuple[int, ...]
) -> Charge | None:
    """Return the cost of a dearer replacement. The original, which is extended too, answers for the rest."""
    if not state.rules.paid_migrations:
        return None
    original = spending.unpaid_parts(price_rises.original_parts(state, row), prepaid)
    replacement = spending.unpaid_parts(state.allocations.parts(row), prepaid)
    surcharge = price_rises.move_surcharge(state, original, replacement, new_ends_ms)
    if not surcharge:
        return None
    load, rise = _price_until(state, original, new_ends_ms)
    return replace(charge, price=KnownPrice(load + surcharge, rise + surcharge))


def check_move(
    state: State, row: int, replacement: Sequence[Part], members: int = 1
) -> Rejection | None:
    """Reject new suppliers whose higher price a budget cannot pay until the allocation's end.

    `members` is the number of like allocations that move together.
    """
    if not _may_cost_more(state, row):
        return None
    rejection = _check(state, row, partial(_move_charge, state, row, replacement, members))
    return rejection and replace(rejection, field=_MOVE_FIELDS[rejection.field])


def _move_charge(
    state: State, row: int, replacement: Sequence[Part], members: int, prepaid: tuple[int, ...]
) -> Charge | None:
    until_ms = commitments.allocation_term(state, row).committed_until(COST)
    original = spending.unpaid_parts(state.allocations.parts(row), prepaid)
    replacement = spending.unpaid_parts(replacement, prepaid)
    surcharge = price_rises.move_surcharge(state, original, replacement, until_ms)
    if not surcharge:
        return None
    price = KnownPrice(surcharge, surcharge)
    return replace(_empty_charge(state, row, until_ms), members=members, price=price)


def _check_node(state: State, row: int, node: int, members: int) -> Rejection | None:
    """Like `check_move`, for a move that keeps the allocation's providers."""
    source = state.allocations.get(row, "node")
    moved = [
        (kind, amount, node if supplier == source else supplier)
        for kind, amount, supplier in state.allocations.parts(row)
    ]
    return check_move(state, row, moved, members)


def affordable_nodes[Allowed: Mask | None](
    state: State, row: int, allowed_nodes: Allowed, members: int = 1
) -> Allowed | Mask:
    """Leave out the nodes to which an allocation cannot afford to move. None allows all."""
    if not _may_cost_more(state, row):
        return allowed_nodes
    classes = work.counted(price_class_rows(state).values(), 30)
    too_dear = [rows for rows in classes if _check_node(state, row, rows.item(0), members)]
    if not too_dear:
        return allowed_nodes
    mask = np.ones(len(state.fleet.is_node), np.bool_)
    mask[np.concatenate(too_dear)] = False
    return mask if allowed_nodes is None else mask & allowed_nodes


def _may_cost_more(state: State, row: int) -> bool:
    budgets = state.budgets
    if not (state.rules.paid_migrations and budgets.prices.has_classes):
        return False
    chain = state.quotas.chain(state.allocations.get(row, "quota"))
    return not budgets.cost_rows.keys().isdisjoint(chain)


def _price_until(state: State, parts: Sequence[Part], until_ms: int) -> KnownPrice:
    peak = price_rises.peak_load(state, parts, until_ms)
    return KnownPrice(peak, peak - spending.cost_load(state, parts, state.budgets.prices.resources))


def _empty_charge(state: State, row: int, until_ms: int) -> Charge:
    """Return a charge of nothing to an allocation's budgets. `_check` supplies its quota."""
    return Charge(
        agent_type="",
        agent_id="",
        parts=(),
        members=1,
        until_ms=until_ms,
        workflow_id=spending.allocation_workflow(state, row),
        tenant=allocation_tenant(state, row),
    )


def _check(
    state: State, row: int, build: Callable[[tuple[int, ...]], Charge | None]
) -> Rejection | None:
    """`build` returns the charge without some prepaid columns, or None if there is none."""
    charge = build(())
    if prepaid := spending.prepaid_columns(state, row):
        nothing = _empty_charge(state, row, 0)
        charge = replace(charge or nothing, unpaid=build(prepaid) or nothing)
    if charge is None:
        return None
    chain = list(state.quotas.chain(state.allocations.get(row, "quota")))
    shortfall = next(checks.check_budgets(state, charge, chain), None)
    return checks.to_rejection(state, shortfall) if shortfall else None
