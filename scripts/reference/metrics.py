"""The reference page of metrics, from collectors with placeholder values."""

from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model.fleet.pools import PoolSet
from raftalloc.core.model.records import KindUse
from raftalloc.core.query.pools import PoolView
from raftalloc.core.query.throttle import ProviderSample
from raftalloc.core.scheduler.pools.sizes import PoolSize
from raftalloc.telemetry.bill_metrics import BillCollector, BillSample
from raftalloc.telemetry.controller_metrics import ControllerMetrics, ControllerSample
from raftalloc.telemetry.gauge_tables import TRUNCATED, TRUNCATED_HELP
from raftalloc.telemetry.metrics import GaugeSample, Metrics
from raftalloc.telemetry.proxy_metrics import ProxyLatency, ProxyMetrics, ProxySample
from raftalloc.telemetry.state_gauges import TABLES
from scripts.reference.markdown import Row, code_list, table

if TYPE_CHECKING:
    from collections.abc import Iterator

    from prometheus_client.registry import Collector

HEADER: Final = ("Metric", "Type", "Labels", "Description")


def metrics_page() -> Iterator[str]:
    """Yield a table of metrics for each kind of process."""
    yield "# Metric reference"
    yield (
        "Each process serves its metrics and the standard `process_*` ones at `/metrics`. The "
        "[monitoring guide](../guides/monitor.md) covers alerts, dashboards and queries."
    )
    for title, rows in (
        ("Replica", replica_rows()),
        ("Proxy", proxy_rows()),
        ("Kubernetes controller", controller_rows()),
    ):
        yield f"## {title}"
        yield table(HEADER, sorted(rows))


def replica_rows() -> Iterator[Row]:
    zeros: list[Any] = [0] * len(fields(GaugeSample))
    sample = replace(
        GaugeSample(*zeros),
        nodes=(("", 0),),
        certificate_expiry=(("", 0),),
        kinds=(KindUse("", 0, 0, 0, 0),),
        rate_limits=(ProviderSample("", 0, False, False, 0),),
        pools=(
            PoolView(PoolSet("", 0), (), (), (KindUse("", 0, 0, 0, 0),), PoolSize(0, 0, 0, 0, 0)),
        ),
    )
    metrics = Metrics(replica_id="", cluster_id="", version="")
    metrics.register_gauges(lambda: sample)
    metrics.register(BillCollector(lambda: [BillSample(("",) * 5, {"": 0}, 0, 0)]))
    for group in TABLES:
        for name, help_text in group.gauges.items():
            yield f"`{name}`", "gauge", code_list(group.labels), help_text
    yield f"`{TRUNCATED}`", "gauge", code_list(["group"]), TRUNCATED_HELP
    for collector in metrics._registry._collector_to_names:
        yield from collector_rows(collector)


def proxy_rows() -> Iterator[Row]:
    latency = ProxyLatency()
    latency.observe("", "", 0)
    sample = ProxySample({}, {}, 0, latency)
    return collector_rows(ProxyMetrics([""], lambda: sample))


def controller_rows() -> Iterator[Row]:
    counts = {"": 0}
    sample = ControllerSample(False, 0, counts, counts, counts, counts, counts)
    return collector_rows(ControllerMetrics(lambda: sample))


def collector_rows(collector: Collector) -> Iterator[Row]:
    for family in collector.collect():
        if not family.name.startswith("raftalloc_"):
            continue
        name = family.name + ("_total" if family.type == "counter" else "")
        # prometheus_client has no public way to read the labels of a metric without samples.
        labels = getattr(collector, "_labelnames", None)
        if labels is None:
            labels = [label for label in family.samples[0].labels if label != "le"]
        yield f"`{name}`", family.type, code_list(labels), family.documentation
