"""Accounting of cumulative resource usage against quota budgets.

Each account stores the amount spent up to `as_of_ms` and the constant rate since then. Current
spending and threshold times follow by integer arithmetic, without polling. Allocations in the
quota's subtree are charged for their whole lifetime; reserved but unallocated capacity is not.
Accounts use unit-ms (one canonical unit for one millisecond), as the usage ledger does. Events use
unit-seconds to fit int64.

A rolling budget counts the current step and the previous `ROLLING_STEPS`. This covers every window
of the budget's length, at the cost of refunding spending one step late.

API calls add lump sums. A workflow has accounts only while it has spent something.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.model.costs import NO_PRICES
from raftalloc.core.model.events import BudgetReached, BudgetRenewed
from raftalloc.core.model.periods import (
    COST,
    EXHAUSTED,
    LIFETIME,
    ROLLING,
    ROLLING_STEPS,
    WORKFLOW_IDLE_MS,
    period_end_ms,
    step_ms,
)
from raftalloc.core.model.pricing import SCALED_PER_PICO, PriceTable
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.core.model.quota_spec import NO_WORKFLOW, PREEMPT, SECOND_MS, Budget, QuotaSpec
from raftalloc.core.state.deadlines import Deadlines

_NUMBER_MAX: Final = (1 << 63) - 1
WORKFLOWS_MAX: Final = 20_000
"""Workflows per quota, beyond which a new one replaces the one that has been idle the longest."""
_QUOTA_TIMER, _WORKFLOW_TIMER = range(2)


@dataclass(slots=True)
class Commitments:
    """Totals over an account's allocations that have a duration. See `quota.commitments`.

    Attributes:
        short_rate: Canonical units of the allocations that last at most `period_ms`.
        weighted_ends: Sum of amount * end time over those allocations.
        long_rate: Canonical units of the longer allocations, which commit whole periods.
    """

    period_ms: int
    short_rate: int = 0
    weighted_ends: int = 0
    long_rate: int = 0

    def add(self, amount: int, granted_ms: int, ends_ms: int) -> None:
        """Count an allocation, or remove it if `amount` is negative."""
        if ends_ms - granted_ms > self.period_ms:
            self.long_rate += amount
        else:
            self.short_rate += amount
            self.weighted_ends += amount * ends_ms


class Waiver(NamedTuple):
    """A part of an account's rate that is not charged for a time."""

    from_ms: int
    until_ms: int
    rate: int


@dataclass(slots=True)
class Account:
    """Spending against one budget of one quota.

    Attributes:
        ends_ms: End of the current period or rolling step.
        spent: Unit-ms spent in this period or step, up to `as_of_ms`.
        rate: Canonical units in use since `as_of_ms`.
        reached: Highest threshold already reported, in thousandths.
        past_steps: Spending in previous rolling steps, oldest first.
        commitments: Derived; None until first needed.
        load: The exact sum behind `rate`, for an account that `quota.spending` tallies.
        calls: The part of `spent` that API calls caused.
        estimated: The part of `calls` that can still be taken back.
        calls_since_ms: Time of the first call in this period or step.
        waivers: Kept for the renewal that follows in the same log entry.
    """

    budget: Budget
    column: int
    ends_ms: int
    as_of_ms: int
    spent: int = 0
    rate: int = 0
    reached: int = 0
    past_steps: tuple[int, ...] = ()
    commitments: Commitments | None = field(default=None, compare=False)
    load: int = 0
    calls: int = 0
    estimated: int = 0
    calls_since_ms: int = 0
    waivers: Sequence[Waiver] = ()

    @property
    def idle(self) -> bool:
        """Whether there is no spending or usage. Idle accounts emit no renewal events."""
        return not (self.spent or self.rate or self.load or self.reached or any(self.past_steps))

    @property
    def must_preempt(self) -> bool:
        """Whether exhaustion has been reported and active allocations must be preempted."""
        return self.reached == EXHAUSTED and self.budget.at_zero == PREEMPT

    def spent_at(self, at_ms: int) -> int:
        """Return the unit-ms spent by a time between `as_of_ms` and the end of the period."""
        return sum(self.past_steps) + self.spent + self.rate * (at_ms - self.as_of_ms)

    def remaining_at(self, at_ms: int) -> int:
        """Return the balance in unit-ms, which is negative if overspent."""
        return self.budget.total_unit_ms - self.spent_at(at_ms)

    def set_rate(self, rate: int, now_ms: int) -> None:
        """Accrue spending up to `now_ms`, then switch to the new rate."""
        if self.ends_ms <= now_ms:
            assert self.idle, "an expired period must be renewed before its rate changes"
            self.ends_ms = period_end_ms(self.budget.period, self.budget.length_ms, now_ms)
        self.spent += self.rate * (now_ms - self.as_of_ms)
        if self.budget.kind == COST:  # Add the fraction that `rate_of` rounded away.
            self.spent += self.load % SCALED_PER_PICO * (now_ms - self.as_of_ms) // SCALED_PER_PICO
        self.as_of_ms = now_ms
        self.rate = rate

    def rate_of(self, load: int) -> int:
        return load // SCALED_PER_PICO if self.budget.kind == COST else load

    def set_load(self, load: int, now_ms: int) -> None:
        self.set_rate(self.rate_of(load), now_ms)
        self.load = load

    def bill(self, amount: int, estimated: int, estimated_ms: int, now_ms: int) -> None:
        """Add the cost of calls, of which `estimated` is the change in estimates.

        A negative amount corrects estimates made up to `estimated_ms`. Only those that this period
        paid for are refunded.
        """
        self.set_rate(self.rate, now_ms)
        amount = max(amount, -self.estimated if estimated_ms >= self.calls_since_ms else 0)
        self.spent += amount
        self.calls += amount
        self.estimated = max(0, min(self.estimated + estimated, self.calls))
        self.calls_since_ms = (self.calls_since_ms or now_ms) if self.calls else 0
        if amount < 0:
            self._lower_reached(now_ms)

    def waive(self, waivers: Sequence[Waiver], now_ms: int) -> None:
        """Leave parts of the time since `as_of_ms` uncharged."""
        if self.rate:
            self.waivers = waivers
            if now_ms < self.ends_ms:
                self._apply_waivers(now_ms)

    def _apply_waivers(self, now_ms: int) -> None:
        self.spent = self._accrued(now_ms)
        self.as_of_ms = now_ms
        self.waivers = ()

    def _accrued(self, at_ms: int) -> int:
        """Return the spending in this period or step by `at_ms`, less the waivers."""
        waived = sum(
            rate * max(0, min(until_ms, at_ms) - max(from_ms, self.as_of_ms))
            for from_ms, until_ms, rate in work.counted(self.waivers, 1)
        )
        return self.spent + self.rate * (at_ms - self.as_of_ms) - waived

    def _threshold_amount(self, thousandths: int) -> int:
        """Convert a threshold to unit-ms, rounding up."""
        return -(-self.budget.total_unit_ms * thousandths // EXHAUSTED)

    def threshold_at(self, at_ms: int) -> int:
        """Return the highest unreported threshold reached by `at_ms`, or 0."""
        unreported = (
            threshold
            for threshold in (*self.budget.warnings, EXHAUSTED)
            if threshold > self.reached
        )
        spent = self.spent_at(at_ms)
        return max(
            (threshold for threshold in unreported if self._threshold_amount(threshold) <= spent),
            default=0,
        )

    def due_ms(self) -> int:
        """Return the time of the next threshold or period end, or 0 if idle."""
        if self.idle:
            return 0
        if self.reached < EXHAUSTED:
            upcoming = EXHAUSTED
            for threshold in self.budget.warnings:
                if self.reached < threshold < upcoming:
                    upcoming = threshold
            missing = self._threshold_amount(upcoming) - self.spent - sum(self.past_steps)
            if missing <= 0:
                return min(self.as_of_ms, self.ends_ms)
            if self.rate:
                return min(self.as_of_ms - (-missing // self.rate), self.ends_ms)
        return self.ends_ms

    def exhaustion_ms(self, now_ms: int) -> int:
        """Project when the budget runs out at the current rate; 0 if not in this period."""
        remaining = self.remaining_at(now_ms)
        if remaining <= 0:
            return now_ms
        at_ms = now_ms - (-remaining // self.rate) if self.rate else 0
        return at_ms if at_ms < self.ends_ms or self.budget.period == ROLLING else 0

    def renew(self, now_ms: int) -> int:
        """Close all elapsed periods and return the unit-ms spent in the first."""
        period = self.budget.period
        length_ms = self.budget.length_ms
        closed = self._accrued(self.ends_ms)
        while self.ends_ms <= now_ms:
            spent = self._accrued(self.ends_ms) if period == ROLLING else 0
            self.spent, self.as_of_ms = 0, self.ends_ms
            if period == ROLLING:
                self.past_steps = (*self.past_steps, spent)[-ROLLING_STEPS:]
                # After a long gap, skip the steps that fall outside the window.
                skipped_steps = (now_ms - self.ends_ms) // step_ms(length_ms) - ROLLING_STEPS - 1
                self.ends_ms += max(0, skipped_steps) * step_ms(length_ms)
                self.as_of_ms = self.ends_ms
            self.ends_ms = period_end_ms(period, length_ms, self.ends_ms)
        if self.waivers:
            self._apply_waivers(now_ms)
        self.calls = self.estimated = self.calls_since_ms = 0
        self._lower_reached(now_ms)
        return closed

    def renews_ms(self, now_ms: int) -> int:
        """Return the end of the current period or step, or 0 while a workflow's allocations run."""
        if self.ends_ms <= now_ms:  # The account has been idle since its period ended.
            return period_end_ms(self.budget.period, self.budget.length_ms, now_ms)
        is_open = self.budget.period == LIFETIME and self.ends_ms > now_ms + WORKFLOW_IDLE_MS
        return 0 if is_open else self.ends_ms

    def _lower_reached(self, now_ms: int) -> None:
        spent = self.spent_at(now_ms)
        reported = (
            threshold
            for threshold in (*self.budget.warnings, EXHAUSTED)
            if threshold <= self.reached
        )
        self.reached = max(
            (threshold for threshold in reported if self._threshold_amount(threshold) <= spent),
            default=0,
        )


class Budgets:
    """Accounts in declaration order, with timers for their events.

    Attributes:
        by_row: The accounts of each quota that has budgets or workflow budgets.
        workflow_budgets: Each quota's workflow budgets, with their kind columns.
        workflows: Accounts by quota row and workflow, least recently charged first.
        prices: The prices that budgets are charged at.
    """

    __slots__ = ("by_row", "deadlines", "dirty_rows", "prices", "workflow_budgets", "workflows")

    def __init__(self) -> None:
        self.by_row: dict[int, list[Account]] = {}
        self.workflow_budgets: dict[int, list[tuple[Budget, int]]] = {}
        self.workflows: dict[int, OrderedDict[str, list[Account]]] = {}
        self.prices = PriceTable(NO_PRICES, 0)
        self.deadlines = Deadlines(self._due_ms)
        # Derived: quota rows whose budget preemptions need to be re-evaluated.
        self.dirty_rows: dict[int, None] = {}

    def _due_ms(self, _: int, subject: int | str) -> int:
        accounts = self.stored(*timer_owner(subject))
        return min(filter(None, map(Account.due_ms, accounts)), default=0)

    def _update_deadline(self, row: int, workflow: str = "") -> None:
        timer = (_WORKFLOW_TIMER, f"{row} {workflow}") if workflow else (_QUOTA_TIMER, row)
        self.deadlines.push(self._due_ms(*timer), *timer)
        self.deadlines.compact()

    def stored(self, row: int, workflow: str = "") -> list[Account]:
        """Return the accounts of a quota, or those that one of its workflows already has."""
        if not workflow:
            return self.by_row.get(row, [])
        return self.workflows[row].get(workflow, []) if row in self.workflows else []

    def covering(
        self, chain: Iterable[int], workflow_id: str
    ) -> Iterator[tuple[int, str, list[Account]]]:
        """Yield (quota row, workflow or "", accounts) for the budgets that some work spends.

        A new workflow gets blank accounts. Pass changed ones to `store`.
        """
        workflow = workflow_id or NO_WORKFLOW
        for row in chain:
            if accounts := self.by_row.get(row):
                yield row, "", accounts
            if row in self.workflows:
                yield row, workflow, self.accounts(row, workflow)

    def accounts(self, row: int, workflow: str) -> list[Account]:
        """Return the accounts of a quota or workflow that has budgets."""
        return self.stored(row, workflow) or self._blank(row)

    def _blank(self, row: int) -> list[Account]:
        return [Account(budget, column, 0, 0) for budget, column in self.workflow_budgets[row]]

    def store(self, row: int, workflow: str, accounts: list[Account], now_ms: int) -> bool:
        """Record a charge to the accounts. Return whether it displaced another workflow's."""
        has_displaced = False
        if workflow:
            tracked = self.workflows[row]
            if workflow not in tracked and len(tracked) >= WORKFLOWS_MAX:
                has_displaced = _drop_longest_idle(tracked)
            tracked[workflow] = accounts
            tracked.move_to_end(workflow)
            _restart_lifetimes(accounts, now_ms)
        self._on_changed(row, workflow)
        return has_displaced

    def _on_changed(self, row: int, workflow: str) -> None:
        if workflow and all(account.idle for account in self.workflows[row][workflow]):
            del self.workflows[row][workflow]
        self._update_deadline(row, workflow)

    def may_preempt(self, row: int) -> bool:
        """Return whether an allocation in a subtree could be using an exhausted `PREEMPT` budget."""
        return any(account.must_preempt for account in self.by_row.get(row, ())) or any(
            budget.at_zero == PREEMPT for budget, _ in self.workflow_budgets.get(row, ())
        )

    def recheck_exhausted(self) -> None:
        """Flag exhausted budgets for re-evaluation, since they may apply to a spared victim."""
        self.dirty_rows.update((row, None) for row in self.by_row if self.may_preempt(row))

    def invalidate_commitments(self) -> None:
        """Drop the derived totals after allocations have moved between subtrees."""
        for accounts in self.by_row.values():
            for account in accounts:
                account.commitments = None

    def set_budgets(
        self, row: int, spec: QuotaSpec, column: Callable[[str], int], now_ms: int
    ) -> None:
        """Replace a quota's budgets. Spending carries over if kind and period are unchanged."""
        before = self.by_row.pop(row, [])
        tracked = self.workflows.pop(row, OrderedDict())
        previous = self.workflow_budgets.pop(row, [])
        if spec.budgets or spec.workflow_budgets:
            budgets = [(each, column(each.kind)) for each in spec.budgets]
            self.by_row[row] = _carry_over(before, budgets, now_ms)
        if budgets := [(each, column(each.kind)) for each in spec.workflow_budgets]:
            self.workflow_budgets[row] = budgets
            self.workflows[row] = tracked
            for workflow in work.counted(list(tracked) if budgets != previous else (), 20):
                was_running = any(account.load for account in tracked[workflow])
                tracked[workflow] = _carry_over(tracked[workflow], budgets, now_ms)
                if was_running:
                    _restart_lifetimes(tracked[workflow], now_ms)
                self._on_changed(row, workflow)
        self._update_deadline(row)
        self.dirty_rows[row] = None

    def update_rates(self, row: int, used: Callable[[int, int], int], now_ms: int) -> None:
        """Set a quota's spending rates from `used(row, column)`."""
        accounts = self.by_row.get(row)
        if accounts is None:
            return
        for account in accounts:
            if account.column < 0:
                continue
            rate = used(row, account.column)
            if account.must_preempt and rate > account.rate:
                self.dirty_rows[row] = None
            account.set_rate(rate, now_ms)
        self._update_deadline(row)

    def waive(
        self, row: int, workflow: str, waivers: Sequence[Sequence[Waiver]], now_ms: int
    ) -> None:
        """Apply a list of waivers to each account of a quota or one of its workflows."""
        for account, own in zip(self.stored(row, workflow), waivers, strict=True):
            account.waive(own, now_ms)
        self._update_deadline(row, workflow)

    def find(self, row: int, key: tuple[str, int, int], workflow: str = "") -> Account:
        """Return the account with the given `Budget.key`."""
        return next(account for account in self.stored(row, workflow) if account.budget.key == key)

    def apply_event(self, row: int, event: BudgetReached | BudgetRenewed, now_ms: int) -> None:
        account = self.find(row, (event.kind, event.period, event.length_ms), event.workflow)
        if isinstance(event, BudgetReached):
            account.reached = event.thousandths
        else:
            account.renew(now_ms)
        self._on_changed(row, event.workflow)
        if not event.workflow or account.budget.at_zero == PREEMPT:
            self.dirty_rows[row] = None

    def due_events(
        self, row: int, workflow: str, name: str, now_ms: int
    ) -> Iterator[BudgetReached | BudgetRenewed]:
        """Yield at most one due event per budget. Renewals take precedence over thresholds."""
        for account in tuple(self.stored(row, workflow)):
            if not 0 < account.due_ms() <= now_ms:
                continue
            budget = account.budget
            if account.ends_ms <= now_ms:
                after = replace(account)  # Use a copy: only `evolve` may change the state.
                spent = split_unit_ms(after.renew(now_ms))
                yield BudgetRenewed(name, *budget.key, *spent, after.ends_ms, workflow)
            else:
                spent = split_unit_ms(account.spent_at(now_ms))
                reached = account.threshold_at(now_ms)
                yield BudgetReached(
                    name,
                    *budget.key,
                    reached,
                    budget.amount,
                    *spent,
                    account.renews_ms(now_ms),
                    workflow,
                )

    def to_snapshot(self) -> list[list[object]]:
        """Serialize the accounts. Values that may exceed 64 bits become strings."""
        return [
            [row, [_pack_account(account) for account in self.by_row[row]]]
            for row in sorted(self.by_row)
        ]

    def workflows_to_snapshot(self) -> list[list[object]]:
        return [
            [row, [_pack_account(account) for account in accounts], workflow]
            for row in sorted(self.workflows)
            for workflow, accounts in work.counted(self.workflows[row].items(), 4)
        ]

    def restore(self, row: int, accounts: Sequence[Sequence[object]], workflow: str = "") -> None:
        """Load accounts after `set_budgets`. Raise `ValueError` if malformed."""
        if workflow:
            self.workflows[row][workflow] = self._blank(row)
        for account, (*numbers, past) in zip(self.stored(row, workflow), accounts, strict=True):
            assert isinstance(past, list), "rolling steps must be a list"
            whole = [int(str(number)) for number in numbers]
            whole, billed = whole[:5], whole[5:] or [0] * 4
            account.spent, account.as_of_ms, account.rate, account.ends_ms, account.reached = whole
            account.load, account.calls, account.estimated, account.calls_since_ms = billed
            account.past_steps = tuple(int(str(step)) for step in past)
        self._update_deadline(row, workflow)
        self.dirty_rows[row] = None


def timer_owner(subject: int | str) -> tuple[int, str]:
    """Return the quota row and the workflow, if any, of a budget timer."""
    if isinstance(subject, int):
        return subject, ""
    row, _, workflow = subject.partition(" ")
    return int(row), workflow


def _carry_over(
    before: Sequence[Account], budgets: Sequence[tuple[Budget, int]], now_ms: int
) -> list[Account]:
    by_key = {account.budget.key: account for account in before}
    accounts = []
    for budget, column in budgets:
        ends_ms = period_end_ms(budget.period, budget.length_ms, now_ms)
        account = by_key.get(budget.key) or Account(budget, column, ends_ms, now_ms)
        if account.budget != budget:
            account.budget = budget
            account.reached = 0
        accounts.append(account)
    return accounts


def _restart_lifetimes(accounts: Sequence[Account], now_ms: int) -> None:
    is_running = any(account.load for account in accounts)
    for account in accounts:
        if account.budget.period == LIFETIME:
            account.ends_ms = now_ms + (DURATION_MS_MAX if is_running else WORKFLOW_IDLE_MS)


def _drop_longest_idle(tracked: OrderedDict[str, list[Account]]) -> bool:
    """Look at a few of the oldest workflows, and forget the first that has no allocations."""
    for workflow in list(islice(tracked, 16)):
        if not any(account.load for account in tracked[workflow]):
            del tracked[workflow]
            return True
        tracked.move_to_end(workflow)
    return False


def _pack_account(account: Account) -> list[object]:
    billed = account.load, account.calls, account.estimated, account.calls_since_ms
    past = [str(step) for step in account.past_steps]
    return [
        str(account.spent),
        account.as_of_ms,
        account.rate if account.rate <= _NUMBER_MAX else str(account.rate),
        account.ends_ms,
        account.reached,
        *(map(str, billed) if any(billed) else ()),
        past,
    ]


def split_unit_ms(unit_ms: int) -> tuple[int, int]:
    """Split unit-ms into (unit-seconds capped at int64, remaining unit-ms)."""
    whole, rest = divmod(unit_ms, SECOND_MS)
    return min(whole, _NUMBER_MAX), rest
