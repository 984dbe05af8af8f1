"""Accounting of cumulative resource usage against quota budgets.

Each account stores the amount spent up to `as_of_ms` and the constant rate since then. Current
spending and threshold times follow by integer arithmetic, without polling. Allocations in the
quota's subtree are charged for their whole lifetime; reserved but unallocated capacity is not.
Accounts use unit-ms (one canonical unit for one millisecond), as the usage ledger does. Events use
unit-seconds to fit int64.

A rolling budget counts the current step and the previous `ROLLING_STEPS`. This covers every window
of the budget's length, at the cost of refunding spending one step late.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from raftalloc.core.model.events import BudgetReached, BudgetRenewed
from raftalloc.core.model.periods import EXHAUSTED, ROLLING, ROLLING_STEPS, period_end_ms, step_ms
from raftalloc.core.model.quota_spec import PREEMPT, SECOND_MS, Budget
from raftalloc.core.state.deadlines import Deadlines

_NUMBER_MAX: Final = (1 << 63) - 1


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

    @property
    def idle(self) -> bool:
        """Whether there is no spending or usage. Idle accounts emit no renewal events."""
        return not (self.spent or self.rate or self.reached or any(self.past_steps))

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
        self.as_of_ms, self.rate = now_ms, rate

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
        unreported = [
            threshold
            for threshold in (*self.budget.warnings, EXHAUSTED)
            if threshold > self.reached
        ]
        if unreported:
            missing = self._threshold_amount(min(unreported)) - self.spent_at(self.as_of_ms)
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
        period, length_ms = self.budget.period, self.budget.length_ms
        closed = self.spent + self.rate * (self.ends_ms - self.as_of_ms)
        while self.ends_ms <= now_ms:
            spent = self.spent + self.rate * (self.ends_ms - self.as_of_ms)
            self.spent, self.as_of_ms = 0, self.ends_ms
            if period == ROLLING:
                self.past_steps = (*self.past_steps, spent)[-ROLLING_STEPS:]
                # After a long gap, skip the steps that fall outside the window.
                skipped_steps = (now_ms - self.ends_ms) // step_ms(length_ms) - ROLLING_STEPS - 1
                self.ends_ms += max(0, skipped_steps) * step_ms(length_ms)
                self.as_of_ms = self.ends_ms
            self.ends_ms = period_end_ms(period, length_ms, self.ends_ms)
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
        return closed


class Budgets:
    """Accounts by quota row, in declaration order, with timers for their events."""

    __slots__ = ("by_row", "deadlines", "dirty_rows")

    def __init__(self) -> None:
        self.by_row: dict[int, list[Account]] = {}
        self.deadlines = Deadlines(lambda _, row: self._due_ms(row))
        # Derived: quota rows whose budget preemptions need to be re-evaluated.
        self.dirty_rows: dict[int, None] = {}

    def _due_ms(self, row: int | str) -> int:
        accounts = self.by_row.get(row, ()) if isinstance(row, int) else ()
        return min(
            (at_ms for at_ms in (account.due_ms() for account in accounts) if at_ms), default=0
        )

    def _update_deadline(self, row: int) -> None:
        self.deadlines.push(self._due_ms(row), 0, row)
        self.deadlines.compact()

    def preempting_columns(self, row: int) -> list[int]:
        """Return the kind columns whose exhausted budgets require preemption in a subtree."""
        accounts = self.by_row.get(row, ())
        return [account.column for account in accounts if account.must_preempt]

    def recheck_exhausted(self) -> None:
        """Flag exhausted budgets for re-evaluation, since they may apply to a spared victim."""
        self.dirty_rows.update((row, None) for row in self.by_row if self.preempting_columns(row))

    def invalidate_commitments(self) -> None:
        """Drop the derived totals after allocations have moved between subtrees."""
        for accounts in self.by_row.values():
            for account in accounts:
                account.commitments = None

    def set_budgets(
        self, row: int, budgets: Sequence[Budget], column: Callable[[str], int], now_ms: int
    ) -> None:
        """Replace a quota's budgets. Spending carries over if kind and period are unchanged."""
        before = {account.budget.key: account for account in self.by_row.pop(row, ())}
        for budget in budgets:
            ends_ms = period_end_ms(budget.period, budget.length_ms, now_ms)
            new = Account(budget, column(budget.kind), ends_ms, now_ms)
            account = before.get(budget.key, new)
            if account.budget != budget:
                account.budget, account.reached = budget, 0
            self.by_row.setdefault(row, []).append(account)
        self._update_deadline(row)
        self.dirty_rows[row] = None

    def update_rates(self, row: int, used: Callable[[int, int], int], now_ms: int) -> None:
        """Set a quota's spending rates from `used(row, column)`."""
        accounts = self.by_row.get(row)
        if accounts is None:
            return
        for account in accounts:
            rate = used(row, account.column)
            if account.must_preempt and rate > account.rate:
                self.dirty_rows[row] = None
            account.set_rate(rate, now_ms)
        self._update_deadline(row)

    def find(self, row: int, key: tuple[str, int, int]) -> Account:
        """Return the account with the given `Budget.key`."""
        return next(account for account in self.by_row[row] if account.budget.key == key)

    def apply_event(self, row: int, event: BudgetReached | BudgetRenewed, now_ms: int) -> None:
        account = self.find(row, (event.kind, event.period, event.length_ms))
        if isinstance(event, BudgetReached):
            account.reached = event.thousandths
        else:
            account.renew(now_ms)
        self._update_deadline(row)
        self.dirty_rows[row] = None

    def due_events(
        self, row: int, name: str, now_ms: int
    ) -> Iterator[BudgetReached | BudgetRenewed]:
        """Yield at most one due event per budget. Renewals take precedence over thresholds."""
        for account in tuple(self.by_row[row]):
            if not 0 < account.due_ms() <= now_ms:
                continue
            budget = account.budget
            if account.ends_ms <= now_ms:
                after = replace(account)  # Use a copy: only `evolve` may change the state.
                spent = split_unit_ms(after.renew(now_ms))
                yield BudgetRenewed(name, *budget.key, *spent, after.ends_ms)
            else:
                spent, reached = (
                    split_unit_ms(account.spent_at(now_ms)),
                    account.threshold_at(now_ms),
                )
                yield BudgetReached(
                    name, *budget.key, reached, budget.amount, *spent, account.ends_ms
                )

    def to_snapshot(self) -> list[list[object]]:
        """Serialize the accounts. Values that may exceed 64 bits become strings."""
        return [
            [row, [_pack_account(account) for account in self.by_row[row]]]
            for row in sorted(self.by_row)
        ]

    def restore(self, row: int, accounts: Sequence[Sequence[object]]) -> None:
        """Load a quota's accounts after `set_budgets`. Raise `ValueError` if malformed."""
        for account, (*numbers, past) in zip(self.by_row[row], accounts, strict=True):
            assert isinstance(past, list), "rolling steps must be a list"
            whole = [int(str(number)) for number in numbers]
            account.spent, account.as_of_ms, account.rate, account.ends_ms, account.reached = whole
            account.past_steps = tuple(int(str(step)) for step in past)
        self._update_deadline(row)
        self.dirty_rows[row] = None


def _pack_account(account: Account) -> list[object]:
    past = [str(step) for step in account.past_steps]
    return [
        str(account.spent),
        account.as_of_ms,
        account.rate,
        account.ends_ms,
        account.reached,
        past,
    ]


def split_unit_ms(unit_ms: int) -> tuple[int, int]:
    """Split unit-ms into (unit-seconds capped at int64, remaining unit-ms)."""
    whole, rest = divmod(unit_ms, SECOND_MS)
    return min(whole, _NUMBER_MAX), rest
