"""An aiohttp listener with limits on size, time and connections, for replicas and the web UI.

aiohttp parses requests and writes responses. It limits neither the total size of the headers, nor
the time to send or receive them, nor the number of connections, so a thin protocol in front of it
does. Each connection serves one request.
"""

import asyncio
import logging
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, cast

from aiohttp import web

if TYPE_CHECKING:
    import ssl
    from collections.abc import Awaitable, Callable

logger = logging.getLogger(__name__)
# aiohttp logs a traceback for every malformed request, which would let any caller fill the log.
PARSER_LOG: Final = logging.Logger("aiohttp.server", logging.CRITICAL)
_SHUTDOWN_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of a listener.

    Attributes:
        head_bytes: Size of the request line and headers.
        body_bytes: Size of a request body.
        seconds: Lifetime of a connection, unless its handler calls `Listener.allow_time`.
        connections: Open connections. Beyond this, the oldest is closed.
        backlog: Connections that asyncio accepts at once, before any can be evicted.
    """

    head_bytes: int
    body_bytes: int
    seconds: float
    connections: int
    backlog: int


class Listener:
    """Serves an aiohttp application within `Limits`. `tls` supplies each connection's context."""

    def __init__(
        self,
        application: web.Application,
        limits: Limits,
        tls: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        self.limits = limits
        self.tls = tls
        self.connections: dict[_Connection, None] = {}
        application.middlewares.insert(0, _serve_once)
        self._runner = web.AppRunner(
            application,
            access_log=None,
            logger=PARSER_LOG,
            auto_decompress=False,
            max_line_size=limits.head_bytes,
            max_field_size=limits.head_bytes,
            handler_cancellation=True,
            shutdown_timeout=_SHUTDOWN_SECONDS,
        )
        self._server: asyncio.Server | None = None

    async def start(self, host: str, port: int) -> int:
        """Start listening and return the port. Raises OSError if the address is in use."""
        await self._runner.setup()
        handlers = cast("web.Server", self._runner.server)
        self._server = await asyncio.get_running_loop().create_server(
            lambda: _Connection(self, handlers), host, port, backlog=self.limits.backlog
        )
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening and close all connections."""
        if self._server is not None:
            self._server.close()
            self._server = None
        for connection in list(self.connections):
            connection.abort()
        await self._runner.cleanup()

    @staticmethod
    def allow_time(request: web.BaseRequest, seconds: float) -> None:
        """Let the connection of a slow request live for `seconds` from now."""
        if request.transport is not None:
            cast("_Connection", request.transport.get_protocol()).expire_in(seconds)


@web.middleware
async def _serve_once(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Close the connection after the response, and confine a handler's error to its request."""
    try:
        response = await handler(request)
    except web.HTTPException as response_error:
        response_error.force_close()
        raise
    except ConnectionError:
        raise
    except Exception:
        logger.exception("HTTP handler failed for %r", request.path)
        response = web.Response(status=500, text="internal error; see the server's log\n")
    response.force_close()
    return response


class _Connection(asyncio.Protocol):
    """Buffers a request's head, then passes the connection on to aiohttp."""

    def __init__(self, listener: Listener, handlers: web.Server) -> None:
        self._listener = listener
        self._handlers = handlers
        self._handler: asyncio.Protocol | None = None
        self._transport: asyncio.Transport
        self._handshake: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._head = bytearray()
        self._received = 0
        self._refused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        listener = self._listener
        if len(listener.connections) >= listener.limits.connections:
            # Evicting the oldest bounds descriptor use without letting idle clients block others.
            next(iter(listener.connections)).abort()
        listener.connections[self] = None
        self.expire_in(listener.limits.seconds)
        if listener.tls is not None:
            # Starting TLS here, and not in the server, subjects handshakes to the limits too.
            self._transport.pause_reading()
            self._handshake = asyncio.create_task(self._start_tls(listener.tls()))

    def data_received(self, data: bytes) -> None:
        limits = self._listener.limits
        self._received += len(data)
        if self._received > 4 * (limits.head_bytes + limits.body_bytes):
            self.abort()  # The margin lets a slightly oversized request read its error.
        elif self._handler is not None:
            self._handler.data_received(data)
        elif not self._refused:
            self._head += data
            if self._handshake is None:
                self._check_head()

    def eof_received(self) -> bool:
        if self._handler is None and not self._refused and self._handshake is None:
            self._refuse(HTTPStatus.BAD_REQUEST, "incomplete request")
        # A client may close its side and still wait for the response, except with TLS.
        return self._handler is not None and self._listener.tls is None

    def connection_lost(self, error: Exception | None) -> None:
        self._forget()
        handler = self._handler
        self._handler = None
        if handler is not None:
            handler.connection_lost(error)

    def pause_writing(self) -> None:
        if self._handler is not None:
            self._handler.pause_writing()

    def resume_writing(self) -> None:
        if self._handler is not None:
            self._handler.resume_writing()

    def expire_in(self, seconds: float) -> None:
        """Replace the connection's deadline."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(seconds, self.abort)

    def abort(self) -> None:
        """Close without flushing, because unsent data would let a client hold the socket open."""
        self._forget()
        self._transport.abort()

    def _forget(self) -> None:
        self._listener.connections.pop(self, None)
        for pending in (self._timer, self._handshake):
            if pending is not None:
                pending.cancel()

    async def _start_tls(self, context: ssl.SSLContext) -> None:
        loop = asyncio.get_running_loop()
        try:
            secure = await loop.start_tls(self._transport, self, context, server_side=True)
        except OSError:
            secure = None
        self._handshake = None
        if secure is None:
            self.abort()
        else:
            self._transport = secure
            self._check_head()

    def _check_head(self) -> None:
        limit = self._listener.limits.head_bytes
        if self._head.find(b"\r\n\r\n", 0, limit) >= 0:
            self._handler = self._handlers()
            self._handler.connection_made(self._transport)
            self._handler.data_received(bytes(self._head))
            self._head.clear()
        elif len(self._head) >= limit:
            status = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
            self._refuse(status, f"request headers exceed {limit} bytes")

    def _refuse(self, status: HTTPStatus, problem: str) -> None:
        """Respond, but keep reading: unread bytes cause a reset that can discard the response."""
        self._refused = True
        self._transport.write(
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: text/plain\r\n"
            f"Content-Length: {len(problem) + 1}\r\nConnection: close\r\n\r\n{problem}\n".encode()
        )
        if self._transport.can_write_eof():
            self._transport.write_eof()
