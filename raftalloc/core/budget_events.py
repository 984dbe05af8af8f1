"""What events change about budgets: the part of `evolve` that keeps accounts of what is spent."""

from __future__ import annotations

from raftalloc.core import deadlines
from raftalloc.core.delegating import token_of
from raftalloc.core.events import BudgetDelegated, BudgetReached, BudgetRenewed, DelegationEnded
from raftalloc.core.state import State


def told(state: State, event: BudgetReached | BudgetRenewed) -> None:
    """A threshold is told, or a period is over and there is something to spend again."""
    state.budgets.told(state.quotas.row(event.quota), event, state.now_ms)
    if isinstance(event, BudgetRenewed):
        state.freed.everything = True


def ruled(state: State, row: int) -> None:
    """A node's rules, or what stands below it, have changed."""
    budgets, allowance = state.budgets, state.quotas.allowances.get(row)
    wanted = allowance.budgets if allowance else ()
    if wanted or row in budgets.by_row:
        budgets.rule(row, wanted, state.kinds.column, state.now_ms)
    for other in budgets.by_row:
        budgets.use(other, state.quotas.used.item, state.now_ms)


def used(state: State, row: int) -> None:
    """What is charged to a node has changed."""
    for above in state.quotas.chain(row):
        state.budgets.use(above, state.quotas.used.item, state.now_ms)


def delegation_changed(state: State, event: BudgetDelegated | DelegationEnded) -> None:
    """A delegation begins, and is taken off the one above; or it is over, and what is left goes back."""
    table, ident = state.delegations, event.delegation_id
    if isinstance(event, BudgetDelegated):
        one = table.add(event)
        table.give_back(event.parent, {kind: -amount for kind, amount in one.left.items()})
        state.next_id = max(state.next_id, ident + 1)
        state.deadlines.push(event.expires_ms, deadlines.DELEGATION, ident)
        return
    one = table.by_id[ident]
    left, one.left, one.closed = one.left, dict.fromkeys(one.left, 0), True
    table.give_back(one.made.parent, left)
    table.forget_idle(ident)
    state.freed.everything = True


def charge_delegation(state: State, row: int, sign: int) -> None:
    """An allocation takes off what it may use until its end, or gives back what of that is still to come."""
    one = state.delegations.by_token.get(token_of(state, row))
    ends_ms = state.leases.get(row, "ends_ms")
    if one is None or not ends_ms:
        return
    span_ms, back = max(0, ends_ms - state.now_ms), dict[str, int]()
    for column, amount, _ in state.leases.parts(row):
        kind = state.kinds.names[column]
        if kind in one.left:
            back[kind] = -sign * amount * span_ms
    link_delegation(state, row, sign)
    state.delegations.give_back(one.made.delegation_id, back)


def prune_delegation(state: State, row: int) -> None:
    """An allocation is gone: what it ran under may be over, with nothing under it any more."""
    one = state.delegations.by_token.get(token_of(state, row))
    if one is not None:
        state.delegations.forget_idle(one.made.delegation_id)


def link_delegation(state: State, row: int, sign: int) -> None:
    """Count an allocation among what runs under its delegation, or no longer."""
    one = state.delegations.by_token.get(token_of(state, row))
    ends_ms = state.leases.get(row, "ends_ms")
    if one is None or not ends_ms:
        return
    one.holders += sign
    for column, amount, _ in state.leases.parts(row):
        kind = state.kinds.names[column]
        if kind in one.left:
            one.rate[kind] = one.rate.get(kind, 0) + sign * amount
            one.ends[kind] = one.ends.get(kind, 0) + sign * amount * ends_ms
