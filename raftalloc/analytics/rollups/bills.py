"""Read billed API usage from the rollups.

Before rules version 3 only the rate limits' charge was recorded, and it stands in as an estimate.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftalloc.analytics.rollups import measures
from raftalloc.api.v1 import ledger_pb2
from raftalloc.core.columnar.columns import INT64_MAX
from raftalloc.core.model.accounting.billing import BILLED_DIMENSIONS, COSTED, cost_to_bill

BILL_MEASURES: Final = tuple(
    each.name
    for each in (
        measures.API_BILLED,
        measures.API_ESTIMATED,
        measures.API_USAGE,
        measures.API_METERED,
    )
)
BILL_DIMENSIONS: Final = (measures.PROVIDER, measures.MODEL, measures.KIND)

BillKey = tuple[str, ...]
"""(group, provider, model), or (group, subgroup, provider, model)."""


@dataclass(slots=True)
class Bill:
    """Counts by billed dimension. The correction of an earlier period's estimate is negative."""

    counts: Counter[str] = field(default_factory=Counter)
    estimated: Counter[str] = field(default_factory=Counter)

    def add(self, counts: Mapping[str, int], estimated: Mapping[str, int]) -> None:
        self.counts.update(counts)
        self.estimated.update(estimated)


def collect_bills(rows: Iterable[tuple[Sequence[str], Sequence[int]]]) -> dict[BillKey, Bill]:
    """Sum rows of `BILL_MEASURES`, grouped by up to two owners and then by `BILL_DIMENSIONS`."""
    bills: dict[BillKey, Bill] = defaultdict(Bill)
    unmetered: dict[BillKey, Counter[str]] = defaultdict(Counter)
    for (*owner, provider, model, dimension), (billed, estimated, charged, metered) in rows:
        key = *(owner or [""]), provider, model
        if billed or estimated:
            bills[key].add({dimension: billed}, {dimension: estimated})
        if charged > metered:
            unmetered[key][dimension] += charged - metered
    for key, cost in unmetered.items():
        counts = dict(cost_to_bill(tuple(cost.items())))
        bills[key].add(counts, counts)
    return bills


def bills_to_proto(bills: Mapping[BillKey, Bill]) -> Iterator[ledger_pb2.ApiUsage]:
    for (group, *subgroup, provider, model), bill in sorted(bills.items()):
        counts = _plain(bill.counts)
        estimated = _plain(bill.estimated)
        for dimension in filter(counts.get, BILLED_DIMENSIONS):
            yield ledger_pb2.ApiUsage(
                group=group,
                subgroup="".join(subgroup),
                provider=provider,
                model=model,
                dimension=dimension,
                count=max(-INT64_MAX, min(counts[dimension], INT64_MAX)),
                estimated=max(0, min(estimated[dimension], INT64_MAX)),
            )


def _plain(counts: Counter[str]) -> Counter[str]:
    """Count tokens alike, whether or not their calls carried a cost."""
    merged = Counter[str]()
    for dimension, count in counts.items():
        merged[COSTED.get(dimension, dimension)] += count
    return merged
