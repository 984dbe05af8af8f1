"""Create and end budget delegations, and account for the amounts they set aside."""

from collections.abc import Generator

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import DelegateBudget, ReturnBudget
from raftalloc.core.model.events import BudgetDelegated, DelegationEnded, Event
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.quota import commitments, spending
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.quotas.delegations import DELEGATIONS_MAX, RETURNED, Delegation
from raftalloc.core.state.root import State

Decision = Generator[Event, None, Outcome | Rejection]


def get_budget_token(state: State, row: int) -> str:
    """Return the digest of an allocation's budget token, or an empty string."""
    saved_request_id = state.allocations.get(row, "wish")
    return (
        decode_saved_request(state.strings.text(saved_request_id)).terms.budget
        if saved_request_id
        else ""
    )


def delegate(state: State, command: DelegateBudget, principal: str) -> Decision:
    """Delegate part of a budget, or reject the command with the remaining balance."""
    table = state.delegations
    if len(table.by_id) >= DELEGATIONS_MAX:
        limit = (("limit", DELEGATIONS_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "token", "delegations", limit)
    if command.token in table.by_token:
        return Rejection(rejections.KEY_REUSED, "token", command.token)
    parent = table.find_open(command.parent) if command.parent else None
    if command.parent and parent is None:
        return Rejection(rejections.UNKNOWN_DELEGATION, "parent_token")
    expires_ms = state.now_ms + command.ttl_ms
    if parent is not None:
        quota = parent.event.quota
        expires_ms = min(expires_ms, parent.event.expires_ms)
    else:
        quota = command.quota or _nearest_budget_quota(state, command)
    rejection = _check_balance(state, command, parent, quota)
    if rejection is not None:
        return rejection
    delegation_id = state.next_id
    parent_id = parent.event.delegation_id if parent else 0
    owner = command.agent_id, principal
    yield BudgetDelegated(
        delegation_id, command.token, parent_id, quota, *owner, command.amounts, expires_ms
    )
    return Outcome(DONE, delegation_id)


def _nearest_budget_quota(state: State, command: DelegateBudget) -> str:
    """Return the nearest quota, from the agent type up, with a budget for a delegated kind."""
    quotas = state.quotas
    wanted = dict(command.amounts)
    for row in quotas.chain(quotas.charged_row(command.agent_type)):
        if any(account.budget.kind in wanted for account in state.budgets.by_row.get(row, ())):
            return quotas.names[row]
    return ""


def _check_balance(
    state: State, command: DelegateBudget, parent: Delegation | None, quota: str
) -> Rejection | None:
    """Reject amounts that exceed the parent delegation or any budget from `quota` up."""
    quotas = state.quotas
    row = state.quotas.row(quota)
    leaf = quotas.charged_row(command.agent_type)
    if parent is None and (row < 0 or not quotas.in_subtree(leaf, row)):
        return Rejection(rejections.UNKNOWN_DELEGATION, "quota", quota or command.agent_type)
    for kind, amount in command.amounts:
        if parent is not None:
            remaining = parent.remaining.get(kind, 0) // SECOND_MS
            quota_names = [quota]
        else:
            column = state.kinds.column(kind)
            free = {
                quotas.names[above]: remaining // SECOND_MS
                for above in quotas.chain(row)
                for remaining in _lowest_balance(state, above, column)
            }
            if not free:
                return Rejection(rejections.UNKNOWN_DELEGATION, "amounts", quota)
            quota_names = sorted(free, key=lambda name: free[name])
            remaining = free[quota_names[0]]
        if remaining < amount:
            numbers = (
                (f"asked_time.{kind}", amount),
                (f"left_time.{kind}", min(max(0, remaining), NUMBER_MAX)),
            )
            return Rejection(rejections.BUDGET_EXCEEDED, "amounts", quota_names[0], numbers)
    return None


def _lowest_balance(state: State, row: int, column: int) -> list[int]:
    """Return the quota's lowest undelegated balance for a kind, as a list of 0 or 1 items."""
    balances = [
        undelegated_balance(state, row, account)
        - spending.held_for_calls(state, row, "", account.budget.kind)
        for account in state.budgets.by_row.get(row, ())
        if account.column == column >= 0
    ]
    return [min(balances)] if balances else []


def undelegated_balance(state: State, row: int, account: Account, workflow: str = "") -> int:
    """Subtract a subtree's delegations to get the unit-ms available without a token."""
    uncommitted = commitments.uncommitted_balance(state, account)
    if workflow or account.column < 0 or not state.delegations.by_id:
        return uncommitted
    quotas = state.quotas
    below = dict[str, None]()
    pending = [row]
    while pending:
        current = pending.pop()
        below[quotas.names[current]] = None
        pending += quotas.child_rows.get(current, ())
    kind = account.budget.kind
    now_ms = state.now_ms
    delegations = state.delegations
    balance = account.remaining_at(now_ms) - sum(delegations.unspent_amounts(below, kind, now_ms))
    if not commitments.applies(state, kind):
        return balance
    # Commitments already include the amounts that allocations have prepaid from delegations.
    unallocated = sum(
        each.remaining.get(kind, 0)
        for each in delegations.by_id.values()
        if each.event.quota in below
    )
    return min(balance, uncommitted - unallocated)


def return_budget(state: State, command: ReturnBudget, principal: str) -> Decision:
    """End a delegation early at its owner's request."""
    delegation = state.delegations.by_id.get(command.delegation_id)
    subject = str(command.delegation_id)
    if delegation is None or delegation.closed:
        return Rejection(rejections.UNKNOWN_DELEGATION, "delegation_id", subject)
    if delegation.event.principal != principal:
        return Rejection(rejections.WRONG_OWNER, "delegation_id", f"delegation {subject}")
    yield from end_delegation(state, command.delegation_id, RETURNED)
    return Outcome(DONE, command.delegation_id)


def end_delegation(state: State, delegation_id: int, reason: str) -> Generator[Event]:
    """End a delegation and its descendants, children first."""
    for ended_id in state.delegations.open_subtree(delegation_id):
        delegation = state.delegations.by_id[ended_id]
        remaining = tuple(
            (kind, amount // SECOND_MS) for kind, amount in delegation.remaining.items()
        )
        yield DelegationEnded(ended_id, reason, delegation.event.agent_id, remaining)
