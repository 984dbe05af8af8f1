"""Spans, links and context propagation: the adapter for the OpenTelemetry API."""

from contextlib import contextmanager
from time import time_ns
from typing import TYPE_CHECKING, Final

from opentelemetry import context, trace
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from contextlib import AbstractContextManager

type Provider = trace.TracerProvider
type Span = trace.Span
type Attributes = Mapping[str, str | int]

LINKS_MAX: Final = 128
"""The SDK's default limit. Every member of a larger batch still links to the batch."""
_PROPAGATOR: Final = TraceContextTextMapPropagator()


def global_provider() -> Provider | None:
    """Return the provider that the application has set, if any."""
    provider = trace.get_tracer_provider()
    is_unset = isinstance(provider, trace.ProxyTracerProvider | trace.NoOpTracerProvider)
    return None if is_unset else provider


def current_ids() -> dict[str, str]:
    ids = trace.get_current_span().get_span_context()
    if not ids.is_valid:
        return {}
    return {
        "trace_id": trace.format_trace_id(ids.trace_id),
        "span_id": trace.format_span_id(ids.span_id),
    }


def leave_trace() -> None:
    context.attach(trace.set_span_in_context(trace.INVALID_SPAN))


def _is_failure(error: Exception) -> bool:
    """A rejection is a valid answer, and must not count towards a service's error rate."""
    return not isinstance(error, Rejected)


class Tracer:
    """Creates raftalloc's spans. Errors in the SDK go to `on_error` and never fail a call."""

    def __init__(self, provider: Provider, on_error: Callable[[Exception], None]) -> None:
        self._tracer = provider.get_tracer("raftalloc")
        self._on_error = on_error

    @property
    def is_recording(self) -> bool:
        """Whether the current span was sampled."""
        return trace.get_current_span().is_recording()

    def metadata(self) -> dict[str, str]:
        """Return the request metadata that names the current span."""
        carrier: dict[str, str] = {}
        _PROPAGATOR.inject(carrier)
        return carrier

    def span(self, name: str) -> AbstractContextManager[Span]:
        """Run a block in a child of the current span."""
        return self._activate(self._start(name))

    def client_span(
        self, path: str, address: str, is_failure: Callable[[Exception], bool] = _is_failure
    ) -> AbstractContextManager[Span]:
        """Run one attempt of an outgoing RPC in a span. `address` is host:port, or empty."""
        attributes = _rpc_attributes(path)
        host, _, port = address.rpartition(":")
        if host and port.isdecimal():
            attributes |= {"server.address": host.strip("[]"), "server.port": int(port)}
        span = self._start(path[1:], attributes, kind=trace.SpanKind.CLIENT)
        return self._activate(span, is_failure)

    def server_span(
        self,
        path: str,
        metadata: Mapping[str, str | bytes],
        is_failure: Callable[[Exception], bool],
    ) -> AbstractContextManager[Span]:
        """Run an incoming RPC in a child of the span that `metadata` names, or in a new trace."""
        parent = _PROPAGATOR.extract(metadata, context.Context())
        span = self._start(path[1:], _rpc_attributes(path), parent, kind=trace.SpanKind.SERVER)
        return self._activate(span, is_failure)

    def http_span(self, method: str, headers: Mapping[str, str]) -> AbstractContextManager[Span]:
        """Run an incoming HTTP request in a child of the span that `headers` name, or in a new trace."""
        parent = _PROPAGATOR.extract(headers, context.Context())
        attributes = {"http.request.method": method}
        return self._activate(
            self._start("raftalloc.proxy", attributes, parent, kind=trace.SpanKind.SERVER)
        )

    def finish_http_span(
        self, span: Span, status: int, attributes: Attributes, events: Mapping[str, float]
    ) -> None:
        """Record the response, and events by their age in seconds. Only a 5xx status is an error."""
        span.set_attributes({**attributes, "http.response.status_code": status})
        for name, seconds in events.items():
            span.add_event(name, timestamp=time_ns() - round(seconds * 1e9))
        if status >= 500:
            span.set_attribute("error.type", str(status))
            span.set_status(trace.StatusCode.ERROR)

    @contextmanager
    def batch_span(self, members: Iterable[Span | None]) -> Iterator[None]:
        """Run a block on behalf of several calls.

        A span has one parent, so the batch continues the trace of its first sampled member. It
        links to the other sampled members, and they link back.
        """
        spans = [member for member in members if member is not None]
        first, *others = [span for span in spans if span.is_recording()] or spans[:1]
        if len(spans) == 1:
            with trace.use_span(first, record_exception=False, set_status_on_exception=False):
                yield
            return
        batch = self._start(
            "raftalloc.batch",
            {"raftalloc.batch.calls": len(spans)},
            trace.set_span_in_context(first),
            links=others[:LINKS_MAX],
        )
        for member in others:
            member.add_link(batch.get_span_context())
        with self._activate(batch):
            yield

    def record(
        self,
        name: str,
        start_ns: int,
        end_ns: int,
        attributes: Attributes,
        *,
        links: Iterable[Span] = (),
        events: Iterable[tuple[str, int]] = (),
        error: BaseException | None = None,
    ) -> Span:
        """Add a finished child to the current span. Times are nanoseconds since the epoch."""
        span = self._start(name, attributes, links=links, start_ns=start_ns)
        for event, at_ns in events:
            span.add_event(event, timestamp=at_ns)
        if error is not None:
            _record_error(span, error, _is_failure)
        self._end(span, end_ns)
        return span

    def _start(
        self,
        name: str,
        attributes: Attributes | None = None,
        parent: context.Context | None = None,
        *,
        kind: trace.SpanKind = trace.SpanKind.INTERNAL,
        links: Iterable[Span] = (),
        start_ns: int | None = None,
    ) -> Span:
        linked = [trace.Link(span.get_span_context()) for span in links]
        try:
            return self._tracer.start_span(name, parent, kind, attributes, linked, start_ns)
        except Exception as error:  # noqa: BLE001 - an observer must not fail the call
            self._on_error(error)
            return trace.INVALID_SPAN

    def _end(self, span: Span, end_ns: int | None = None) -> None:
        try:
            span.end(end_ns)
        except Exception as error:  # noqa: BLE001 - an observer must not fail the call
            self._on_error(error)

    @contextmanager
    def _activate(
        self, span: Span, is_failure: Callable[[Exception], bool] = _is_failure
    ) -> Iterator[Span]:
        token = context.attach(trace.set_span_in_context(span))
        try:
            yield span
        except BaseException as error:
            _record_error(span, error, is_failure)
            raise
        finally:
            context.detach(token)
            self._end(span)


def _rpc_attributes(path: str) -> dict[str, str | int]:
    return {"rpc.system.name": "grpc", "rpc.method": path[1:]}


def _record_error(
    span: Span, error: BaseException, is_failure: Callable[[Exception], bool]
) -> None:
    """Record the type of an error but not its message, which may name tenants and amounts."""
    if isinstance(error, Rejected):
        span.set_attribute("raftalloc.rejection.code", error.code)
    if not isinstance(error, Exception):
        span.set_attribute("raftalloc.cancelled", True)
    elif is_failure(error):
        span.set_attribute("error.type", type(error).__name__)
        span.set_status(trace.StatusCode.ERROR)
