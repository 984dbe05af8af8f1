"""Tracing in the test process, without setting OpenTelemetry's global provider, which is permanent."""

import pytest
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

from raftalloc.tracing import spans
from tests.tracing.receiver import grpc_receiver


@pytest.fixture(scope="module")
def receiver():
    with grpc_receiver() as started:
        yield started


@pytest.fixture
def provider(receiver, monkeypatch):
    """The application's provider, which exports to `receiver`."""
    provider = TracerProvider(shutdown_on_exit=False)
    exporter = OTLPSpanExporter(endpoint=receiver.endpoint)
    provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=20))
    monkeypatch.setattr(spans, "global_provider", lambda: provider)
    yield provider
    provider.shutdown()


@pytest.fixture
def span(provider):
    """`with span("name"):` opens a span of the application."""
    return provider.get_tracer("application").start_as_current_span
