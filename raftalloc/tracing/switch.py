"""Decide whether this process is traced, without importing OpenTelemetry if it is not.

Clients and replicas ask for a tracer once, when they are created. With tracing off they get None
and use their plain classes.
"""

import logging
import os
import sys
import threading
from functools import cache
from typing import TYPE_CHECKING, Final

from raftalloc.base.installation import distribution_name

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.tracing.spans import Provider, Tracer

CONTEXT_KEYS: Final = ("traceparent", "tracestate")
"""Request metadata: the caller's span, as W3C Trace Context."""
_ENABLING_VARIABLES: Final = (
    "OTEL_EXPORTER_OTLP_ENDPOINT",
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_TRACES_EXPORTER",
)

_log = logging.getLogger(__name__)
_lock = threading.Lock()
_is_tracing = False


def _log_error(error: Exception) -> None:
    _log.warning("could not record a span", exc_info=error)


def get_tracer(
    *,
    service: str = "raftalloc",
    instance: str = "",
    on_error: Callable[[Exception], None] = _log_error,
) -> Tracer | None:
    """Return a tracer, or None if tracing is off.

    The application's tracer provider is used if it has set one. Otherwise the `OTEL_*` variables
    configure a provider for raftalloc alone, whose default resource is `service` and `instance`.
    `on_error` receives the exceptions of samplers and span processors.
    """
    global _is_tracing
    with _lock:
        provider = _application_provider() or _environment_provider(service, instance)
    if provider is None:
        return None
    from raftalloc.tracing.spans import Tracer

    _is_tracing = True
    return Tracer(provider, on_error)


def current_ids() -> dict[str, str]:
    """Return the `trace_id` and `span_id` of the current span, or nothing outside a span."""
    if not _is_tracing:
        return {}
    from raftalloc.tracing import spans

    return spans.current_ids()


def leave_trace() -> None:
    """Detach a background task from the span that happened to be current when it was created."""
    if _is_tracing:
        from raftalloc.tracing import spans

        spans.leave_trace()


def _application_provider() -> Provider | None:
    if "opentelemetry.trace" not in sys.modules:
        return None
    from raftalloc.tracing.spans import global_provider

    return global_provider()


def _environment_provider(service: str, instance: str) -> Provider | None:
    if (
        not any(os.environ.get(name, "").strip() for name in _ENABLING_VARIABLES)
        or os.environ.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"
        or os.environ.get("OTEL_TRACES_EXPORTER", "").strip().lower() == "none"
    ):
        return None
    return _start_exporting(service, instance)


@cache
def _start_exporting(service: str, instance: str) -> Provider | None:
    """Build a provider. A bad setting only turns tracing off, as OpenTelemetry specifies."""
    try:
        from raftalloc.tracing.export import build_provider

        return build_provider(service, instance)
    except ImportError as error:
        _log.warning("tracing is off: %s; run: pip install '%s[otel]'", error, distribution_name())
    except Exception as error:  # noqa: BLE001 - tracing must not prevent allocation
        _log.warning("tracing is off: %s; check the OTEL_* variables", error)
    return None
