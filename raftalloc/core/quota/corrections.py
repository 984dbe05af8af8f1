"""Correct the spending on budgets, by an operator's command or for a new budget."""

from __future__ import annotations

from collections.abc import Generator, Iterator

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import AdjustSpending, ApplyQuotas
from raftalloc.core.model.events import Event, SpendingAdjusted
from raftalloc.core.model.quotas.periods import ROLLING, period_end_ms
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.root import State


def adjust_spending(
    state: State, command: AdjustSpending
) -> Generator[Event, None, Outcome | Rejection]:
    """Change only the named quota, so that no administrator can credit the quotas above it."""
    row = state.quotas.row(command.quota)
    if row < 0:
        return Rejection(rejections.UNKNOWN_QUOTA, "quota", command.quota)
    accounts = state.budgets.stored(row, command.workflow)
    if not any(account.budget.kind == command.kind for account in accounts):
        return Rejection(
            rejections.UNKNOWN_BUDGET, "workflow" if command.workflow else "kind", command.quota
        )
    yield SpendingAdjusted(
        command.quota, command.kind, command.amount, command.reason, command.workflow
    )
    return Outcome(DONE)


def count_earlier_spending(state: State, command: ApplyQuotas) -> Iterator[SpendingAdjusted]:
    """Yield the starting balances of the budgets that do not exist yet. Call it before the change."""
    for each in work.counted(command.earlier_spending, 5):
        key = each.kind, each.period, each.length_ms
        accounts = state.budgets.stored(state.quotas.row(each.quota))
        is_new = all(account.budget.key != key for account in accounts)
        is_current = each.period == ROLLING or state.now_ms < period_end_ms(
            each.period, 0, each.read_ms
        )
        if is_new and is_current:
            yield SpendingAdjusted(
                each.quota,
                each.kind,
                each.amount,
                "spent before the budget",
                period=each.period,
                length_ms=each.length_ms,
                steps_ago=each.steps_ago,
            )
