"""The Kubernetes controller's Prometheus metrics, computed from one sample per scrape."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from prometheus_client.metrics_core import Metric

_PREFIX: Final = "raftalloc_kubernetes"
# Exported as 0 from the start, so that increase() detects the first one.
_STAGES: Final = ("gated", "binding", "bound", "unmanaged")
_ACTIONS: Final = (
    "requested", "rejected", "ungated", "resized", "released", "evicted", "eviction_blocked", "not_bound",
    "rebound", "suspended", "resumed", "requeued",
)  # fmt: skip
_HELP: Final = {
    "pods": f"Pods that hold or await resources: {', '.join(_STAGES)}.",
    "actions": f"Actions taken for pods: {', '.join(_ACTIONS)}.",
    "queue_depth": "Unfinished work on nodes, pods, explanations, handover, tracking and events.",
    "errors": "Failed attempts at work, which are logged and retried.",
    "lists": "Complete lists of nodes and pods. Growth means that watches are interrupted.",
}


@dataclass(frozen=True, slots=True)
class ControllerSample:
    """The controller's values. The mappings are keyed by label value."""

    is_ready: bool
    nodes: int
    pods: Mapping[str, int]
    actions: Mapping[str, int]
    queue_depths: Mapping[str, int]
    errors: Mapping[str, int]
    lists: Mapping[str, int]


class ControllerMetrics(Collector):
    """Renders the samples that `sample` returns."""

    def __init__(self, sample: Callable[[], ControllerSample]) -> None:
        self._sample = sample
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        ProcessCollector(registry=self._registry)

    def render(self) -> bytes:
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        sample = self._sample()
        yield GaugeMetricFamily(f"{_PREFIX}_ready", "1 if /readyz succeeds.", sample.is_ready)
        yield GaugeMetricFamily(f"{_PREFIX}_nodes", "Kubernetes nodes.", sample.nodes)
        pods = {**dict.fromkeys(_STAGES, 0), **sample.pods}
        actions = {**dict.fromkeys(_ACTIONS, 0), **sample.actions}
        for family, name, label, values in (
            (GaugeMetricFamily, "pods", "stage", pods),
            (CounterMetricFamily, "actions", "action", actions),
            (GaugeMetricFamily, "queue_depth", "queue", sample.queue_depths),
            (CounterMetricFamily, "errors", "queue", sample.errors),
            (CounterMetricFamily, "lists", "resource", sample.lists),
        ):
            metric = family(f"{_PREFIX}_{name}", _HELP[name], labels=[label])
            for value, count in values.items():
                metric.add_metric([value], count)
            yield metric
