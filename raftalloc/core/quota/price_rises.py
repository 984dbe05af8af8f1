"""Find the times from which a live allocation will cost more than it does now."""

from collections.abc import Collection, Sequence

from raftalloc.core import work
from raftalloc.core.model.quotas.periods import COST
from raftalloc.core.quota import commitments, spending
from raftalloc.core.state.allocations.table import Part
from raftalloc.core.state.quotas.rises import Rise
from raftalloc.core.state.root import State


def peak_load(state: State, parts: Sequence[Part], until_ms: int) -> int:
    """Return the load of amounts on their suppliers, at the highest prices from now to `until_ms`."""
    during = state.budgets.prices.resources_until(until_ms)
    return max(spending.cost_load(state, parts, prices) for prices in during)


def move_surcharge(
    state: State, original: Sequence[Part], replacement: Sequence[Part], until_ms: int
) -> int:
    """Return the most by which a replacement's load exceeds its original's, from now to `until_ms`."""
    differences = (
        spending.cost_load(state, replacement, prices) - spending.cost_load(state, original, prices)
        for prices in state.budgets.prices.resources_until(until_ms)
    )
    return max(0, *differences)


def original_parts(state: State, replacement: int) -> list[Part]:
    allocations = state.allocations
    return allocations.parts(allocations.row(allocations.get(replacement, "replaces")))


def scheduled_rises(state: State, parts: Sequence[Part], term: commitments.Term) -> list[Rise]:
    """Return a rise for each scheduled price within a run that is higher than all before it."""
    table = state.budgets.prices
    if not (table.until_ms and state.rules.scheduled_prices):
        return []
    rises = []
    ends_ms = term.committed_until(COST)
    highest = spending.cost_load(state, parts, table.resources)
    for from_ms, prices in work.counted(table.scheduled, 5):
        if from_ms >= ends_ms:
            break
        load = spending.cost_load(state, parts, prices)
        if load > highest:
            rises.append(Rise(load - highest, from_ms, ends_ms))
            highest = load
    return rises


def allocation_rises(state: State, row: int, prepaid: tuple[int, ...]) -> list[Rise]:
    """Return an allocation's scheduled rises or, for a migration's replacement, its surcharge.

    The kinds in `prepaid` are left out.
    """
    parts = spending.unpaid_parts(state.allocations.parts(row), prepaid)
    term = commitments.allocation_term(state, row)
    if not state.is_uncharged(row):
        return scheduled_rises(state, parts, term)
    ends_ms = term.committed_until(COST)
    if not (ends_ms and state.rules.paid_migrations):
        return []
    original = spending.unpaid_parts(original_parts(state, row), prepaid)
    surcharge = move_surcharge(state, original, parts, ends_ms)
    return [Rise(surcharge, term.granted_ms, ends_ms)] if surcharge else []


def collect(state: State, quotas: Collection[int]) -> dict[tuple[int, str], list[Rise]]:
    """Return the rises under some quotas, by quota row and workflow. O(live allocations)."""
    quotas = {quota: None for quota in quotas if quota in state.budgets.cost_rows}
    if not (quotas and state.rules.scheduled_prices):
        return {}
    rows = commitments.timed_allocations(state, quotas)
    if not state.budgets.prices.until_ms:
        rows = rows[state.allocations.table.columns["replaces"][rows] != 0]
    found: dict[tuple[int, str], list[Rise]] = {}
    for row in work.counted(
        sorted(rows.tolist(), key=lambda row: state.allocations.get(row, "id")), 20
    ):
        whole = allocation_rises(state, row, ())
        prepaid = spending.prepaid_columns(state, row)
        unpaid = allocation_rises(state, row, prepaid) if prepaid else whole
        chain = filter(quotas.__contains__, state.quotas.chain(state.allocations.get(row, "quota")))
        for quota, workflow, accounts in (
            spending.allocation_accounts(state, chain, row) if whole or unpaid else ()
        ):
            rises = whole if workflow else unpaid
            if rises and any(each.budget.kind == COST for each in accounts):
                found.setdefault((quota, workflow), []).extend(rises)
    return found
