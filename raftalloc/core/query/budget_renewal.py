"""Find why a budget cannot pay, and when it can again.

Stored rejections and events give the end of a rolling budget's current step. That restores only the
spending of the oldest step, which is often nothing.
"""

from dataclasses import replace
from itertools import zip_longest

from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.quotas.periods import ROLLING, ROLLING_STEPS, rate_period_ms, step_ms
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.rejections.codes import RENEWS_AT
from raftalloc.core.quota import spending
from raftalloc.core.quota.commitments import uncommitted_balance
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.quotas.tenancy import tenant_of
from raftalloc.core.state.root import State


def renewal_ms(account: Account, now_ms: int, missing: int = 1) -> int:
    """Return when any overspending and `missing` more unit-ms are restored, without further spending."""
    next_ms = account.renews_ms(now_ms)
    # The commitments of calls end with the step in which they were made, as spending does.
    used = account.spent_at(now_ms) + sum(account.call_commitments)
    if account.budget.period != ROLLING or used <= 0:
        return next_ms
    missing = min(missing + max(used - account.budget.total_unit_ms, 0), used)
    newest_first = zip_longest(
        account.past_steps[::-1], account.call_commitments[-2::-1], fillvalue=0
    )
    past_steps = [spent + committed for spent, committed in newest_first][::-1]
    steps = ROLLING_STEPS - len(past_steps)
    for restored in past_steps:
        missing -= restored
        if missing <= 0:
            break
        steps += 1
    return next_ms + steps * step_ms(account.budget.length_ms)


def with_budget_details(
    state: State, spender: object, principal: str, rejection: Rejection
) -> Rejection:
    """Add the renewal to the rejection of a command or a `Caller`, and whether it lacks a workflow."""
    if rejection.field.endswith("workflow_id") and not getattr(spender, "workflow_id", ""):
        row = state.allocations.row(getattr(spender, "allocation_id", 0))
        # A running allocation cannot be given a workflow, but each of its calls can.
        is_call = rejection.field == "caller.workflow_id"
        if row < 0 or (is_call and not spending.allocation_workflow(state, row)):
            rejection = replace(rejection, lacks_workflow=True)
    return _with_renewal(state, spender, principal, rejection)


def _with_renewal(state: State, spender: object, principal: str, rejection: Rejection) -> Rejection:
    """Correct the renewal time in the rejection of a command, or of a `Caller`."""
    if not rejection.number(RENEWS_AT):
        return rejection
    kind = rejection.numbers[0][0].partition(".")[2]
    missing = rejection.number(f"asked_time.{kind}") - rejection.number(f"left_time.{kind}")
    times = [
        renewal_ms(each, state.now_ms, missing * SECOND_MS)
        for each in _accounts(state, spender, principal, rejection)
        if each.budget.period == ROLLING
    ]
    numbers = dict(rejection.numbers)
    numbers[RENEWS_AT] = max([numbers[RENEWS_AT], *times])
    return replace(rejection, numbers=tuple(numbers.items()))


def with_spending(
    state: State, command: Allocate, principal: str, rejection: Rejection
) -> Rejection:
    """Add what running work has committed and the renewal, and blame the budget if no duration would fit."""
    accounts = _accounts(state, command, principal, rejection)
    if rejection.field not in ("duration_ms", "workflow_id") or not accounts:
        return rejection
    account = min(accounts, key=lambda each: uncommitted_balance(state, each))
    kind = account.budget.kind
    numbers = dict(rejection.numbers)
    committed = max(account.remaining_at(state.now_ms), 0) - max(
        uncommitted_balance(state, account), 0
    )
    if committed >= SECOND_MS:
        numbers[f"committed_time.{kind}"] = committed // SECOND_MS
    # Without a duration, a request is charged for its first instant, unless the budget is of a rate.
    is_instant = not (command.duration_ms or rate_period_ms(kind))
    has_none_left = is_instant or not numbers[f"left_time.{kind}"]
    fits_whole = numbers[f"asked_time.{kind}"] <= account.budget.amount
    if fits_whole and (renews_ms := account.renews_ms(state.now_ms)):
        numbers[RENEWS_AT] = renews_ms
    if has_none_left and fits_whole:
        numbers[f"left_time.{kind}"] = 0
        if rejection.field == "duration_ms":
            rejection = replace(rejection, field="resources")
    return replace(rejection, numbers=tuple(numbers.items()))


def _accounts(state: State, spender: object, principal: str, rejection: Rejection) -> list[Account]:
    """Return the accounts of the quota or workflow whose budget a rejection names."""
    kind = rejection.numbers[0][0].partition(".")[2]
    budget = kind, rejection.number(f"budget_time.{kind}")
    quota = [state.quotas.row(rejection.subject)]
    row = state.allocations.row(getattr(spender, "allocation_id", 0))
    workflow_id = getattr(spender, "workflow_id", "")
    if row >= 0 and not workflow_id:
        found = spending.allocation_accounts(state, quota, row)
    else:
        tenant = tenant_of(state, principal, getattr(spender, "agent_type", ""))
        found = spending.tenant_accounts(state, quota, workflow_id, tenant)
    is_workflow = rejection.field.endswith("workflow_id")
    return [
        each
        for _, workflow, accounts in found
        for each in accounts
        if bool(workflow) == is_workflow and (each.budget.kind, each.budget.amount) == budget
    ]
