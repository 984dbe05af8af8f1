"""Export spans as the `OTEL_*` variables specify: the adapter for the OpenTelemetry SDK.

A background thread sends the spans from a bounded queue. The SDK's own exit handler would wait
several seconds for an unreachable collector, so it is replaced.
"""

import atexit
import logging
import os
import threading
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Final

from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

if TYPE_CHECKING:
    from collections.abc import Sequence

    from opentelemetry.sdk.trace import ReadableSpan

FLUSH_SECONDS_MAX: Final = 0.5
"""How long an exiting process waits for a collector that has not failed yet."""
_OTLP_EXPORTERS: Final = {"grpc": "otlp_proto_grpc", "http/protobuf": "otlp_proto_http"}

_log = logging.getLogger(__name__)
_exporter_log = logging.getLogger("opentelemetry.exporter")


def build_provider(service: str, instance: str) -> TracerProvider:
    """Create a provider that flushes at exit. Raises ImportError or ValueError."""
    names = (os.environ.get("OTEL_TRACES_EXPORTER", "").strip() or "otlp").split(",")
    exporters = [_load_exporter(name.strip().lower()) for name in names]
    defaults = {"service.name": service} | ({"service.instance.id": instance} if instance else {})
    resource = Resource.create(defaults).merge(OTELResourceDetector().detect())
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    monitor = _FailureMonitor()
    for exporter in exporters:
        provider.add_span_processor(BatchSpanProcessor(_MonitoredExporter(exporter, monitor)))
    _exporter_log.addHandler(monitor)
    _flush_at_exit(provider, monitor)
    return provider


def _load_exporter(name: str) -> SpanExporter:
    if name == "otlp":
        protocol = (
            os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "").strip()
            or os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL", "").strip()
            or "grpc"
        ).lower()
        if protocol not in _OTLP_EXPORTERS:
            raise ValueError(f"the OTLP protocol {protocol!r} is not grpc or http/protobuf")
        name = _OTLP_EXPORTERS[protocol]
    for entry_point in entry_points(group="opentelemetry_traces_exporter", name=name):
        exporter: SpanExporter = entry_point.load()()
        return exporter
    if name in _OTLP_EXPORTERS.values():
        raise ImportError("the OTLP exporter is not installed")
    raise ValueError(f"OTEL_TRACES_EXPORTER names {name!r}, which is not installed")


class _FailureMonitor(logging.Handler):
    """Notices a failed export at once. Exporters log each attempt, but return only after retries."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.stop_waiting = threading.Event()

    def emit(self, record: logging.LogRecord) -> None:
        # This handler suppresses Python's last-resort output, which would repeat for every attempt.
        if not self.stop_waiting.is_set() and not logging.getLogger().handlers:
            _log.warning("could not export spans: %s", record.getMessage())
        self.stop_waiting.set()


class _MonitoredExporter(SpanExporter):
    """Tells the monitor when the collector has failed or recovered."""

    def __init__(self, inner: SpanExporter, monitor: _FailureMonitor) -> None:
        self._inner = inner
        self._monitor = monitor

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        try:
            result = self._inner.export(spans)
        except OSError as error:  # Older HTTP exporters raise it, and the SDK prints a traceback.
            _exporter_log.warning("%s", error)
            return SpanExportResult.FAILURE
        if result is SpanExportResult.SUCCESS:
            self._monitor.stop_waiting.clear()
        return result

    def shutdown(self) -> None:
        self._inner.shutdown()


def _flush_at_exit(provider: TracerProvider, monitor: _FailureMonitor) -> None:
    """Send the remaining spans at exit, unless the collector is failing or slow."""
    exiting = threading.Event()

    def shut_down() -> None:
        exiting.wait()
        provider.shutdown()
        monitor.stop_waiting.set()

    def flush() -> None:
        if thread.is_alive():  # A forked child has no such thread.
            exiting.set()
            monitor.stop_waiting.wait(FLUSH_SECONDS_MAX)

    # Started in advance, because some Python versions cannot start a thread in an exit handler.
    thread = threading.Thread(target=shut_down, name="raftalloc-trace-flush", daemon=True)
    thread.start()
    atexit.register(flush)
