"""The proxy's metrics and spans."""

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client.parser import text_string_to_metric_families

from raftalloc.client.client import Client
from raftalloc.telemetry.proxy_metrics import ProxyMetrics
from raftalloc.tracing import spans
from raftalloc.web.tokens import summarize_use
from tests.integrations.llm.support import eventually
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

TRACE_ID = 0x0AF7651916CD43DD8448EB211C80319C
CALLER_SPAN_ID = 0xB7AD6B7169203331
TRACEPARENT = f"00-{TRACE_ID:032x}-{CALLER_SPAN_ID:016x}-01"


def read_metric(team, name, **labels):
    text = ProxyMetrics([team.name], team.server.sample).render().decode()
    samples = (each for family in text_string_to_metric_families(text) for each in family.samples)
    wanted = (f"raftalloc_proxy_{name}", {"upstream": team.name, **labels})
    return next((each.value for each in samples if (each.name, each.labels) == wanted), None)


@pytest.fixture
def exporter(monkeypatch):
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(spans, "global_provider", lambda: provider)
    return exporter


def proxy_span(exporter):
    def find():
        return [each for each in exporter.get_finished_spans() if each.name == "raftalloc.proxy"]

    eventually(lambda: len(find()), 1)
    return find()[0]


def test_the_first_rejected_key_increases_an_existing_series(team):
    labels = {"status": "502", "code": "UPSTREAM_UNAUTHENTICATED"}
    team.serve(key="sk-expired-0123456789")
    assert read_metric(team, "responses_total", **labels) == 0
    team.call()
    assert read_metric(team, "responses_total", **labels) == 1


def test_the_phases_of_a_call_are_timed(team):
    team.call()
    eventually(lambda: read_metric(team, "seconds_count", phase="total"), 1)
    admission, upstream, total = (
        read_metric(team, "seconds_sum", phase=each) for each in ("admission", "upstream", "total")
    )
    assert min(admission, upstream) >= 0
    assert admission + upstream <= total + 1e-9


def test_a_call_joins_the_callers_trace(team, exporter):
    team.serve()
    team.call(traceparent=TRACEPARENT)
    span = proxy_span(exporter)
    assert (span.context.trace_id, span.parent.span_id) == (TRACE_ID, CALLER_SPAN_ID)
    assert [each.name for each in span.events] == ["sent", "answered"]
    assert dict(span.attributes) == {
        "http.request.method": "POST",
        "http.response.status_code": 200,
        "raftalloc.upstream": team.name,
    }


def test_a_failed_call_with_a_malformed_traceparent_starts_a_failed_trace(team, exporter):
    team.serve(key="sk-expired-0123456789")
    team.call(traceparent="nonsense")
    span = proxy_span(exporter)
    assert span.parent is None
    assert not span.status.is_ok
    assert span.attributes["raftalloc.rejection.code"] == "UPSTREAM_UNAUTHENTICATED"


def test_the_ui_counts_the_calls_that_failed(team, cluster, on_loop):
    async def read():
        async with Client(cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S) as client:
            arguments = {"last_ms": 3_600_000, "by": "provider", "provider": team.name}
            groups = (await summarize_use(client, arguments))["groups"]
            return [(each["counts"]["requests"], each["failed"]) for each in groups]

    team.call()
    team.serve(key="sk-expired-0123456789")
    for _ in range(3):
        team.call()
    eventually(lambda: on_loop(read()), [(1, 3)])
