"""Budgets over time: how much of a kind may be used at and below a quota node within a period, and what is spent of it.

An ACCOUNT is what is spent of one budget. Nothing polls it: it knows what was spent until `as_of_ms`, and the rate
since, so what is spent now, and the moment at which a threshold is reached, follow by whole numbers. Spent is what
allocations hold, from the first millisecond to the last; what a reservation holds and nobody has drawn is not. The unit
is one canonical unit for one millisecond (UNIT-MS), as in the ledger; records tell unit-seconds, which fit int64.

A ROLLING period goes on in STEPS: what counts is the step that runs and the STEPS before it, so that no span of its
length holds more than the amount, and what was spent comes back a step late.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from raftalloc.core.model.events import BudgetReached, BudgetRenewed
from raftalloc.core.model.periods import ALL, ROLLING, STEPS, end_after, step_ms
from raftalloc.core.model.quota_spec import PREEMPT, SECOND_MS, Budget
from raftalloc.core.state.deadlines import Deadlines

_NUMBER_MAX: Final = (1 << 63) - 1


@dataclass(slots=True)
class Account:
    """One budget of one node. spent: unit-ms in this period or step, until as_of_ms; rate: canonical units since then.

    ends_ms: of the period or step. reached: the highest threshold that was told. past: what the steps before spent,
    oldest first.
    """

    budget: Budget
    column: int
    ends_ms: int
    as_of_ms: int
    spent: int = 0
    rate: int = 0
    reached: int = 0
    past: tuple[int, ...] = ()

    @property
    def idle(self) -> bool:
        """Whether nothing counts and nothing is used: then periods pass without a word."""
        return not (self.spent or self.rate or self.reached or any(self.past))

    @property
    def cuts(self) -> bool:
        """Whether all of it is gone, and was told to be, and nobody may go on."""
        return self.reached == ALL and self.budget.at_zero == PREEMPT

    def spent_at(self, at_ms: int) -> int:
        """What counts at a moment between as_of_ms and the end of the period."""
        return sum(self.past) + self.spent + self.rate * (at_ms - self.as_of_ms)

    def left_at(self, at_ms: int) -> int:
        """What may still be spent; below 0 where what runs went on."""
        return self.budget.total - self.spent_at(at_ms)

    def use(self, rate: int, now_ms: int) -> None:
        """From now on so much is used."""
        if self.ends_ms <= now_ms:
            assert self.idle, "a period ends before anything else happens"
            self.ends_ms = end_after(self.budget.period, self.budget.length_ms, now_ms)
        self.spent += self.rate * (now_ms - self.as_of_ms)
        self.as_of_ms, self.rate = now_ms, rate

    def _needs(self, thousandths: int) -> int:
        """Unit-ms that reach a threshold."""
        return -(-self.budget.total * thousandths // ALL)

    def threshold_at(self, at_ms: int) -> int:
        """The highest threshold that is reached by then, and not told; 0: none."""
        ahead = (each for each in (*self.budget.warnings, ALL) if each > self.reached)
        spent = self.spent_at(at_ms)
        return max((each for each in ahead if self._needs(each) <= spent), default=0)

    def due_ms(self) -> int:
        """When there is something to tell: the next threshold, or the end of the period; 0: nothing, as things are."""
        if self.idle:
            return 0
        ahead = [each for each in (*self.budget.warnings, ALL) if each > self.reached]
        if ahead:
            missing = self._needs(min(ahead)) - self.spent_at(self.as_of_ms)
            if missing <= 0:
                return min(self.as_of_ms, self.ends_ms)
            if self.rate:
                return min(self.as_of_ms - (-missing // self.rate), self.ends_ms)
        return self.ends_ms

    def zero_ms(self, now_ms: int) -> int:
        """When nothing will be left if use stays as it is, within this period; 0: not in it."""
        left = self.left_at(now_ms)
        if left <= 0:
            return now_ms
        at_ms = now_ms - (-left // self.rate) if self.rate else 0
        return at_ms if at_ms < self.ends_ms or self.budget.period == ROLLING else 0

    def renew(self, now_ms: int) -> int:
        """Close every period that is over by now. Answers what was spent in the first, in unit-ms."""
        period, length_ms = self.budget.period, self.budget.length_ms
        closed = self.spent + self.rate * (self.ends_ms - self.as_of_ms)
        while self.ends_ms <= now_ms:
            spent = self.spent + self.rate * (self.ends_ms - self.as_of_ms)
            self.spent, self.as_of_ms = 0, self.ends_ms
            if period == ROLLING:
                self.past = (*self.past, spent)[-STEPS:]
                # Of a long time in which nothing changed, only the last steps count.
                passed = (now_ms - self.ends_ms) // step_ms(length_ms) - STEPS - 1
                self.ends_ms += max(0, passed) * step_ms(length_ms)
                self.as_of_ms = self.ends_ms
            self.ends_ms = end_after(period, length_ms, self.ends_ms)
        spent = self.spent_at(now_ms)
        told = (each for each in (*self.budget.warnings, ALL) if each <= self.reached)
        self.reached = max((each for each in told if self._needs(each) <= spent), default=0)
        return closed


class Budgets:
    """Accounts by row of the quota tree, in the order of the node's budgets; and when there is something to tell."""

    __slots__ = ("by_row", "deadlines", "to_look")

    def __init__(self) -> None:
        """Start without budgets."""
        self.by_row: dict[int, list[Account]] = {}
        self.deadlines = Deadlines(lambda _, row: self._due_ms(row))
        # Rows below which somebody may be to end, or to be spared; derived.
        self.to_look: dict[int, None] = {}

    def _due_ms(self, row: int | str) -> int:
        accounts = self.by_row.get(row, ()) if isinstance(row, int) else ()
        return min((at_ms for at_ms in (one.due_ms() for one in accounts) if at_ms), default=0)

    def _watch(self, row: int) -> None:
        """What is due of a row may have changed."""
        self.deadlines.push(self._due_ms(row), 0, row)

    def cuts(self, row: int) -> list[int]:
        """Columns that nobody may go on to use at and below a row."""
        accounts = self.by_row.get(row, ())
        return [one.column for one in accounts if one.cuts]

    def look_again(self) -> None:
        """Somebody who was to end is not to any more: a budget may have a word in that."""
        self.to_look.update((row, None) for row in self.by_row if self.cuts(row))

    def rule(
        self, row: int, budgets: Sequence[Budget], column: Callable[[str], int], now_ms: int
    ) -> None:
        """The budgets of a row from here on. What is spent of one that stays, by kind and period, stays spent."""
        before = {account.budget.key: account for account in self.by_row.pop(row, ())}
        for budget in budgets:
            ends_ms = end_after(budget.period, budget.length_ms, now_ms)
            new = Account(budget, column(budget.kind), ends_ms, now_ms)
            account = before.get(budget.key, new)
            if account.budget != budget:
                account.budget, account.reached = budget, 0
            self.by_row.setdefault(row, []).append(account)
        self._watch(row)
        self.to_look[row] = None

    def use(self, row: int, used: Callable[[int, int], int], now_ms: int) -> None:
        """So much is used at and below a row from now on. used: by row and column."""
        accounts = self.by_row.get(row)
        if accounts is None:
            return
        for account in accounts:
            rate = used(row, account.column)
            if account.cuts and rate > account.rate:
                self.to_look[row] = None
            account.use(rate, now_ms)
        self._watch(row)

    def find(self, row: int, key: tuple[str, int, int]) -> Account:
        """The account of one budget of a row."""
        return next(account for account in self.by_row[row] if account.budget.key == key)

    def told(self, row: int, event: BudgetReached | BudgetRenewed, now_ms: int) -> None:
        """Carry out what was told of a budget."""
        account = self.find(row, (event.kind, event.period, event.length_ms))
        if isinstance(event, BudgetReached):
            account.reached = event.thousandths
        else:
            account.renew(now_ms)
        self._watch(row)
        self.to_look[row] = None

    def due(self, row: int, name: str, now_ms: int) -> Iterator[BudgetReached | BudgetRenewed]:
        """What there is to tell of a row by now: of each budget one thing, the end of its period first."""
        for account in tuple(self.by_row[row]):
            if not 0 < account.due_ms() <= now_ms:
                continue
            budget = account.budget
            if account.ends_ms <= now_ms:
                after = replace(account)  # a copy: only `evolve` writes
                spent = parted(after.renew(now_ms))
                yield BudgetRenewed(name, *budget.key, *spent, after.ends_ms)
            else:
                spent, reached = parted(account.spent_at(now_ms)), account.threshold_at(now_ms)
                yield BudgetReached(
                    name, *budget.key, reached, budget.amount, *spent, account.ends_ms
                )

    def parts(self) -> list[list[object]]:
        """What cannot be derived, for a snapshot. What may not fit 64 bits stands there as text."""
        return [[row, [_packed(one) for one in self.by_row[row]]] for row in sorted(self.by_row)]

    def restore(self, row: int, accounts: Sequence[Sequence[object]]) -> None:
        """The inverse, once the rules of the row stand. Raises ValueError."""
        for account, (*numbers, past) in zip(self.by_row[row], accounts, strict=True):
            assert isinstance(past, list), "steps are a list"
            whole = [int(str(number)) for number in numbers]
            account.spent, account.as_of_ms, account.rate, account.ends_ms, account.reached = whole
            account.past = tuple(int(str(each)) for each in past)
        self._watch(row)
        self.to_look[row] = None


def _packed(one: Account) -> list[object]:
    past = [str(each) for each in one.past]
    return [str(one.spent), one.as_of_ms, one.rate, one.ends_ms, one.reached, past]


def parted(unit_ms: int) -> tuple[int, int]:
    """(unit-seconds, the rest in unit-ms), as records have it."""
    whole, rest = divmod(unit_ms, SECOND_MS)
    return min(whole, _NUMBER_MAX), rest
