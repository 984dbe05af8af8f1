"""Charge API calls to budgets, and keep the loads of cost and workflow budgets current."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raftalloc.core import work
from raftalloc.core.evolve import invalidation
from raftalloc.core.model.accounting.billing import CallsBilled
from raftalloc.core.model.accounting.pricing import PriceTable
from raftalloc.core.model.events import SpendingAdjusted
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.quota import commitments, spending
from raftalloc.core.state.allocations.table import Part
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.root import State


def apply_calls_billed(state: State, event: CallsBilled) -> None:
    meters = state.meters
    previous = meters.find(event.name, event.holder)
    meters.put(event)
    # A new holder's `RateDrawn` follows its first reading.
    if not event.held and event.holder not in state.throttle.provider(event.name).holders:
        meters.on_holder_gone((event.name, event.holder), state.now_ms)
    if not state.budgets.by_row:
        return
    if meters.held is not None:
        spending.add_hold(state, meters.held, event, +1)
        if previous:
            spending.add_hold(state, meters.held, previous, -1)
    if event.reported or event.estimated or event.withdrawn:
        _bill(state, event, previous.estimated_ms if previous else 0)
    if previous and (previous.held or event.withdrawn):
        invalidation.on_budget_freed(state, previous.agent_type)


def _bill(state: State, event: CallsBilled, estimated_ms: int) -> None:
    for quota, workflow, by_kind in spending.call_tariffs(state, event):
        accounts = state.budgets.accounts(quota, workflow)
        is_charged = False
        for account in accounts:
            if weights := by_kind.get(account.budget.kind):
                estimated = spending.weigh(weights, event.estimated)
                estimated -= spending.weigh(weights, event.withdrawn)
                amount = spending.weigh(weights, event.reported) + estimated
                if account.must_preempt and amount < 0:
                    state.budgets.dirty_rows[quota] = None
                account.bill(amount, estimated, estimated_ms, state.now_ms)
                is_charged = True
        if is_charged:
            _store(state, quota, workflow, accounts)


def apply_adjustment(state: State, event: SpendingAdjusted) -> None:
    quota = state.quotas.row(event.quota)
    accounts = state.budgets.stored(quota, event.workflow)
    for account in accounts:
        if account.budget.key == (event.kind, event.period, event.length_ms):
            account.add_earlier(event.amount * SECOND_MS, event.steps_ago)
        elif account.budget.kind == event.kind and not event.period:
            account.adjust(event.amount * SECOND_MS, state.now_ms)
    _store(state, quota, event.workflow, accounts)
    state.budgets.dirty_rows[quota] = None
    invalidation.wake_all(state)


def tally(
    state: State,
    spender: spending.Spender,
    parts: Sequence[Part],
    term: commitments.Term,
    sign: int,
) -> None:
    """Add (+1) or remove (-1) an allocation's commitments, and its load on cost and workflow budgets."""
    for quota, workflow, accounts in spending.spender_accounts(state, spender):
        work.spend(6 * len(accounts))
        changes = [sign * spending.load_of(state, parts, each) for each in accounts]
        commitments.update(state, workflow, accounts, changes, term)
        loads = [
            each.load + change if spending.is_tallied(workflow, each) else each.load
            for each, change in zip(accounts, changes, strict=True)
        ]
        if loads != [each.load for each in accounts]:
            _set_loads(state, quota, workflow, accounts, loads)
        elif any(changes):
            state.budgets.review_stops(quota, workflow, state.now_ms)


def move_commitments(state: State, row: int, old_term: commitments.Term) -> None:
    """Update an allocation's commitments after its end has moved."""
    term = commitments.allocation_term(state, row)
    spender = spending.allocation_spender(state, row)
    for quota, workflow, accounts in spending.spender_accounts(state, spender):
        loads = [spending.allocation_load(state, row, each) for each in accounts]
        commitments.update(state, workflow, accounts, [-load for load in loads], old_term)
        commitments.update(state, workflow, accounts, loads, term)
        state.budgets.review_stops(quota, workflow, state.now_ms)


def recount_commitments(state: State, quotas: Iterable[int]) -> None:
    """Recompute the commitments under some quotas. Their loads must be current."""
    for (quota, workflow), totals in commitments.count(state, dict.fromkeys(quotas)).items():
        for account, total in zip(state.budgets.stored(quota, workflow), totals, strict=True):
            account.commitments = total
        state.budgets.review_stops(quota, workflow, state.now_ms)


def apply_prices(state: State) -> None:
    """Charge at the current prices from now on. Earlier spending stays as it is."""
    state.budgets.prices = PriceTable(state.prices, state.now_ms)
    recount(state, state.budgets.by_row)


def recount(state: State, quotas: Iterable[int]) -> None:
    """Recompute loads and commitments under some quotas, after a change to budgets, the tree or prices."""
    invalidation.on_call_budgets_changed(state)
    budgeted = sorted(filter(state.budgets.by_row.__contains__, quotas))
    for quota in work.counted(budgeted, 2):
        if not spending.has_tallies(state, quota):
            continue
        for name, loads in work.counted(spending.count_loads(state, quota).items(), 5):
            for _, workflow, accounts in state.budgets.covering((quota,), name):
                if workflow == name and loads != [each.load for each in accounts]:
                    _set_loads(state, quota, workflow, accounts, loads)
        state.budgets.dirty_rows[quota] = None
        invalidation.wake_all(state)
    recount_commitments(state, budgeted)


def _set_loads(
    state: State, quota: int, workflow: str, accounts: list[Account], loads: Sequence[int]
) -> None:
    for account, load in zip(accounts, loads, strict=True):
        if account.must_preempt and load > account.load:
            state.budgets.dirty_rows[quota] = None
        if load != account.load:
            account.set_load(load, state.now_ms)
    _store(state, quota, workflow, accounts)


def _store(state: State, quota: int, workflow: str, accounts: list[Account]) -> None:
    if state.budgets.store(quota, workflow, accounts, state.now_ms):
        invalidation.wake_all_soon(state)
