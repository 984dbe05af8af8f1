"""Correct the spending on budgets by an operator's command."""

from collections.abc import Generator

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import AdjustSpending
from raftalloc.core.model.events import Event, SpendingAdjusted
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
