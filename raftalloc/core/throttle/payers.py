"""Reject calls that would escape the cluster's budgets because their agent type has no quota.

Such a type is charged to `default`. That is harmless if a budget of `default` or `root` covers the call,
or if no quota has a budget that could count it. Otherwise the name is probably misspelt, or its quota is gone.

Only a type that the caller or its binding names is checked, and not one that is derived from an agent ID.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.model.quotas.periods import TOKENS
from raftalloc.core.model.rejections import UNKNOWN_QUOTA, Rejection
from raftalloc.core.state.quotas.tenancy import tenants_of
from raftalloc.core.state.root import State


class Escape(NamedTuple):
    """The budgets that cover only other callers, because `agent_type` has no quota."""

    agent_type: str = ""
    cost: bool = False
    limit_tokens: bool = False
    """A budget of the tokens under the call's own limit, such as `tokens.openai`."""
    all_tokens: bool = False
    """A budget of plain `tokens`."""

    def cost_rejection(self) -> Rejection:
        return Rejection(UNKNOWN_QUOTA, "agent_type.unbudgeted", self.agent_type)

    def token_rejection(self) -> Rejection:
        return Rejection(UNKNOWN_QUOTA, "agent_type.uncounted", self.agent_type)


NO_ESCAPE: Final = Escape()


def find_escape(state: State, name: str, agent_type: str) -> Escape:
    """Return the budgets that a named agent type would escape when it calls the limit `name`."""
    if not (state.rules.known_payers and state.budgets.by_row) or _has_quota(state, agent_type):
        return NO_ESCAPE
    chain = list(state.quotas.chain(state.quotas.charged_row(agent_type)))
    cost_rows = state.budgets.cost_rows
    if any(row in cost_rows for row in chain):
        return NO_ESCAPE
    escape = Escape(agent_type, cost=bool(cost_rows))
    if not state.rules.known_token_payers:
        return escape
    limit_kind = f"{TOKENS}.{name}"
    own = _budget_kinds(state, chain)
    if TOKENS in own or limit_kind in own:
        return escape
    budgeted = _all_budget_kinds(state)
    return escape._replace(limit_tokens=limit_kind in budgeted, all_tokens=TOKENS in budgeted)


def find_allocation_escape(state: State, name: str, agent_type: str, principal: str) -> Escape:
    """Like `find_escape`, for a call under an allocation, if the caller's binding names its type."""
    if not (state.rules.known_allocation_payers and state.budgets.by_row):
        return NO_ESCAPE
    if _has_quota(state, agent_type) or agent_type not in tenants_of(state, principal):
        return NO_ESCAPE
    return find_escape(state, name, agent_type)


def _has_quota(state: State, agent_type: str) -> bool:
    row = state.quotas.row(agent_type)
    return row >= 0 and not state.quotas.implicit[row]


def _all_budget_kinds(state: State) -> dict[str, None]:
    kinds = state.caches.budget_kinds
    if kinds is None:
        # No pause may lie between reading the budgets and storing the result.
        kinds = state.caches.budget_kinds = _budget_kinds(state, state.budgets.by_row)
        work.spend(len(state.budgets.by_row))
    return kinds


def _budget_kinds(state: State, rows: Iterable[int]) -> dict[str, None]:
    """Return the kinds of some quotas' budgets, including their workflow budgets."""
    specs = (state.quotas.specs[row] for row in rows if row in state.budgets.by_row)
    return {budget.kind: None for spec in specs for budget in spec.budgets + spec.workflow_budgets}
