"""Count, time and trace the proxy's calls. Nothing here holds a path, a header or a body."""

import asyncio
from collections import Counter
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING

from raftalloc.telemetry.proxy_metrics import ProxyLatency
from raftalloc.tracing.switch import get_tracer

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aiohttp import web

    from raftalloc.integrations.proxy.calls import OpenCall
    from raftalloc.tracing.spans import Span, Tracer


class CallMonitor:
    """Records each call when it ends."""

    def __init__(self) -> None:
        self.responses: Counter[tuple[str, int, str]] = Counter()
        self.latency = ProxyLatency()
        self._tracer = get_tracer(service="raftalloc-proxy")

    @contextmanager
    def watch(self, request: web.BaseRequest, call: OpenCall) -> Iterator[None]:
        """Run a call, in a child of the caller's span if tracing is on."""
        now = asyncio.get_running_loop().time
        started_at = now()
        tracer = self._tracer
        with tracer.http_span(request.method, request.headers) if tracer else nullcontext() as span:
            try:
                yield
            finally:
                ended_at = now()
                self.responses[call.upstream, call.status, call.code] += 1
                if call.sent_at:
                    self.latency.observe(call.upstream, "admission", call.sent_at - started_at)
                if call.answered_at:
                    self.latency.observe(call.upstream, "upstream", call.answered_at - call.sent_at)
                    self.latency.observe(call.upstream, "total", ended_at - started_at)
                if tracer and span:
                    _describe(tracer, span, call, ended_at)


def _describe(tracer: Tracer, span: Span, call: OpenCall, now: float) -> None:
    attributes: dict[str, str | int] = {"raftalloc.upstream": call.upstream}
    if call.code:
        attributes["raftalloc.rejection.code"] = call.code
    steps = {"sent": call.sent_at, "answered": call.answered_at}
    ages = {name: now - at for name, at in steps.items() if at}
    tracer.finish_http_span(span, call.status, attributes, ages)
