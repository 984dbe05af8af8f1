"""Create and end budget delegations, and account for the amounts they set aside."""

from __future__ import annotations

from collections.abc import Generator

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import DelegateBudget, ReturnBudget
from raftalloc.core.model.events import BudgetDelegated, DelegationEnded, Event
from raftalloc.core.model.quota_spec import SECOND_MS
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.model.saved_request import wish_of_text
from raftalloc.core.state.delegations import DELEGATIONS_MAX, RETURNED, Delegation
from raftalloc.core.state.root import State

Decision = Generator[Event, None, Outcome | Rejection]


def token_of(state: State, row: int) -> str:
    """Return the digest of an allocation's budget token, or an empty string."""
    wish = state.leases.get(row, "wish")
    return wish_of_text(state.names.text(wish)).terms.budget if wish else ""


def delegate(state: State, command: DelegateBudget, principal: str) -> Decision:
    """Delegate part of a budget, or reject the command with the remaining balance."""
    table = state.delegations
    if len(table.by_id) >= DELEGATIONS_MAX:
        limit = (("limit", DELEGATIONS_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "token", "delegations", limit)
    if command.token in table.by_token:
        return Rejection(rejections.KEY_REUSED, "token", command.token)
    parent = table.open(command.parent) if command.parent else None
    if command.parent and parent is None:
        return Rejection(rejections.UNKNOWN_DELEGATION, "parent_token")
    expires_ms = state.now_ms + command.ttl_ms
    if parent is not None:
        quota, expires_ms = parent.made.quota, min(expires_ms, parent.made.expires_ms)
    else:
        quota = command.quota or _nearest(state, command)
    refused = _short(state, command, parent, quota)
    if refused is not None:
        return refused
    ident, above = state.next_id, parent.made.delegation_id if parent else 0
    whose = command.agent_id, principal
    yield BudgetDelegated(ident, command.token, above, quota, *whose, command.amounts, expires_ms)
    return Outcome(DONE, ident)


def _nearest(state: State, command: DelegateBudget) -> str:
    """Return the nearest quota, from the agent type up, with a budget for a delegated kind."""
    quotas = state.quotas
    wanted = [state.kinds.column(kind) for kind, _ in command.amounts]
    for row in quotas.chain(quotas.charged_row(command.agent_type)):
        if any(account.column in wanted for account in state.budgets.by_row.get(row, ())):
            return quotas.names[row]
    return ""


def _short(
    state: State, command: DelegateBudget, parent: Delegation | None, quota: str
) -> Rejection | None:
    """Reject amounts that exceed the parent delegation or any budget from `quota` up."""
    quotas, row = state.quotas, state.quotas.row(quota)
    leaf = quotas.charged_row(command.agent_type)
    if parent is None and (row < 0 or not quotas.is_below(leaf, row)):
        return Rejection(rejections.UNKNOWN_DELEGATION, "quota", quota or command.agent_type)
    for kind, amount in command.amounts:
        if parent is not None:
            left, found = parent.left.get(kind, 0) // SECOND_MS, [quota]
        else:
            column = state.kinds.column(kind)
            free = {
                quotas.names[above]: left_beside(state, above, column, left) // SECOND_MS
                for above in quotas.chain(row)
                for left in _left_of(state, above, column)
            }
            if not free:
                return Rejection(rejections.UNKNOWN_DELEGATION, "amounts", quota)
            found = sorted(free, key=lambda name: free[name])
            left = free[found[0]]
        if left < amount:
            numbers = (
                (f"asked_time.{kind}", amount),
                (f"left_time.{kind}", min(max(0, left), NUMBER_MAX)),
            )
            return Rejection(rejections.BUDGET_EXCEEDED, "amounts", found[0], numbers)
    return None


def _left_of(state: State, row: int, column: int) -> list[int]:
    """Return the quota's lowest balance for a kind in unit-ms, as a list of 0 or 1 items."""
    accounts = [one for one in state.budgets.by_row.get(row, ()) if one.column == column]
    return [min(one.left_at(state.now_ms) for one in accounts)] if accounts else []


def left_beside(state: State, row: int, column: int, left: int) -> int:
    """Subtract a subtree's delegations to get the balance available without a token."""
    if not state.delegations.by_id:
        return left
    quotas, below, pending = state.quotas, dict[str, None](), [row]
    while pending:
        each = pending.pop()
        below[quotas.names[each]] = None
        pending += quotas.below.get(each, ())
    kind = state.kinds.names[column]
    return left - sum(state.delegations.set_aside(below, kind, state.now_ms))


def give_back(state: State, command: ReturnBudget, principal: str) -> Decision:
    """End a delegation early at its owner's request."""
    one = state.delegations.by_id.get(command.delegation_id)
    subject = str(command.delegation_id)
    if one is None or one.closed:
        return Rejection(rejections.UNKNOWN_DELEGATION, "delegation_id", subject)
    if one.made.principal != principal:
        return Rejection(rejections.WRONG_OWNER, "delegation_id", f"delegation {subject}")
    yield from end(state, command.delegation_id, RETURNED)
    return Outcome(DONE, command.delegation_id)


def end(state: State, delegation_id: int, reason: str) -> Generator[Event, None, None]:
    """End a delegation and its descendants, children first."""
    for ident in state.delegations.below(delegation_id):
        one = state.delegations.by_id[ident]
        left = tuple((kind, amount // SECOND_MS) for kind, amount in one.left.items())
        yield DelegationEnded(ident, reason, one.made.agent_id, left)
