"""Find what each agent type has spent since a time, in the unit-seconds of a budget."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from raftalloc.analytics.analysis import cost
from raftalloc.analytics.analysis.history import History, View
from raftalloc.analytics.rollups.measures import AGENT_TYPE, KIND, PROVIDER
from raftalloc.api.v1.analytics_pb2 import CostRequest
from raftalloc.core.model.accounting.billing import COSTED, TOKEN_DIMENSIONS
from raftalloc.core.model.quantities import base_kind
from raftalloc.core.model.quotas import periods
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.model.throttling.throttle import REQUESTS

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.analytics.rollups.reader import Reader
    from raftalloc.core.model.accounting.costs import PricesSet


def read_spending(
    reader: Reader, prices: PricesSet, kind: str, covered: Collection[str], from_ms: int
) -> dict[str, int]:
    """Return the spending on a budget of `kind`, which covers the resource kinds in `covered`."""
    request = CostRequest(from_ms=max(1, from_ms), by=AGENT_TYPE)
    history = History.for_request(reader, View(has_fleet=False), request, cost.DEFAULT_PERIOD_MS)
    unit_s, _ = periods.budget_unit(kind)
    if kind == periods.COST:
        groups = cost.price_groups_over_time(history, request, prices)
        # No budget pays for capacity that is reserved and not drawn.
        return {name: round((each.allocated + each.api) * unit_s) for name, each in groups.items()}
    _, _, provider = kind.partition(".")
    if periods.is_token_kind(kind):
        return dict(_count_billed(history, provider, (*TOKEN_DIMENSIONS, *COSTED)))
    spent = Counter[str]()
    for (name, used_kind), (unit_ms,) in history.totals(("allocated",), (AGENT_TYPE, KIND)).items():
        if used_kind in covered:
            spent[name] += unit_ms // SECOND_MS
    if periods.rate_period_ms(kind) and (provider or base_kind(kind) == "api_quota"):
        # The rollups do not say which calls an allocation paid for, so a sum could count them twice.
        for name, count in _count_billed(history, provider, (REQUESTS,)).items():
            spent[name] = max(spent[name], count * unit_s)
    return dict(spent)


def _count_billed(history: History, provider: str, dimensions: Collection[str]) -> Counter[str]:
    """Count requests or tokens by agent type, for one provider or for all."""
    counts = Counter[str]()
    billed = history.totals(("api_billed",), (AGENT_TYPE, PROVIDER, KIND))
    for (name, called, dimension), (count,) in billed.items():
        if dimension in dimensions and provider in ("", called):
            counts[name] += count
    return counts
