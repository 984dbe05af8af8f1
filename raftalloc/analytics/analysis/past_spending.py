"""Find what quotas have spent in a span of time, in the unit-seconds of a budget."""

from collections import Counter
from typing import TYPE_CHECKING

from raftalloc.analytics.analysis import cost
from raftalloc.analytics.analysis.history import History, View
from raftalloc.analytics.rollups.measures import KIND, PATH, PROVIDER
from raftalloc.api.v1.analytics_pb2 import CostRequest
from raftalloc.core.model.accounting.billing import COSTED, TOKEN_DIMENSIONS
from raftalloc.core.model.quantities import base_kind
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.model.throttling.throttle import REQUESTS

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from raftalloc.analytics.rollups.reader import Reader
    from raftalloc.core.model.accounting.costs import PricesSet


def read_spending(
    reader: Reader,
    prices: PricesSet,
    kind: str,
    covered: Collection[str],
    quotas: Iterable[str],
    from_ms: int,
    at_ms: int,
) -> dict[str, int]:
    """Return what some quotas have spent on a budget of `kind`, which covers the resource kinds in `covered`.

    Allocations and reservations count until `at_ms`, and calls up to and including that millisecond.
    As in reports, work belongs to the quotas that were on its path when it ran.
    """
    if from_ms > min(at_ms, reader.now_ms):
        return {}
    held = called = History(reader, View(has_fleet=False), max(1, from_ms), reader.now_ms)
    if at_ms < reader.now_ms:
        held, called = held.before(at_ms), called.before(at_ms + 1)
    totals = dict.fromkeys(quotas, 0)
    for path, amount in _spending_by_path(held, called, prices, kind, covered).items():
        for name in filter(totals.__contains__, path):
            totals[name] += amount
    return totals


def _spending_by_path(
    held: History, called: History, prices: PricesSet, kind: str, covered: Collection[str]
) -> dict[str, int]:
    unit_s, _ = periods.budget_unit(kind)
    if kind == periods.COST:
        jobs, calls = (
            cost.price_groups_over_time(each, CostRequest(by=PATH), prices)
            for each in (held, called)
        )
        costs = Counter(
            {name: round((each.allocated + each.reserved) * unit_s) for name, each in jobs.items()}
        )
        costs.update({name: round(each.api * unit_s) for name, each in calls.items()})
        return dict(costs)
    _, _, provider = kind.partition(".")
    if periods.is_token_kind(kind):
        return dict(_count_billed(called, provider, (*TOKEN_DIMENSIONS, *COSTED)))
    spent = Counter[str]()
    for (name, used_kind), (unit_ms,) in held.totals(("allocated",), (PATH, KIND)).items():
        if used_kind in covered:
            spent[name] += unit_ms // SECOND_MS
    if periods.rate_period_ms(kind) and (provider or base_kind(kind) == "api_quota"):
        # The rollups do not say which calls an allocation paid for, so a sum could count them twice.
        for name, count in _count_billed(called, provider, (REQUESTS,)).items():
            spent[name] = max(spent[name], count * unit_s)
    return dict(spent)


def _count_billed(history: History, provider: str, dimensions: Collection[str]) -> Counter[str]:
    """Count requests or tokens by quota path, for one provider or for all."""
    counts = Counter[str]()
    billed = history.totals(("api_billed",), (PATH, PROVIDER, KIND))
    for (name, called, dimension), (count,) in billed.items():
        if dimension in dimensions and provider in ("", called):
            counts[name] += count
    return counts
