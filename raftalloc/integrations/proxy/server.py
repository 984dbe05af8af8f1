"""Listen for calls, turn their errors into responses, and drain.

`Listener` does not fit here: it serves one request for each connection, and evicts busy ones.
"""

import asyncio
import logging
import traceback
from collections import Counter
from typing import TYPE_CHECKING, Final

from aiohttp import web

from raftalloc.errors import InvalidRequest, RaftallocError
from raftalloc.integrations.proxy.calls import CALLER_GONE, OpenCall, caller_gone
from raftalloc.integrations.proxy.errors import ProxyError
from raftalloc.integrations.proxy.gateway import OWN_NAME
from raftalloc.integrations.proxy.monitoring import CallMonitor
from raftalloc.runtime.listener import PARSER_LOG
from raftalloc.security.names import is_loopback
from raftalloc.telemetry.proxy_metrics import ProxySample

if TYPE_CHECKING:
    import ssl

    from raftalloc.integrations.proxy.call_log import CallLog
    from raftalloc.integrations.proxy.gateway import Gateway
    from raftalloc.security.https import HttpsCertificate

IDLE_SECONDS: Final = 75.0
"""The time to send a request's headers. Clients and load balancers close idle connections sooner."""
HANDSHAKE_SECONDS: Final = 10.0
LOG_SECONDS: Final = 10.0
_BACKLOG: Final = 2_048
_FLUSH_SECONDS: Final = 1.0

_log = logging.getLogger(__name__)


class ProxyServer(web.Server):
    """Serves a gateway on up to `connections_max` connections. Beyond that, the longest idle closes."""

    def __init__(
        self, gateway: Gateway, connections_max: int, call_log: CallLog | None = None
    ) -> None:
        super().__init__(
            self._handle,
            access_log=None,
            logger=PARSER_LOG,
            auto_decompress=False,
            keepalive_timeout=IDLE_SECONDS,
        )
        self._gateway = gateway
        self._call_log = call_log
        self._connections_max = connections_max
        self._listener: asyncio.Server | None = None
        self._idle: dict[web.RequestHandler, None] = {}
        self._calls: dict[web.RequestHandler, OpenCall] = {}
        self._drained = asyncio.Event()
        self._monitor = CallMonitor()
        self._quiet_until: dict[tuple[str, str], float] = {}

    async def start(self, host: str, port: int, certificate: HttpsCertificate | None = None) -> int:
        """Start listening, and return the port. Raises `InvalidRequest` or `OSError`."""
        if certificate is None and not is_loopback(host):
            problem = f"{host!r:.80} is not a loopback address"
            raise InvalidRequest("host", problem, "add --certificate and --key")
        self._listener = await asyncio.get_running_loop().create_server(
            self,
            host,
            port,
            backlog=_BACKLOG,
            ssl=_follow_renewals(certificate) if certificate else None,
            ssl_handshake_timeout=HANDSHAKE_SECONDS if certificate else None,
        )
        return int(self._listener.sockets[0].getsockname()[1])

    async def drain(self, seconds: float) -> None:
        """Turn away new and waiting calls, let the others run for `seconds`, and report the usage."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        self._interrupt(admitted=False)
        deadline = asyncio.get_running_loop().call_later(
            seconds, lambda: self._interrupt(admitted=True)
        )
        if self._calls:
            await self._drained.wait()
        deadline.cancel()
        self.pre_shutdown()
        await asyncio.gather(self.shutdown(_FLUSH_SECONDS), self._gateway.close())

    def problem(self) -> str:
        """Return the reason for not being ready, or an empty string."""
        return "" if self._listener else "the proxy is not accepting calls"

    def sample(self) -> ProxySample:
        calls = Counter((each.upstream, each.is_admitted) for each in self._calls.values())
        monitor = self._monitor
        lost = self._call_log.lost if self._call_log else 0
        return ProxySample(
            monitor.responses, calls, self._gateway.buffered.used, monitor.latency, lost
        )

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        self._idle[handler] = None
        if len(self._idle) + len(self._calls) > self._connections_max:
            oldest = next(iter(self._idle))
            del self._idle[oldest]
            if oldest.transport is not None:
                oldest.transport.abort()

    def connection_lost(
        self, handler: web.RequestHandler, exc: BaseException | None = None
    ) -> None:
        super().connection_lost(handler, exc)
        self._idle.pop(handler, None)
        if call := self._calls.get(handler):
            call.on_caller_gone()

    def _interrupt(self, *, admitted: bool) -> None:
        for call in self._calls.values():
            if admitted or not call.is_admitted:
                call.interrupt(_stopping())

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        call = OpenCall(asyncio.timeout(None))
        with self._monitor.watch(request, call):
            return await self._serve(request, call)

    async def _serve(self, request: web.BaseRequest, call: OpenCall) -> web.StreamResponse:
        self._idle.pop(request.protocol, None)
        self._calls[request.protocol] = call
        try:
            if self._listener is None:
                raise _stopping()
            if request.transport is None:
                raise caller_gone()
            async with call.scope:
                response = await self._gateway.forward(request, call)
            call.status = CALLER_GONE if call.is_abandoned else response.status
        except Exception as error:  # noqa: BLE001 - `_explain` logs the unexpected ones
            reason = call.interruption or _explain(error)
            status, headers, body = self._gateway.describe_error(reason, request.raw_path)
            response = web.json_response(body, status=status, headers=headers)
            call.status = status
            call.code = body["error"]["code"]
            if status >= 500:
                self._warn(call.upstream, call.code, body["error"]["message"])
            if (
                call.has_responded and request.transport
            ):  # A clean end would pass for a whole response.
                request.transport.abort()
        finally:
            if self._call_log and not request.raw_path.startswith(f"/{OWN_NAME}/"):
                call.record.status, call.record.code = call.status, call.code
                self._call_log.append(call.record.to_json())
            del self._calls[request.protocol]
            if request.transport is not None:
                self._idle[request.protocol] = None
            if self._listener is None and not self._calls:
                self._drained.set()
        if self._listener is None:
            response.force_close()
        return response

    def _warn(self, upstream: str, code: str, message: str) -> None:
        now = asyncio.get_running_loop().time()
        if now >= self._quiet_until.get((upstream, code), now):
            self._quiet_until[upstream, code] = now + LOG_SECONDS
            _log.warning("%s", message)


def _stopping() -> ProxyError:
    return ProxyError(503, "PROXY_STOPPING", "the proxy is stopping; retry", is_temporary=True)


def _explain(error: Exception) -> RaftallocError:
    if isinstance(error, RaftallocError):
        return error
    if isinstance(error, ConnectionError | TimeoutError):
        return caller_gone()
    # The message and the local variables could hold a key or a prompt.
    frames = "".join(traceback.format_tb(error.__traceback__))
    _log.error("a call failed with %s\n%s", type(error).__name__, frames)
    return ProxyError(500, "PROXY_FAILED", "internal error; see the proxy's log")


def _follow_renewals(certificate: HttpsCertificate) -> ssl.SSLContext:
    def choose(connection: ssl.SSLObject, *_: object) -> None:
        connection.context = certificate.get_context()

    context = certificate.get_context()
    context.sni_callback = choose  # It runs in every handshake, with or without a server name.
    return context
