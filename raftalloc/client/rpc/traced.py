"""Client spans for RPCs, and propagation of the caller's trace to the replica."""

from typing import TYPE_CHECKING

from raftalloc.tracing.switch import get_tracer

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from google.protobuf.message import Message

    from raftalloc.client.rpc.transport import Transport
    from raftalloc.tracing.spans import Tracer


def traced(transport: Transport, address: str = "") -> Transport:
    """Wrap a transport if tracing is on."""
    tracer = get_tracer()
    return transport if tracer is None else _TracedTransport(transport, address, tracer)


class _TracedTransport:
    """A `Transport` with a span for each unary attempt. Streams can last for days and get none."""

    def __init__(self, inner: Transport, address: str, tracer: Tracer) -> None:
        self._inner = inner
        self._address = address
        self._tracer = tracer
        self.stream = inner.stream
        self.close = inner.close

    async def unary[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Response, Mapping[str, str | bytes]]:
        with self._tracer.client_span(method, self._address):
            metadata = (*metadata, *self._tracer.metadata().items())
            return await self._inner.unary(
                method, request, response_type, timeout=timeout, metadata=metadata
            )
