"""A histogram for values that are recorded for every call or log entry."""

from bisect import bisect_left
from itertools import accumulate
from math import inf
from typing import TYPE_CHECKING

from prometheus_client.core import HistogramMetricFamily
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


class Series:
    """The observations with one combination of label values."""

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = bounds
        self.counts = [0] * len(bounds)
        self.total = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self._bounds, value)] += 1
        self.total += value


class LoopHistogram(Collector):
    """Exports what the library's `Histogram` does, but without its locks. Use it from one thread."""

    def __init__(
        self, name: str, help_text: str, buckets: Sequence[float], labels: Sequence[str]
    ) -> None:
        self._name = name
        self._help_text = help_text
        self._bounds = (*buckets, inf)
        self._labelnames = labels
        self._series: dict[tuple[str, ...], Series] = {}
        if not labels:
            self.labels()

    def labels(self, *values: str) -> Series:
        """Return a series, which is exported from now on."""
        if values not in self._series:
            self._series[values] = Series(self._bounds)
        return self._series[values]

    def collect(self) -> Iterable[HistogramMetricFamily]:
        family = HistogramMetricFamily(self._name, self._help_text, labels=self._labelnames)
        bounds = [floatToGoString(bound) for bound in self._bounds]  # type: ignore[no-untyped-call]
        for values, series in self._series.items():
            buckets = list(zip(bounds, accumulate(series.counts), strict=True))
            family.add_metric(values, buckets, series.total)
        yield family
