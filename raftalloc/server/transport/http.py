"""The replica's HTTP endpoints for metrics and health probes.

    /metrics   Prometheus text format; 401 without the bearer token, if there is one
    /healthz   200, or 503 once the replica has stopped permanently
    /readyz    200 if a leader is known and the replica is caught up; else 503 with the reason

Each connection serves one GET or HEAD request, limited to 8 KiB of headers and 5 seconds. Beyond 64
connections, the oldest is closed.
"""

import hmac
from typing import TYPE_CHECKING, Final

from aiohttp import web

from raftalloc.base.small_files import read_small
from raftalloc.config.metrics_token import TOKEN_FILE
from raftalloc.runtime.listener import Limits, Listener
from raftalloc.telemetry.exposition import CONTENT_TYPE

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

HEAD_BYTES_MAX: Final = 8 << 10
BODY_BYTES_MAX: Final = 8 << 10
REQUEST_SECONDS: Final = 5.0
CONNECTIONS_MAX: Final = 64
ACCEPT_BACKLOG: Final = 16


class HttpServer(Listener):
    """Serves the endpoints. `health` and `ready` return a problem description, or "" if OK."""

    def __init__(
        self,
        *,
        metrics: Callable[[], bytes | Awaitable[bytes]],
        health: Callable[[], str],
        ready: Callable[[], str],
        token_file: Path | None = None,
    ) -> None:
        """Raises OSError if `token_file`, which protects the metrics, cannot be read."""
        token = read_small(token_file).strip() if token_file else None
        routes: dict[str, Callable[[], Awaitable[web.Response]]] = {
            "/metrics": lambda: _metrics_response(metrics()),
            "/healthz": lambda: _probe_response(health()),
            "/readyz": lambda: _probe_response(ready()),
        }

        async def respond(request: web.Request) -> web.Response:
            if request.path not in routes:
                raise web.HTTPNotFound(text=f"not found; use one of: {', '.join(routes)}\n")
            if request.path == "/metrics" and token is not None and not _has_token(request, token):
                raise web.HTTPUnauthorized(
                    text=f"send the bearer token in {TOKEN_FILE} of the cluster's directory; "
                    "in Prometheus, name that file in authorization.credentials_file\n",
                    headers={"WWW-Authenticate": "Bearer"},
                )
            return await routes[request.path]()

        application = web.Application()
        application.router.add_get("/{path:.*}", respond)
        super().__init__(
            application,
            Limits(
                HEAD_BYTES_MAX, BODY_BYTES_MAX, REQUEST_SECONDS, CONNECTIONS_MAX, ACCEPT_BACKLOG
            ),
        )


def _has_token(request: web.Request, token: bytes) -> bool:
    header = request.headers.get("Authorization", "").encode(errors="replace")
    scheme, _, secret = header.partition(b" ")
    return scheme.lower() == b"bearer" and hmac.compare_digest(secret.strip(), token)


async def _metrics_response(body: bytes | Awaitable[bytes]) -> web.Response:
    content = body if isinstance(body, bytes) else await body
    return web.Response(body=content, headers={"Content-Type": CONTENT_TYPE})


async def _probe_response(problem: str) -> web.Response:
    return web.Response(status=503 if problem else 200, text=f"{problem or 'ok'}\n")
