"""The budget accounts of all quotas and workflows, and the timers of their events.

A quota has one `Account` per budget. With workflow budgets, each workflow in its subtree has accounts
too, but only while it has spent something in the current period. In this module, an empty `workflow`
selects the quota's own accounts.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, Final

from raftalloc.core import work
from raftalloc.core.model.accounting.costs import NO_PRICES
from raftalloc.core.model.accounting.pricing import PriceTable
from raftalloc.core.model.events import BudgetReached, BudgetRenewed
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.core.model.quotas.billing_calendar import UTC_CALENDAR, Calendar, Zone
from raftalloc.core.model.quotas.periods import (
    COST,
    LIFETIME,
    WORKFLOW_IDLE_MS,
)
from raftalloc.core.model.quotas.quota_spec import (
    NO_WORKFLOW,
    PREEMPT,
    SECOND_MS,
    Budget,
    BudgetKey,
    QuotaSpec,
)
from raftalloc.core.state.deadlines import Deadlines
from raftalloc.core.state.quotas.accounts import Account, Opening, Waiver

_NUMBER_MAX: Final = (1 << 63) - 1
WORKFLOWS_MAX: Final = 20_000
"""Workflows per quota, beyond which a new one replaces an old one that has no allocations. The limit
is soft: the table grows if `_drop_longest_idle` finds none.
"""
_EVICTION_CANDIDATES: Final = 16
# The timer types. A quota timer's subject is its row, and a workflow timer's is "ROW WORKFLOW".
_QUOTA_TIMER: Final = 0
_WORKFLOW_TIMER: Final = 1


class Budgets:
    """Accounts in declaration order, with timers for their events.

    Attributes:
        by_row: The accounts of each quota that has budgets or workflow budgets.
        cost_rows: Derived: the quotas with a cost budget, of their own or for workflows.
        workflow_budgets: Each quota's workflow budgets, with their kind columns.
        workflows: Accounts by quota row and workflow, least recently charged first.
        covered_columns: Derived: the columns that a budget counts, for each kind that has subtypes.
        prices: The prices that budgets are charged at.
        calendar: The days, weeks and months of all accounts.
        opening_rows: Derived: the quotas with an account whose earlier spending is not counted yet.
        sparing_reviews: The owners of sparing accounts that the current event has changed.
        deadlines: One timer per quota or workflow, for its next threshold or renewal.
    """

    __slots__ = (
        "by_row",
        "calendar",
        "cost_rows",
        "covered_columns",
        "deadlines",
        "dirty_rows",
        "opening_rows",
        "prices",
        "sparing_reviews",
        "workflow_budgets",
        "workflows",
    )

    def __init__(self) -> None:
        self.by_row: dict[int, list[Account]] = {}
        self.cost_rows: dict[int, None] = {}
        self.opening_rows: dict[int, None] = {}
        self.sparing_reviews: dict[tuple[int, str], None] = {}
        self.workflow_budgets: dict[int, list[tuple[Budget, int]]] = {}
        self.workflows: dict[int, OrderedDict[str, list[Account]]] = {}
        self.covered_columns: dict[int, tuple[int, ...]] = {}
        self.prices = PriceTable(NO_PRICES, 0)
        self.calendar = UTC_CALENDAR
        self.deadlines = Deadlines(self._due_ms)
        # Derived: quota rows whose budget preemptions need to be re-evaluated.
        self.dirty_rows: dict[int, None] = {}

    def _due_ms(self, _timer_type: int, subject: int | str) -> int:
        """Return the earliest due time among a timer's accounts, or 0 if all are idle."""
        return _earliest_due_ms(self.stored(*timer_owner(subject)))

    def _update_deadline(self, row: int, workflow: str = "") -> None:
        timer_type = _WORKFLOW_TIMER if workflow else _QUOTA_TIMER
        subject = f"{row} {workflow}" if workflow else row  # `timer_owner` reverses this.
        self.deadlines.push(_earliest_due_ms(self.stored(row, workflow)), timer_type, subject)
        self.deadlines.compact()

    def stored(self, row: int, workflow: str = "") -> list[Account]:
        """Return the accounts of a quota, or those that one of its workflows already has."""
        if not workflow:
            return self.by_row.get(row, [])
        return self.workflows[row].get(workflow, []) if row in self.workflows else []

    def columns_of(self, account: Account) -> tuple[int, ...]:
        """Return the columns of a budget's kind and of the subtypes that it covers."""
        return self.covered_columns.get(account.column) or (account.column,)

    def any_on(self, chain: Iterable[int]) -> bool:
        """Return whether any of these quotas has budgets or workflow budgets."""
        return bool(self.by_row) and not self.by_row.keys().isdisjoint(chain)

    def covering(
        self, chain: Iterable[int], workflow_id: str
    ) -> Iterator[tuple[int, str, list[Account]]]:
        """Yield (quota row, workflow or "", accounts) for the budgets that some work spends.

        `chain` is the work's quota and its ancestors. Work without a workflow ID shares the accounts
        of `NO_WORKFLOW`. A new workflow gets blank accounts. Pass changed ones to `store`.
        """
        workflow = workflow_id or NO_WORKFLOW
        for row in chain:
            if accounts := self.by_row.get(row):
                yield row, "", accounts
            if row in self.workflows:
                yield row, workflow, self.accounts(row, workflow)

    def accounts(self, row: int, workflow: str) -> list[Account]:
        """Return the stored accounts, or else blank ones for a workflow that has spent nothing."""
        return self.stored(row, workflow) or self._blank(row)

    def _blank(self, row: int) -> list[Account]:
        """Return unstored accounts for a new workflow. Their period starts with the first charge."""
        return [
            Account(budget, column, 0, 0, calendar=self.calendar, is_of_workflow=True)
            for budget, column in self.workflow_budgets[row]
        ]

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
        self.on_changed(row, workflow, now_ms)
        return has_displaced

    def may_displace(self, row: int, new_workflows: int) -> bool:
        """Return whether storing this many new workflows under a quota could displace another."""
        return len(self.workflows[row]) + new_workflows > WORKFLOWS_MAX

    def review_stops(self, row: int, workflow: str, now_ms: int) -> bool:
        """Note which accounts must preempt their open-ended work. Return whether that has changed."""
        has_changed = False
        for account in self.stored(row, workflow):
            before = account.stopped_load
            after = account.open_ended_load if account.is_stopping(now_ms) else 0
            if account.spares_until_ms:
                self.sparing_reviews[row, workflow] = None
            account.stopped_load = after
            has_changed |= after > before or (before > 0 and not after)
        if has_changed:
            self.dirty_rows[row] = None
        self._update_deadline(row, workflow)
        return has_changed

    def owned_accounts(self, row: int) -> Iterator[tuple[str, Account]]:
        """Yield (workflow or "", account) for the accounts of a quota and of its workflows."""
        for workflow in work.counted(("", *self.workflows.get(row, ())), 3):
            for account in self.stored(row, workflow):
                yield workflow, account

    def end_sparing(self, now_ms: int) -> None:
        """Let the changed accounts preempt again, if their sparing is over.

        Call it after an event, because a resize or a migration frees its commitment for a moment.
        """
        for row, workflow in self.sparing_reviews:
            for account in self.stored(row, workflow):
                if account.spares_until_ms and account.is_sparing_over(now_ms):
                    account.end_sparing()
                    if account.stopped_load:
                        self.dirty_rows[row] = None
        self.sparing_reviews.clear()

    def on_opening_changed(self, row: int) -> None:
        self.opening_rows.pop(row, None)
        if any(account.opening for account in self.stored(row)):
            self.opening_rows[row] = None

    def on_changed(self, row: int, workflow: str, now_ms: int) -> None:
        """Reschedule the accounts' timer, and forget a workflow whose accounts are all idle."""
        self.review_stops(row, workflow, now_ms)
        if workflow and all(account.idle for account in self.workflows[row][workflow]):
            del self.workflows[row][workflow]

    def may_preempt(self, row: int) -> bool:
        """Return whether an allocation in a subtree could be using a budget that must preempt it."""
        if any(each.must_preempt or each.stopped_load for each in self.by_row.get(row, ())):
            return True
        if any(budget.at_zero == PREEMPT for budget, _ in self.workflow_budgets.get(row, ())):
            return True
        workflows = work.counted(self.workflows.get(row, {}).values(), 1)
        return any(each.stopped_load for accounts in workflows for each in accounts)

    def recheck_exhausted(self) -> None:
        """Flag exhausted budgets after a preemption is cancelled: they may now have to preempt its victim."""
        self.dirty_rows.update((row, None) for row in self.by_row if self.may_preempt(row))

    def set_budgets(
        self, row: int, spec: QuotaSpec, column: Callable[[str], int], now_ms: int
    ) -> None:
        """Replace a quota's budgets. Spending carries over if kind and period are unchanged.

        `column` gives the column of a kind.
        """
        old_accounts = self.by_row.pop(row, [])
        tracked = self.workflows.pop(row, OrderedDict())
        old_workflow_budgets = self.workflow_budgets.pop(row, [])
        self.cost_rows.pop(row, None)
        if any(budget.kind == COST for budget in spec.budgets + spec.workflow_budgets):
            self.cost_rows[row] = None
        if spec.budgets or spec.workflow_budgets:
            budgets = [(budget, column(budget.kind)) for budget in spec.budgets]
            self.by_row[row] = _carry_over(old_accounts, budgets, self.calendar, now_ms)
        if spec.workflow_budgets:
            budgets = [(budget, column(budget.kind)) for budget in spec.workflow_budgets]
            self.workflow_budgets[row] = budgets
            self.workflows[row] = tracked
            if budgets != old_workflow_budgets:
                self._carry_over_workflows(row, now_ms)
        self.on_opening_changed(row)
        self._update_deadline(row)
        self.dirty_rows[row] = None

    def _carry_over_workflows(self, row: int, now_ms: int) -> None:
        """Adapt the accounts of a quota's workflows to its changed workflow budgets."""
        tracked = self.workflows[row]
        for workflow in work.counted(list(tracked), 20):
            was_running = any(account.is_in_use for account in tracked[workflow])
            tracked[workflow] = _carry_over(
                tracked[workflow], self.workflow_budgets[row], self.calendar, now_ms
            )
            for account in tracked[workflow]:
                account.is_of_workflow = True
            if was_running:  # A new lifetime budget must not expire while the allocations run.
                _restart_lifetimes(tracked[workflow], now_ms)
            self.on_changed(row, workflow, now_ms)

    def move_to(self, zone: Zone, now_ms: int) -> None:
        """Make every account follow a zone. The caller must recount the commitments, which resets the timers."""
        self.calendar = self.calendar.moved_to(zone, now_ms)
        for row in self.by_row:
            for _, account in self.owned_accounts(row):
                account.follow(self.calendar, now_ms)
            self.dirty_rows[row] = None

    def update_rates(self, row: int, used: Callable[[int, int], int], now_ms: int) -> None:
        """Set a quota's spending rates from `used(row, column)`."""
        accounts = self.by_row.get(row)
        # Cost and tokens are not resource kinds.
        metered = [account for account in accounts or () if account.column >= 0]
        for account in metered:
            rate = sum(used(row, column) for column in self.columns_of(account))
            # Usage has grown under an exhausted budget, so there may be more to preempt.
            if account.must_preempt and rate > account.rate:
                self.dirty_rows[row] = None
            account.set_rate(rate, now_ms)
        if metered:
            self._update_deadline(row)

    def waive(
        self, row: int, workflow: str, waivers: Sequence[Sequence[Waiver]], now_ms: int
    ) -> None:
        """Apply a list of waivers to each account of a quota or one of its workflows."""
        for account, account_waivers in zip(self.stored(row, workflow), waivers, strict=True):
            account.waive(account_waivers, now_ms)
        self.review_stops(row, workflow, now_ms)

    def find(self, row: int, key: BudgetKey, workflow: str = "") -> Account:
        """Return the account with the given `Budget.key`."""
        return next(account for account in self.stored(row, workflow) if account.budget.key == key)

    def apply_event(self, row: int, event: BudgetReached | BudgetRenewed, now_ms: int) -> None:
        """Record a reported threshold, or begin an account's next period."""
        account = self.find(row, (event.kind, event.period, event.length_ms), event.workflow)
        if isinstance(event, BudgetReached):
            account.reached = event.thousandths
        else:
            account.renew(now_ms)
        self.on_changed(row, event.workflow, now_ms)
        # A workflow's event can change the victims only if its budget preempts.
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
                renewed = replace(account)  # Use a copy: only `evolve` may change the state.
                # `spent` fills two fields of the event, and `budget.key` three: kind, period and length.
                spent = split_unit_ms(renewed.renew(now_ms))
                yield BudgetRenewed(name, *budget.key, *spent, renewed.ends_ms, workflow)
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
        """Serialize the workflows' accounts, least recently charged first."""
        return [
            [row, [_pack_account(account) for account in accounts], workflow]
            for row in sorted(self.workflows)
            for workflow, accounts in work.counted(self.workflows[row].items(), 4)
        ]

    def marks_to_snapshot(self) -> list[list[object]]:
        """Serialize the fields that few accounts have at any time."""
        return [
            [row, workflow, each.budget.key, *_pack_marks(each)]
            for row in sorted(self.by_row)
            for workflow, each in self.owned_accounts(row)
            if each.uneven_until_ms or each.spares_until_ms or each.opening or each.call_commitments
        ]

    def restore_marks(self, marks: Iterable[Sequence[Any]]) -> None:
        """Load the output of `marks_to_snapshot`, after `restore`."""
        for row, workflow, key, times, opening, *call_commitments in work.counted(marks, 5):
            account = self.find(row, tuple(key), workflow)
            account.uneven_until_ms, account.spares_until_ms, account.refuses_from_ms = map(
                int, times
            )
            account.call_commitments = tuple(map(int, call_commitments))
            if opening:
                at_ms, within, calls = opening
                account.opening = Opening(int(at_ms), tuple(within), int(calls))
                self.opening_rows[row] = None

    def restore(self, row: int, accounts: Sequence[Sequence[object]], workflow: str = "") -> None:
        """Load accounts after `set_budgets`. Raise `ValueError` if malformed."""
        if workflow:
            self.workflows[row][workflow] = self._blank(row)
        for account, packed in zip(self.stored(row, workflow), accounts, strict=True):
            _unpack_account(account, packed)
        self._update_deadline(row, workflow)
        self.dirty_rows[row] = None


def timer_owner(subject: int | str) -> tuple[int, str]:
    """Return the quota row and the workflow, if any, of a budget timer."""
    if isinstance(subject, int):
        return subject, ""
    row, _, workflow = subject.partition(" ")
    return int(row), workflow


def _earliest_due_ms(accounts: Sequence[Account]) -> int:
    if len(accounts) == 1:
        return accounts[0].timer_ms()
    return min(filter(None, map(Account.timer_ms, accounts)), default=0)


def _carry_over(
    before: Sequence[Account],
    budgets: Sequence[tuple[Budget, int]],
    calendar: Calendar,
    now_ms: int,
) -> list[Account]:
    """Return an account for each budget, reusing the old one with the same kind and period."""
    by_key = {account.budget.key: account for account in before}
    accounts = []
    for budget, column in budgets:
        ends_ms = calendar.end_ms(budget.period, budget.length_ms, now_ms)
        account = by_key.get(budget.key) or Account(
            budget, column, ends_ms, now_ms, calendar=calendar
        )
        if account.budget != budget:
            if account.budget.at_zero != budget.at_zero:
                account.end_sparing()
            account.budget = budget
            account.reached = 0  # The thresholds may have moved, so report them again.
        accounts.append(account)
    return accounts


def _restart_lifetimes(accounts: Sequence[Account], now_ms: int) -> None:
    """End a workflow's lifetime budgets `WORKFLOW_IDLE_MS` from now, or far later if it is running."""
    is_running = any(account.is_in_use for account in accounts)
    for account in accounts:
        if account.budget.period == LIFETIME:
            account.ends_ms = now_ms + (DURATION_MS_MAX if is_running else WORKFLOW_IDLE_MS)


def _drop_longest_idle(tracked: OrderedDict[str, list[Account]]) -> bool:
    """Look at a few of the oldest workflows, and forget the first that has no allocations."""
    for workflow in list(islice(tracked, _EVICTION_CANDIDATES)):
        if not any(account.is_in_use for account in tracked[workflow]):
            del tracked[workflow]
            return True
        tracked.move_to_end(workflow)  # Let the next call look at other workflows.
    return False


def _pack_account(account: Account) -> list[object]:
    """Return five fixed values, up to five optional ones (`billed`) and the list of past rolling steps."""
    billed = [account.load, account.calls, account.estimated, account.calls_since_ms]
    if account.fraction:
        billed.append(account.fraction)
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


def _pack_marks(account: Account) -> list[object]:
    times = [account.uneven_until_ms, account.spares_until_ms, account.refuses_from_ms]
    opening = account.opening
    opened = [opening.at_ms, opening.within, str(opening.calls)] if opening else []
    return [times, opened, *map(str, account.call_commitments)]


def _unpack_account(account: Account, packed: Sequence[object]) -> None:
    """Fill an account from the output of `_pack_account`."""
    *values, past_steps = packed
    assert isinstance(past_steps, list), "rolling steps must be a list"
    numbers = [int(str(value)) for value in values]
    account.spent, account.as_of_ms, account.rate, account.ends_ms, account.reached = numbers[:5]
    billed = numbers[5:9] or [0, 0, 0, 0]  # They are omitted if all are zero.
    account.load, account.calls, account.estimated, account.calls_since_ms = billed
    account.fraction = sum(numbers[9:])
    account.past_steps = tuple(int(str(step)) for step in past_steps)


def split_unit_ms(unit_ms: int) -> tuple[int, int]:
    """Split unit-ms into (unit-seconds capped at int64, remaining unit-ms)."""
    whole, rest = divmod(unit_ms, SECOND_MS)
    return min(whole, _NUMBER_MAX), rest
