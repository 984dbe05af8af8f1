"""The proxy's Prometheus metrics, computed from one sample per scrape."""

from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Final

from prometheus_client import CollectorRegistry, Histogram, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from prometheus_client.metrics_core import Metric

_PREFIX: Final = "raftalloc_proxy"
_LATENCY_SECONDS: Final = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600)
# Exported as 0 from the start, so that increase() detects the first one.
_INITIAL_RESPONSES: Final = ((200, ""), (502, "UPSTREAM_UNAUTHENTICATED"), (502, "UPSTREAM_FAILED"))


class ProxyLatency:
    """The durations of calls, by upstream and phase."""

    def __init__(self) -> None:
        self._histogram = Histogram(
            f"{_PREFIX}_seconds",
            "Time until a call was sent (admission), from then until its response started "
            "(upstream), and for the whole of an answered call (total).",
            ("upstream", "phase"),
            buckets=_LATENCY_SECONDS,
            registry=None,
        )
        self._series = cache(self._histogram.labels)

    def observe(self, upstream: str, phase: str, seconds: float) -> None:
        self._series(upstream, phase).observe(seconds)

    def collect(self) -> Iterator[Metric]:
        for metric in self._histogram.collect():
            metric.samples = [each for each in metric.samples if not each.name.endswith("_created")]
            yield metric


@dataclass(frozen=True, slots=True)
class ProxySample:
    """The proxy's values.

    Attributes:
        responses: Ended calls by upstream, HTTP status and the proxy's own error code.
        calls: Open calls by upstream and whether they have been admitted.
        lost_records: Lines that are missing from the call log.
    """

    responses: Mapping[tuple[str, int, str], int]
    calls: Mapping[tuple[str, bool], int]
    buffered_bytes: int
    latency: ProxyLatency
    lost_records: int = 0


class ProxyMetrics(Collector):
    """Renders the samples that `sample` returns."""

    def __init__(self, upstreams: Sequence[str], sample: Callable[[], ProxySample]) -> None:
        self._upstreams = upstreams
        self._sample = sample
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        ProcessCollector(registry=self._registry)

    def render(self) -> bytes:
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        sample = self._sample()
        responses = CounterMetricFamily(
            f"{_PREFIX}_responses",
            "Ended calls. The status is 499 if the caller left, and code names the proxy's own errors.",
            labels=["upstream", "status", "code"],
        )
        initial = {(name, *each): 0 for name in self._upstreams for each in _INITIAL_RESPONSES}
        for (upstream, status, code), count in {**initial, **sample.responses}.items():
            responses.add_metric([upstream, str(status), code], count)
        yield responses
        calls = GaugeMetricFamily(
            f"{_PREFIX}_calls", "Open calls, waiting or running.", labels=["upstream", "state"]
        )
        for upstream in self._upstreams:
            for state, is_admitted in ("waiting", False), ("running", True):
                calls.add_metric([upstream, state], sample.calls.get((upstream, is_admitted), 0))
        yield calls
        yield from sample.latency.collect()
        yield GaugeMetricFamily(
            f"{_PREFIX}_buffered_bytes", "Request bodies in memory.", sample.buffered_bytes
        )
        yield CounterMetricFamily(
            f"{_PREFIX}_call_log_lost_lines",
            "Calls that are missing from the call log, as when its disk is full.",
            sample.lost_records,
        )
