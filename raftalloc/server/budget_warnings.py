"""Tell a caller how its change, or its choice of an agent type, weakens the budgets."""

import shlex
from collections.abc import Iterable, Iterator
from difflib import SequenceMatcher
from itertools import islice
from typing import Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.access.scope import Scope
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.core.model.quotas.periods import (
    LIFETIME,
    budget_unit,
    format_period,
    format_unit_seconds,
    is_billed_kind,
    rate_period_ms,
)
from raftalloc.core.model.quotas.quota_spec import PREEMPT, SECOND_MS, Budget, BudgetKey
from raftalloc.core.quota.commitments import uncommitted_balance
from raftalloc.core.quota.spending import held_for_calls
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.quotas.tree import DEFAULT
from raftalloc.core.state.root import State
from raftalloc.server.model_warnings import describe_empty_lists, find_nested_lists

WARNINGS_MAX: Final = 100
_COMPARISONS_MAX: Final = 100
"""The most new quotas among which a successor is sought, for each forgotten budget."""


class _Owned(NamedTuple):
    quota: str
    workflow: str
    key: BudgetKey


class _Shortfall(NamedTuple):
    """The unit-ms by which spending and commitments exceed a budget, and their growth in each millisecond."""

    budget: Budget
    amount: int
    growth: int


class BudgetWatch:
    """Remembers the budgets before a change, to describe its effect afterwards. O(budgets).

    Only the quotas within `scope` are named.
    """

    def __init__(self, state: State, scope: Scope) -> None:
        self._scope = scope
        self._now_ms = state.now_ms
        self._shortfalls = dict(_find_shortfalls(state))
        self._spent = dict(_find_spending(state, scope))
        self._model_lists = find_nested_lists(state)
        self._defined = set(_defined_quotas(state)) if self._spent else set()

    def describe(self, state: State) -> list[str]:
        """Return the warnings about budgets, and about the quotas that are left without a model."""
        empty = describe_empty_lists(state, self._model_lists, self._scope)
        shown = list(islice(empty, WARNINGS_MAX))
        if next(empty, None):
            shown.append("this change leaves more quotas no model to call")
        return self._describe_budgets(state) + shown

    def _describe_budgets(self, state: State) -> list[str]:
        """Return a warning for each budget that is newly overcommitted, or removed with its spending."""
        warnings = list(self._describe_overcommitted(state))
        lost = [each for each in work.counted(self._spent, 2) if not _has_budget(state, *each)]
        omitted = len(warnings) + len(lost) - WARNINGS_MAX
        if shown := lost[: max(0, WARNINGS_MAX - len(warnings))]:
            created = [each for each in _defined_quotas(state) if each not in self._defined]
            warnings += (self._describe_forgotten(state, *each, created) for each in shown)
        if omitted > 0:
            rest = f"this change overcommits or forgets {omitted} more budgets"
            return [*warnings[:WARNINGS_MAX], rest]
        return warnings

    def _describe_overcommitted(self, state: State) -> Iterator[str]:
        has_hidden = False
        for owned, shortfall in _find_shortfalls(state):
            old = self._shortfalls.get(owned)
            expected = old.amount + old.growth * (state.now_ms - self._now_ms) if old else 0
            if shortfall.amount < expected + SECOND_MS:
                continue
            if self._scope.covers(state, owned.quota):
                yield _describe_shortfall(owned, shortfall)
            else:
                has_hidden = True
        if has_hidden:
            yield "this change overcommits a budget that you may not see"

    def _describe_forgotten(self, state: State, quota: str, kind: str, created: list[str]) -> str:
        budget, spent = self._spent[quota, kind]
        amount = format_unit_seconds(kind, spent)
        candidates = [
            each
            for each in work.counted(created[:_COMPARISONS_MAX], 5)
            if _has_budget(state, each, kind) and self._scope.covers(state, each)
        ]
        successor = _find_closest(quota, candidates)
        reason = f"carried over from {quota}"
        command = shlex.join([successor or "NAME", f"{kind}={amount}", "--reason", reason])
        return (
            f"this change forgets that quota {quota} has spent {amount} of its budget {_format(budget)}; "
            f"if {successor or 'another quota'} takes its place, run `raftalloc quota adjust {command}`"
        )


def describe_missing_quota(state: State, agent_type: str, scope: Scope) -> list[str]:
    """Return a warning if a type has no quota, while a visible quota has a budget that it would escape."""
    quotas, budgets = state.quotas, state.budgets
    row = quotas.row(agent_type)
    if not budgets.by_row or (row >= 0 and not quotas.implicit[row]):
        return []
    shared = set(quotas.chain(quotas.row(DEFAULT)))
    budgeted = (
        name
        for name in work.counted(_defined_quotas(state), 3)
        if budgets.any_on(set(quotas.chain(quotas.row(name))) - shared)
        and scope.covers(state, name)
    )
    closest = _find_closest(agent_type, budgeted)
    if not closest:
        return []
    return [
        f"type {agent_type} has no quota, so it spends no team's budget; "
        f"the closest quota with a budget is {closest}"
    ]


def _find_shortfalls(state: State) -> Iterator[tuple[_Owned, _Shortfall]]:
    """Yield the budgets that cannot pay for their commitments, in this period or a later one."""
    for row in list(state.budgets.by_row):
        for workflow, account in state.budgets.owned_accounts(row):
            held = held_for_calls(state, row, workflow, account.budget.kind)
            if (held or not account.idle) and (amount := _shortfall(state, account, held)) > 0:
                # Work without an end lowers the balance as time passes. Its rate is rounded down.
                growth = account.rate_of(max(0, account.open_ended_load)) + 1
                owned = _Owned(state.quotas.names[row], workflow, account.budget.key)
                yield owned, _Shortfall(account.budget, amount, growth)


def _shortfall(state: State, account: Account, held: int) -> int:
    work.spend(5)
    balance = uncommitted_balance(state, account) - held
    is_committed = account.remaining_at(state.now_ms) - balance >= SECOND_MS
    shortfall = -balance if is_committed else 0
    if account.has_later_commitments:
        shortfall = max(shortfall, -account.uncommitted_later(account.ends_ms))
    beside_windows = account.uncommitted_beside_windows(state.now_ms + DURATION_MS_MAX)
    return max(shortfall, -(beside_windows or 0))


def _describe_shortfall(owned: _Owned, shortfall: _Shortfall) -> str:
    budget = shortfall.budget
    owner = f"workflow {owned.workflow} in " if owned.workflow else ""
    amount = format_unit_seconds(budget.kind, shortfall.amount // SECOND_MS)
    effect = "is preempted once it is spent" if budget.at_zero == PREEMPT else "runs on"
    return (
        f"this change overcommits the budget {_format(budget)} of {owner}quota {owned.quota} by {amount}; "
        f"the committed work {effect}; see `raftalloc quota show {shlex.quote(owned.quota)}`"
    )


def _find_spending(
    state: State, scope: Scope
) -> Iterator[tuple[tuple[str, str], tuple[Budget, int]]]:
    """Yield the visible budgets with spending, and its unit-seconds. Of one quota and kind, the largest is last."""
    for row, accounts in work.counted(list(state.budgets.by_row.items()), 3):
        name = state.quotas.names[row]
        spending = [(each.budget, _adjustable(state, each)) for each in accounts if not each.idle]
        for budget, spent in sorted(spending, key=lambda each: each[1]):
            if spent > 0 and scope.covers(state, name):
                yield (name, budget.kind), (budget, spent)


def _adjustable(state: State, account: Account) -> int:
    """Return the spending. Hours have two decimals, because `quota adjust` takes only whole seconds."""
    kind = account.budget.kind
    spent = account.spent_at(state.now_ms) // SECOND_MS
    if is_billed_kind(kind):
        return spent
    return spent - spent % (budget_unit(kind)[0] // (1 if rate_period_ms(kind) else 100))


def _has_budget(state: State, quota: str, kind: str) -> bool:
    """Any period will do, because a budget with a new one starts with its quota's earlier spending."""
    accounts = state.budgets.stored(state.quotas.row(quota))
    return any(each.budget.kind == kind for each in accounts)


def _defined_quotas(state: State) -> list[str]:
    quotas = state.quotas
    work.spend(quotas.count() // 5)
    return [quotas.names[row] for row in quotas.rows_in_order() if not quotas.implicit[row]]


def _find_closest(name: str, candidates: Iterable[str]) -> str:
    """Return the most similar candidate, or an empty string if there is none."""
    matcher = SequenceMatcher(b=name)
    closest, best = "", -1.0
    for candidate in work.counted(candidates, 20):
        matcher.set_seq1(candidate)
        if matcher.quick_ratio() > best and (ratio := matcher.ratio()) > best:
            closest, best = candidate, ratio
    return closest


def _format(budget: Budget) -> str:
    period = (
        f"/{format_period(budget.period, budget.length_ms)}" if budget.period != LIFETIME else ""
    )
    return f"{budget.kind}={format_unit_seconds(budget.kind, budget.amount)}{period}"
