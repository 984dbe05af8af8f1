"""Start a new budget with the spending of its period so far, which only the rollups have.

The budget is in force at once. Its account has an `Opening` until the leader has read the rollups up to
that moment, and `count` has added the amounts. Only the first count finds the opening, so a retry or a
new leader adds nothing twice.
"""

from collections.abc import Generator, Iterator
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model.commands import ApplyQuotas, CountEarlierSpending
from raftalloc.core.model.events import EarlierSpendingAwaited, Event, SpendingAdjusted
from raftalloc.core.model.quotas.periods import ROLLING, ROLLING_STEPS, step_ms
from raftalloc.core.model.quotas.quota_spec import (
    PREEMPT_OPEN_ENDED,
    SECOND_MS,
    Budget,
    BudgetKey,
    EarlierSpending,
)
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.quota.commitments import uncommitted_balance
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.root import State


def may_have_spent(state: State) -> bool:
    """Return False for a cluster that is still being set up, which then needs no rollup worker."""
    meters = state.meters
    if state.rules.late_earlier_spending:
        return bool(state.token) or meters.has_billed
    # A finished call can leave no meter behind, so any rate limit counts.
    has_calls = state.throttle.providers or meters.active or meters.retired
    accounts = (each for row in state.budgets.by_row.values() for each in row)
    return bool(state.token or has_calls) or not all(each.idle for each in accounts)


def _find_new_budgets(state: State, command: ApplyQuotas) -> Iterator[tuple[str, Budget]]:
    """Yield the quota and the budget for each kind and period that the command adds."""
    for quota in work.counted(command.nodes, 3):
        for budget in quota.allowance.budgets:
            if _find_account(state, quota.name, budget.key) is None:
                yield quota.name, budget


def open_budgets(state: State, command: ApplyQuotas) -> Iterator[Event]:
    """Yield the events that must follow the creation of a command's budgets. Call it before the change."""
    for each in work.counted(command.earlier_spending, 5):
        if _find_account(state, each.quota, each.key) is None and _is_in_period(state, each):
            yield _build_event(each)
    if state.rules.late_earlier_spending and not command.earlier_spending and may_have_spent(state):
        for quota, budget in _find_new_budgets(state, command):
            yield EarlierSpendingAwaited(quota, *budget.key, command.within)


def count(state: State, command: CountEarlierSpending) -> Generator[Event, None, Outcome]:
    """Add the earlier spending of the budgets that still await it."""
    by_budget: dict[tuple[str, BudgetKey], list[EarlierSpending]] = {}
    for each in work.counted(command.spending, 2):
        by_budget.setdefault((each.quota, each.key), []).append(each)
    for (quota, key), parts in work.counted(by_budget.items(), 10):
        account = _find_account(state, quota, key)
        if account and account.opening and account.opening.at_ms == parts[0].read_ms:
            counted = list(_still_counted(state, account, parts))
            # Even an amount of 0 has an event, which completes the balance.
            events = map(_build_event, counted or [replace(parts[0], amount=0, steps_ago=0)])
            spares_until_ms = parts[0].read_ms if _must_spare(state, account, counted) else 0
            yield from (replace(each, spares_until_ms=spares_until_ms) for each in events)
    return Outcome(DONE)


def _still_counted(
    state: State, account: Account, parts: list[EarlierSpending]
) -> Iterator[EarlierSpending]:
    """Yield the amounts that the current period or window holds, less those that the account has."""
    assert account.opening is not None
    counted_calls = max(0, account.opening.calls // SECOND_MS)
    for each in parts:
        amount = each.amount - (0 if each.steps_ago else counted_calls)
        steps_ago = each.steps_ago
        if each.period == ROLLING:
            steps_ago += (state.now_ms - each.read_ms) // step_ms(each.length_ms)
        if amount > 0 and steps_ago <= ROLLING_STEPS and _is_in_period(state, each):
            yield replace(each, amount=amount, steps_ago=steps_ago)


def _must_spare(state: State, account: Account, parts: list[EarlierSpending]) -> bool:
    """Return whether earlier spending and commitments fill a budget, without what it has counted itself."""
    if account.budget.at_zero != PREEMPT_OPEN_ENDED:
        return False
    committed = account.remaining_at(state.now_ms) - uncommitted_balance(state, account)
    earlier = sum(each.amount for each in parts) * SECOND_MS
    return earlier > 0 and earlier + committed >= account.budget.total_unit_ms


def _find_account(state: State, quota: str, key: BudgetKey) -> Account | None:
    accounts = state.budgets.stored(state.quotas.row(quota))
    return next((each for each in accounts if each.budget.key == key), None)


def _is_in_period(state: State, spending: EarlierSpending) -> bool:
    if spending.period == ROLLING:
        return True
    return state.now_ms < state.budgets.calendar.end_ms(spending.period, 0, spending.read_ms)


def _build_event(spending: EarlierSpending) -> SpendingAdjusted:
    return SpendingAdjusted(
        spending.quota,
        spending.kind,
        spending.amount,
        "spent before the budget",
        period=spending.period,
        length_ms=spending.length_ms,
        steps_ago=spending.steps_ago,
    )
