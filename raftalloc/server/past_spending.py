"""Read what the teams of new budgets have spent in those budgets' periods, from the rollups."""

from collections import defaultdict
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.quota_spec import BudgetKey, EarlierSpending
from raftalloc.core.quota.spending import covered_kinds
from raftalloc.server.convert.costs import pack_prices

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Sequence

    from raftalloc.core.state.root import State

STEPS_PER_READ: Final = 4
"""A rolling window is read in parts of this many steps, each of which leaves the window as one."""

Totals = list[int]
"""The unit-seconds spent since each of a new budget's `starts`."""


class NewBudget(NamedTuple):
    """A budget that was set at `at_ms`, by a caller confined to the subtrees `within`, if any.

    A calendar budget counts the spending since `from_ms`.
    """

    quota: str
    key: BudgetKey
    at_ms: int
    within: tuple[str, ...]
    from_ms: int

    @classmethod
    def of(
        cls, state: State, quota: str, key: BudgetKey, at_ms: int, within: tuple[str, ...] = ()
    ) -> NewBudget:
        period = key[1]
        is_rolling = period == periods.ROLLING
        from_ms = 0 if is_rolling else state.budgets.calendar.counted_from_ms(period, at_ms)
        return cls(quota, key, at_ms, within, from_ms)

    @property
    def kind(self) -> str:
        return self.key[0]

    @property
    def starts(self) -> list[int]:
        """The start of the current period, or those of a rolling window's parts, latest first."""
        _, period, length_ms = self.key
        if period != periods.ROLLING:
            return [self.from_ms]
        steps = range(STEPS_PER_READ, periods.ROLLING_STEPS + 1, STEPS_PER_READ)
        return [self.at_ms - length_ms * each // periods.ROLLING_STEPS for each in steps]

    def to_spending(self, totals: Totals) -> Iterator[EarlierSpending]:
        """Yield the spending between each two starts. The latest part is there even if it is 0."""
        for number, (later, total) in enumerate(pairwise([0, *totals])):
            amount = min(max(0, total - later), periods.AMOUNT_S_MAX)
            if amount or not number:
                steps_ago = number * STEPS_PER_READ
                yield EarlierSpending(self.quota, *self.key, amount, steps_ago, self.at_ms)

    @classmethod
    def unpack(cls, values: Sequence[Any]) -> NewBudget:
        """Rebuild one that came from another process."""
        quota, key, at_ms, within, from_ms = values
        return cls(quota, tuple(key), at_ms, tuple(within), from_ms)


def list_incomplete(state: State) -> list[NewBudget]:
    """Return the budgets that await their earlier spending, oldest first."""
    found = [
        NewBudget.of(
            state, state.quotas.names[row], account.budget.key, opening.at_ms, opening.within
        )
        for row in work.counted(state.budgets.opening_rows, 5)
        for account in state.budgets.stored(row)
        if (opening := account.opening)
    ]
    return sorted(found, key=lambda each: (each.at_ms, each.quota))


async def read_totals(
    state: State,
    budgets: Sequence[NewBudget],
    until_ms: int,
    run_task: Callable[..., Awaitable[Any]],
) -> dict[NewBudget, Totals]:
    """Return each budget's spending up to and including `until_ms`, through a rollup worker's task."""
    prices = pack_prices(state.prices)
    covered = {each.kind: covered_kinds(state, each.kind) for each in budgets}
    alike = defaultdict(list)
    for budget in work.counted(budgets, 2):
        alike[budget.key, budget.at_ms].append(budget)
    totals: dict[NewBudget, Totals] = {budget: [] for budget in budgets}
    for group in alike.values():
        kind = group[0].kind
        quotas = [each.quota for each in group]
        for from_ms in group[0].starts:
            span = from_ms, until_ms
            spent = await run_task("spending", prices, kind, covered[kind], quotas, *span)
            for budget in group:
                totals[budget].append(spent.get(budget.quota, 0))
    return totals
