"""A minimal HTTP server for metrics and health probes.

    /metrics   Prometheus text format
    /healthz   200, or 503 once the replica has stopped permanently
    /readyz    200 if a leader is known and the replica is caught up; else 503 with the reason

Each connection serves one GET or HEAD request, limited to 8 KiB of headers and 5 seconds. Beyond 64
connections, the oldest is closed.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.telemetry.logs import get_logger
from raftalloc.telemetry.metrics import CONTENT_TYPE

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

HEAD_BYTES_MAX: Final = 8 << 10
LINGER_BYTES_MAX: Final = 64 << 10
REQUEST_SECONDS: Final = 5.0
CONNECTIONS_MAX: Final = 64
ACCEPT_BACKLOG: Final = 16
_TEXT: Final = "text/plain; charset=utf-8"
_REASONS: Final = {
    200: "OK",
    400: "Bad Request",
    404: "Not Found",
    405: "Method Not Allowed",
    408: "Request Timeout",
    431: "Request Header Fields Too Large",
    500: "Internal Server Error",
    503: "Service Unavailable",
}
log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """A status code and body, before encoding."""

    code: int
    body: bytes
    content_type: str = _TEXT


class HttpServer:
    """Serves the endpoints. `health` and `ready` return a problem description, or "" if OK."""

    def __init__(
        self,
        *,
        metrics: Callable[[], bytes | Awaitable[bytes]],
        health: Callable[[], str],
        ready: Callable[[], str],
    ) -> None:
        self._routes: dict[str, Callable[[], Awaitable[HttpResponse]]] = {
            "/metrics": lambda: _metrics_response(metrics()),
            "/healthz": lambda: _probe_response(health()),
            "/readyz": lambda: _probe_response(ready()),
        }
        self._server: asyncio.Server | None = None
        self._connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    async def start(self, host: str, port: int) -> None:
        """Start listening. Raises OSError if the address is in use."""
        self._server = await asyncio.start_server(
            self._handle_connection,
            host,
            port,
            limit=HEAD_BYTES_MAX,
            # asyncio accepts up to `backlog` connections before any can be evicted.
            backlog=ACCEPT_BACKLOG,
        )

    async def close(self) -> None:
        """Stop listening and close all connections."""
        if self._server is not None:
            self._server.close()
            self._server = None
        connections = dict(self._connections)
        for writer in connections.values():
            writer.close()
        await asyncio.gather(*connections)

    async def _handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.current_task()
        assert task is not None, "a connection handler must run in a task"
        if len(self._connections) >= CONNECTIONS_MAX:
            # Evicting the oldest bounds descriptor use without letting idle clients block probes.
            oldest = next(iter(self._connections))
            self._connections.pop(oldest).transport.abort()
        self._connections[task] = writer
        try:
            async with asyncio.timeout(REQUEST_SECONDS):
                response, method = await self._handle_request(reader)
                writer.write(_encode_response(response, with_body=method != "HEAD"))
                await _linger(reader, writer)
                writer.close()
                await writer.wait_closed()
        except OSError:
            # The client timed out or disconnected.
            log.debug("HTTP connection dropped")
        finally:
            self._connections.pop(task, None)
            writer.transport.abort()  # Otherwise unsent data lets the client hold the socket open.

    async def _handle_request(self, reader: asyncio.StreamReader) -> tuple[HttpResponse, str]:
        """Read one request and return the response and the request method."""
        try:
            head = await reader.readuntil(b"\r\n\r\n")
        except asyncio.LimitOverrunError:
            return HttpResponse(
                431, f"request headers exceed {HEAD_BYTES_MAX} bytes\n".encode()
            ), "GET"
        except asyncio.IncompleteReadError:
            return HttpResponse(400, b"incomplete request\n"), "GET"
        words = head.split(b"\r\n", 1)[0].split(b" ")
        if len(words) != 3 or not words[2].startswith(b"HTTP/1."):
            return HttpResponse(400, b"not a valid HTTP/1.x request\n"), "GET"
        method, path = words[0].decode("latin-1"), words[1].decode("latin-1").partition("?")[0]
        if method not in ("GET", "HEAD"):
            return HttpResponse(405, b"use GET or HEAD\n"), method
        handler = self._routes.get(path)
        if handler is None:
            return HttpResponse(
                404, f"not found; use one of: {', '.join(self._routes)}\n".encode()
            ), method
        try:
            return await handler(), method
        except Exception:  # A handler error fails only this request.
            log.exception("HTTP handler failed", path=path)
            return HttpResponse(500, b"internal error; see the replica's log\n"), method


async def _linger(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Drain input before closing: unread bytes cause a reset that can discard the response."""
    await writer.drain()
    if writer.can_write_eof() and not writer.is_closing():
        writer.write_eof()
    unread = LINGER_BYTES_MAX
    while unread > 0 and (chunk := await reader.read(HEAD_BYTES_MAX)):
        unread -= len(chunk)


async def _metrics_response(body: bytes | Awaitable[bytes]) -> HttpResponse:
    return HttpResponse(200, body if isinstance(body, bytes) else await body, CONTENT_TYPE)


async def _probe_response(problem: str) -> HttpResponse:
    return HttpResponse(503, f"{problem}\n".encode()) if problem else HttpResponse(200, b"ok\n")


def _encode_response(response: HttpResponse, *, with_body: bool) -> bytes:
    head = (
        f"HTTP/1.1 {response.code} {_REASONS[response.code]}\r\n"
        f"Content-Type: {response.content_type}\r\n"
        f"Content-Length: {len(response.body)}\r\n"
        "Connection: close\r\n\r\n"
    )
    return head.encode() + (response.body if with_body else b"")
