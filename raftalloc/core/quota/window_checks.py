"""Check that future spending fits the cost budgets of a quota and its ancestors, in every period that it covers."""

from collections.abc import Iterator, Sequence
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.accounting.pricing import SCALED_PER_PICO
from raftalloc.core.model.quotas.periods import COST, step_ms
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.quota import spending
from raftalloc.core.quota.checks import BUDGET, Shortfall
from raftalloc.core.quota.delegation import undelegated_balance
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.quotas.rises import CalendarRises, Rise
from raftalloc.core.state.quotas.windows import Curve, Windows, by_period
from raftalloc.core.state.root import State

_SCALE: Final = SCALED_PER_PICO * SECOND_MS

Amounts = tuple[int, int, int]
"""In one period or rolling window: the new spending, the spending that it replaces, and the balance."""


def find_shortfall(
    state: State,
    chain: Sequence[int],
    new: Sequence[Rise],
    old: Sequence[Rise] = (),
    *,
    is_old_released: bool = False,
) -> Shortfall | None:
    """Return the first budget that cannot pay for `new` in place of `old`. Only growth is refused.

    With `is_old_released`, the balances no longer count `old`.
    """
    for row in chain if new else ():
        for account in () if row in state.quotas.soft else state.budgets.stored(row):
            if account.budget.kind != COST:
                continue
            for wanted, replaced, balance in _amounts(state, row, account, new, old):
                needed = wanted if is_old_released else wanted - replaced
                if wanted > replaced and needed > balance:
                    free = balance // _SCALE
                    asked = max(-(-needed // _SCALE), free + 1)
                    return Shortfall(BUDGET, row, -1, asked, free, account.budget.amount, kind=COST)
    return None


def _amounts(
    state: State, row: int, account: Account, new: Sequence[Rise], old: Sequence[Rise]
) -> Iterator[Amounts]:
    wanted, replaced = (Windows.of(account.budget, account.calendar, each) for each in (new, old))
    end_ms = account.renews_ms(state.now_ms)
    held = spending.held_for_calls(state, row, "", COST)
    balance = (undelegated_balance(state, row, account, "") - held) * SCALED_PER_PICO
    yield wanted.rises.in_period(end_ms), replaced.rises.in_period(end_ms), balance
    if isinstance(wanted.rises, CalendarRises):
        longest_ms = account.longest_ms(max(wanted.edges))
        yield from _in_later_periods(account, wanted.rises, replaced, end_ms, longest_ms)
    else:
        yield from _in_later_windows(account, wanted, replaced, end_ms)


def _in_later_periods(
    account: Account, wanted: CalendarRises, replaced: Windows, end_ms: int, longest_ms: int
) -> Iterator[Amounts]:
    rises = replaced.rises, account.rises, account.windows and account.windows.rises
    sources = [
        wanted.edges,
        *(each.edges if isinstance(each, CalendarRises) else {} for each in rises),
    ]
    if account.commitments:
        sources.append(account.commitments.period_ends)
    total = account.budget.total_unit_ms * SCALED_PER_PICO
    for _, (new, old, *committed) in by_period(wanted, sources, end_ms, longest_ms):
        yield new, old, total - sum(committed)


def _in_later_windows(
    account: Account, wanted: Windows, replaced: Windows, step_end_ms: int
) -> Iterator[Amounts]:
    """Yield the rolling windows in which spending can peak, apart from those that hold past spending."""
    length_ms = account.budget.length_ms
    new, old = Curve(wanted.edges), Curve(replaced.edges)
    booked = Curve(account.windows.edges if account.windows else {})
    first_ms = step_end_ms - step_ms(length_ms)
    turning = (each for curve in (new, old, booked) for each in curve.turning_starts(length_ms))
    starts = {max(each, first_ms): None for each in turning}
    total = account.budget.total_unit_ms * SCALED_PER_PICO
    for from_ms in work.counted(sorted(starts), 5):
        if amount := new.between(from_ms, length_ms):
            committed = booked.between(from_ms, length_ms)
            committed += account.committed_from(from_ms, step_end_ms)
            yield amount, old.between(from_ms, length_ms), total - committed
