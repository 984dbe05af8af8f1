"""Divide a budget into spent, committed and available. Every view of a budget takes these figures."""

from raftalloc.core import work
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.model.records import BudgetFigures
from raftalloc.core.query.budget_renewal import renewal_ms
from raftalloc.core.quota.commitments import uncommitted_balance
from raftalloc.core.quota.delegation import undelegated_balance
from raftalloc.core.quota.spending import held_for_calls
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.root import State


def budget_figures(
    state: State, row: int, account: Account, now_ms: int, workflow: str = ""
) -> BudgetFigures:
    """Return the figures of a quota's or workflow's account. `now_ms` may be after the last log entry."""
    work.spend(20 + len(state.delegations.by_id) // 5)
    # The entry that starts the next period may not have been applied yet.
    at_ms = max(min(now_ms, account.ends_ms), state.now_ms)
    left = account.remaining_at(at_ms) // SECOND_MS
    committed = held = held_for_calls(state, row, workflow, account.budget.kind) // SECOND_MS
    if (
        account.rises
        or account.windows
        or account.call_commitments
        or (account.commitments and account.commitments.rate)
    ):
        committed += max(0, left - uncommitted_balance(state, account, at_ms) // SECOND_MS)
    undelegated = undelegated_balance(state, row, account, workflow)
    delegated = (uncommitted_balance(state, account) - undelegated) // SECOND_MS
    return BudgetFigures(
        spent=account.spent_at(at_ms) // SECOND_MS,
        left=left,
        committed=committed,
        for_calls=held + sum(account.call_commitments) // SECOND_MS,
        delegated=delegated,
        available=max(0, left - committed - delegated),
        ends_ms=renewal_ms(account, at_ms),
    )


def one_off_rate(account: Account, figures: BudgetFigures, now_ms: int) -> int:
    """Return the rate of the allocations with an end, if they cannot run again and leave some budget.

    They cannot if they took over half of the budget. Smaller ones may be a stream of jobs, so this is 0.
    """
    totals = account.commitments
    if not (totals and figures.available):
        return 0
    rate = account.rate * totals.rate // account.load if account.load else totals.rate
    to_spend = (figures.committed - figures.for_calls) * SECOND_MS
    since_last_change = rate * max(0, min(now_ms, account.ends_ms) - account.as_of_ms)
    return rate if 2 * (to_spend + since_last_change) > account.budget.total_unit_ms else 0
