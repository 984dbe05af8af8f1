"""Export each month's API bill.

The values come from the rollups, so every replica reports the same ones, also after a restart. The
counters hold what providers reported, which only grows. Estimates can be withdrawn, so they are gauges.

The label `team` is the top-level quota, and `quota` the one that made the calls. Changing a past
price changes the cost.
"""

from typing import TYPE_CHECKING, Final, NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from raftalloc.core import work

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from prometheus_client.metrics_core import Metric

_LABELS: Final = ("month", "team", "quota", "provider", "model")


class BillSample(NamedTuple):
    """One model's bill for one quota and month. `usage` and `cost` leave out the estimates."""

    labels: Sequence[str]
    usage: Mapping[str, int]
    cost: float
    estimated_cost: float


class BillCollector(Collector):
    """Exports a fresh `sample` on each scrape."""

    def __init__(self, sample: Callable[[], Sequence[BillSample]]) -> None:
        self._sample = sample

    def collect(self) -> Iterator[Metric]:
        usage = CounterMetricFamily(
            "raftalloc_billed_usage",
            "Requests and tokens that providers reported in a month, cached tokens included.",
            labels=(*_LABELS, "dimension"),
        )
        cost = CounterMetricFamily(
            "raftalloc_billed_cost",
            "Cost of that usage, in the price list's currency.",
            labels=_LABELS,
        )
        estimated = GaugeMetricFamily(
            "raftalloc_billed_estimated_cost",
            "Estimated cost of a month's other calls, which reported no usage.",
            labels=_LABELS,
        )
        for bill in work.counted(self._sample(), 60):
            cost.add_metric(bill.labels, bill.cost)
            estimated.add_metric(bill.labels, bill.estimated_cost)
            for dimension, count in bill.usage.items():
                usage.add_metric((*bill.labels, dimension), count)
        yield from (usage, cost, estimated)
