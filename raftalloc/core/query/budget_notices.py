"""Name the budget for which an allocation is being preempted, and the allocations that a budget spares."""

from itertools import islice
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.events.preemption import is_budget_preemptor
from raftalloc.core.preemption.over_budget import (
    exhausted_accounts,
    is_open_ended,
    preemptor_quota_row,
)
from raftalloc.core.quota import spending
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.root import State

SPARED_SHOWN_MAX: Final = 20


def describe_budget_notice(state: State, allocation_id: int) -> str:
    """Return a reason such as `the gpu budget of quota vision is spent`, or "" for any other notice."""
    row = state.allocations.row(allocation_id)
    preemptor = state.allocations.get(row, "preemptor") if row >= 0 else 0
    if not is_budget_preemptor(preemptor):
        return ""
    quota = preemptor_quota_row(preemptor)
    name = state.quotas.names[quota]
    agent_type = state.strings.text(state.allocations.get(row, "agent_type"))
    # A draw is charged to its reservation's quota, which may be another tenant's.
    owner = f"quota {name}" if name in state.tenant_names(agent_type) else "its reservation's quota"
    for workflow, account in exhausted_accounts(state, row, quota):
        budget = "workflow budget" if workflow else "budget"
        condition = "spent" if account.remaining_at(state.now_ms) <= 0 else "spent or committed"
        return f"the {account.budget.kind} {budget} of {owner} is {condition}"
    return ""


def list_spared(state: State, quota: int, workflow: str, account: Account) -> tuple[int, ...]:
    """Return the oldest allocations that a budget would preempt, had it not been spent when it was set."""
    if not (account.spares_until_ms and account.open_ended_load > 0):
        return ()

    def goes_on(row: int) -> bool:
        granted_ms = state.allocations.get(row, "granted_ms")
        if not (account.spares(granted_ms) and is_open_ended(state, row, account)):
            return False
        owners = (name for _, name, _ in spending.allocation_accounts(state, (quota,), row))
        return workflow in owners and spending.allocation_load(state, row, account) > 0

    rows = state.charged_rows(spending.subtree_allocations(state, quota)).tolist()
    spared = islice(filter(goes_on, work.counted(rows, 10)), SPARED_SHOWN_MAX)
    return tuple(state.allocations.get(row, "id") for row in spared)
