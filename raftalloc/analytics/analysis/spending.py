"""Read past spending from the rollups: in the units of budgets."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache, partial
from typing import Final

import numpy as np

from raftalloc.analytics.analysis.cost import call_prices
from raftalloc.analytics.analysis.forecaster import WEEK, Floats
from raftalloc.analytics.analysis.projection import BudgetBalance, Pattern, RecentCalls, fit_pattern
from raftalloc.analytics.rollups.bills import BILL_DIMENSIONS
from raftalloc.analytics.rollups.measures import HOUR_MS, KIND, MINUTE_MS, PATH, PRICE_CLASS
from raftalloc.analytics.rollups.query import Query
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.core.model.accounting.billing import COSTED, TOKEN_DIMENSIONS
from raftalloc.core.model.accounting.costs import PricesSet
from raftalloc.core.model.accounting.pricing import SCALED_PER_PICO, PriceTable, weigh
from raftalloc.core.model.quotas.periods import COST, TOKENS, budget_unit
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.model.throttling.throttle import REQUESTS

PATTERN_WEEKS: Final = 4
_WEEK_MS: Final = WEEK * HOUR_MS
_RECENT_MINUTES: Final = 5

Charge = tuple[int, int, float]
"""(position of the budget, start of the step, unit-ms)."""


def read_patterns(
    reader: Reader, budgets: Sequence[BudgetBalance], prices: PricesSet
) -> list[Pattern | None]:
    """Fit each budget's last weeks, at today's prices."""
    end_ms = reader.now_ms // HOUR_MS * HOUR_MS
    start_ms = max(0, end_ms - PATTERN_WEEKS * _WEEK_MS)
    ledger = _Ledger(reader, budgets, prices)
    held = np.zeros((len(budgets), (end_ms - start_ms) // HOUR_MS))
    called = np.zeros_like(held)
    for from_ms in range(start_ms, end_ms, _WEEK_MS) if budgets else ():
        period = from_ms, min(from_ms + _WEEK_MS, end_ms), HOUR_MS
        _accumulate(held, ledger.allocations(*period), start_ms, HOUR_MS)
        _accumulate(called, ledger.calls(*period), start_ms, HOUR_MS)
    # The requests that an allocation has paid for are not charged again.
    is_requests = np.array([bool(each.providers) for each in budgets], bool)[:, None]
    hourly = np.where(is_requests, np.maximum(held, called), held + called)
    return [fit_pattern(np.maximum(each, 0), end_ms) for each in hourly]


def read_recent_calls(
    reader: Reader, budgets: Sequence[BudgetBalance], prices: PricesSet
) -> list[RecentCalls]:
    """Return the rate of each budget's latest calls."""
    start_ms = max(0, (reader.now_ms // MINUTE_MS - 59) * MINUTE_MS)
    rates = np.zeros((len(budgets), 60))
    if budgets:
        charges = _Ledger(reader, budgets, prices).calls(start_ms, 0, MINUTE_MS)
        _accumulate(rates, charges, start_ms, MINUTE_MS)
    return [
        RecentCalls(float(each[-_RECENT_MINUTES:].mean()), float(each.mean())) for each in rates
    ]


def _accumulate(rates: Floats, charges: Iterator[Charge], start_ms: int, step_ms: int) -> None:
    for position, at_ms, amount in charges:
        rates[position, (at_ms - start_ms) // step_ms] += amount / step_ms


class _Ledger:
    """Charges rows of the rollups to the budgets on their quota's path."""

    def __init__(self, reader: Reader, budgets: Sequence[BudgetBalance], prices: PricesSet) -> None:
        self._reader = reader
        self._prices = PriceTable(prices, reader.now_ms)
        self._by_quota: dict[str, list[tuple[int, BudgetBalance]]] = defaultdict(list)
        for position, budget in enumerate(budgets):
            self._by_quota[budget.quota].append((position, budget))

    def allocations(self, from_ms: int, until_ms: int, step_ms: int) -> Iterator[Charge]:
        query = Query(
            ("allocated", "reserved"), from_ms, until_ms, (PATH, KIND, PRICE_CLASS), step_ms
        )
        for at_ms, (path, kind, label), (unit_ms, undrawn) in self._reader.query(query).rows:
            for position, budget in self._budgets_on(path):
                if budget.kind == kind:
                    yield position, at_ms, unit_ms
                elif budget.kind == COST:
                    cost = self._prices.resources.scaled_cost(kind, label, unit_ms + undrawn)
                    yield position, at_ms, cost / SCALED_PER_PICO

    def calls(self, from_ms: int, until_ms: int, step_ms: int) -> Iterator[Charge]:
        query = Query(("api_billed",), from_ms, until_ms, (PATH, *BILL_DIMENSIONS), step_ms)
        prices_of = cache(partial(call_prices, self._prices))
        for at_ms, (path, provider, model, dimension), (count,) in self._reader.query(query).rows:
            for position, budget in self._budgets_on(path):
                if budget.kind == COST:
                    yield position, at_ms, weigh(prices_of(provider, model), ((dimension, count),))
                elif _counts_against(budget, provider, dimension):
                    yield position, at_ms, count * budget_unit(budget.kind)[0] * SECOND_MS

    def _budgets_on(self, path: Sequence[str]) -> Iterator[tuple[int, BudgetBalance]]:
        for quota in path:
            yield from self._by_quota.get(quota, ())


def _counts_against(budget: BudgetBalance, provider: str, dimension: str) -> bool:
    if dimension == REQUESTS:
        return provider in budget.providers
    is_tokens = COSTED.get(dimension, dimension) in TOKEN_DIMENSIONS
    return is_tokens and budget.kind in (TOKENS, f"{TOKENS}.{provider}")
