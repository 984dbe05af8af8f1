"""Find the options of queue buckets that the rules of one quota block now.

The checks are a subset of those in `quota.checks`. All the buckets must be under that quota.
"""

from collections.abc import Iterable, Iterator

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.quota import burst, checks, spending
from raftalloc.core.quota.claims import claimed_quota
from raftalloc.core.quota.delegation import undelegated_balance
from raftalloc.core.scheduler.bucket_groups import group_heads
from raftalloc.core.scheduler.screening.ceilings import shortest_runs_ms
from raftalloc.core.scheduler.screening.options import Options
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.quotas.tenancy import agent_of
from raftalloc.core.state.root import State

DURATIONS_MAX = 8
"""Distinct durations that are compared with a quota's reservations. Longer ones count as the last."""

_Headroom = tuple[int, Column | int]
"""A kind column, or -1 for the number of allocations, and the most that each option may take of it."""


class QuotaScreen:
    """The screen for one quota. Valid only while the state is unchanged.

    Unless it `looks_ahead`, it selects only the options that are blocked for any duration.

    Attributes:
        by_agent_limit: After `select_blocked`, the options that a per-agent limit blocks on any GPU model.
    """

    def __init__(self, state: State, options: Options, row: int, *, looks_ahead: bool) -> None:
        self._state = state
        self._options = options
        self._row = row
        self._looks_ahead = looks_ahead
        self.by_agent_limit: Mask = np.zeros(len(options.slots), np.bool_)

    def select_blocked(self) -> tuple[Mask, Mask]:
        """Select the options that exceed a rule, first of any other kind and then of a GPU model."""
        state = self._state
        by_model = np.zeros(len(self._options.slots), np.bool_)
        if self._row in state.quotas.soft:
            return by_model.copy(), by_model
        self._mark_exceeding(self._agent_limits(), self.by_agent_limit, by_model)
        by_kind = self.by_agent_limit.copy()
        self._mark_exceeding((*self._limits(), *self._borrowing_bounds()), by_kind, by_model)
        if state.budgets.any_on([self._row]):
            by_kind |= self._exceed_budgets()
        return by_kind, by_model

    def _mark_exceeding(self, bounds: Iterable[_Headroom], by_kind: Mask, by_model: Mask) -> None:
        for column, free in bounds:
            work.spend(10 + len(by_kind) // 100)
            blocked = by_model if column in self._state.kinds.models else by_kind
            blocked |= self._options.charged(column) > np.maximum(free, 0)

    def _limits(self) -> Iterator[_Headroom]:
        state = self._state
        quotas = state.quotas
        row = self._row
        for column, limit in quotas.effective_limits(row).items():
            free = quotas.free(row, column) - self._set_aside(column)
            if burst.burst_remaining_ms(state, row) > 0:
                limits = [burst.max_limit(state, each, row, column) for each in range(CRITICAL + 1)]
                extras = np.array([min(each - limit, NO_LIMIT) for each in limits])
                free = free + extras[state.queue.buckets.priority[self._options.slots]]
            yield column, free
        if row in quotas.allocations_max:
            yield -1, quotas.allocations_max[row] - quotas.allocations[row] - self._set_aside(-1)

    def _borrowing_bounds(self) -> Iterator[_Headroom]:
        state = self._state
        quotas = state.quotas
        if not quotas.lending.active:
            return
        chain = list(quotas.chain(self._row))
        paths = self._options.paths
        is_below = ~np.logical_or.accumulate(paths == self._row)
        for column in work.counted(range(len(state.kinds)), 5):
            for bound in quotas.lending.bounds(chain, column):
                if bound.row == self._row:
                    private = quotas.lending.unused_private(paths, column) * is_below
                    yield column, bound.amount + private.sum(axis=0) - self._set_aside(column)

    def _set_aside(self, column: int) -> Column | int:
        """Return the amount that claims and upcoming reservations keep from each option."""
        state = self._state
        if not self._looks_ahead:
            return 0
        claimed = claimed_quota(state, self._row, column, request_id=0)
        if column < 0 or not checks.booked_peak(state, self._row, column, state.now_ms, 0):
            return claimed
        durations_ms = shortest_runs_ms(state, self._options.slots)
        booked = np.zeros(len(durations_ms), np.int64)
        for duration_ms in work.counted(np.unique(durations_ms)[:DURATIONS_MAX].tolist()):
            end_ms = state.now_ms + duration_ms
            peak = checks.booked_peak(state, self._row, column, state.now_ms, end_ms)
            booked[durations_ms >= duration_ms] = min(peak, NO_LIMIT)
        return booked + claimed

    def _agent_limits(self) -> Iterator[_Headroom]:
        state = self._state
        quotas = state.quotas
        usage = quotas.agent_usage
        if self._row not in usage.limits and self._row not in usage.count_limits:
            return
        heads, groups = group_by_spender(state, self._options.slots)
        free = {each: [NO_LIMIT] * len(heads) for each in (*usage.limits.get(self._row, ()), -1)}
        for group, head in enumerate(work.counted(heads, 10)):
            chain = list(quotas.chain(quotas.charged_row(head.agent_type)))
            for _, row, column, limit in checks.agent_rules(state, chain):
                if row == self._row:
                    held = checks.held_by_agent(state, agent_of(state, head), row, column)
                    free[column][group] = limit - held
        for column, by_group in free.items():
            yield column, np.array(by_group)[groups]

    def _exceed_budgets(self) -> Mask:
        state = self._state
        options = self._options
        heads, groups = group_heads(
            state, options.slots, state.queue.buckets.spender[options.slots]
        )
        balances = [list(self._balances(head)) for head in work.counted(heads, 10)]
        # A request without a duration needs only a budget that is not exhausted.
        durations_ms = shortest_runs_ms(state, options.slots, open_ended_ms=1)
        if not self._looks_ahead:
            durations_ms[:] = 1
        # Products of amounts and durations can overflow int64, so this compares each distinct case once.
        runs = zip(options.members.tolist(), durations_ms.tolist(), strict=True)
        cases = list(
            zip(groups.tolist(), map(tuple, options.amounts.T.tolist()), runs, strict=True)
        )
        work.spend(len(cases))
        is_over = {
            (group, amounts, run): any(
                _least_spending(state, account, amounts, *run) > balance
                for account, balance in balances[group]
            )
            for group, amounts, run in work.counted(dict.fromkeys(cases), 5)
        }
        return np.array([is_over[case] for case in cases], np.bool_)

    def _balances(self, head: Queued) -> Iterator[tuple[Account, int]]:
        """Yield the budgets of the quota that a request spends, with their remaining unit-seconds."""
        state = self._state
        if head.terms.budget:
            return  # A delegation has a balance of its own.
        covering = spending.tenant_accounts(state, [self._row], head.workflow_id, head.tenant)
        for row, workflow, accounts in covering:
            for account in accounts:
                held = spending.held_for_calls(state, row, workflow, account.budget.kind)
                balance = undelegated_balance(state, row, account, workflow) - held
                yield account, max(balance // SECOND_MS, 0)


def group_by_spender(state: State, slots: Column) -> tuple[list[Queued], Column]:
    """Return the `group_heads` of the buckets that count against the same per-agent limits."""
    buckets = state.queue.buckets
    return group_heads(state, slots, buckets.spender[slots] << 32 | buckets.agent_type[slots])


def _least_spending(
    state: State, account: Account, amounts: tuple[int, ...], members: int, duration_ms: int
) -> int:
    parts = {column: amount for column, amount in enumerate(amounts) if amount}
    return checks.budget_needed(state, account, parts, members, duration_ms)
