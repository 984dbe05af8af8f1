"""The web UI's HTTP server.

    GET  /static/FILE, /PAGE   the application; it contains no cluster data
    POST /api/sign-in          exchange a one-time secret or a bearer token for a session ID
    POST /api/sign-out
    POST /api/query/NAME       a cached read
    POST /api/action/NAME      a write, or its preview if NAME starts with `preview_`
    POST /api/export           the audit log as a file

The page sends its session ID in the Authorization header. A cookie would also be sent to every
other port of the host. The cluster's errors are part of a 200 response, as `{"error": ...}`.
"""

import ipaddress
import json
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from aiohttp import web

from raftalloc.errors import InvalidRequest, RaftallocError
from raftalloc.runtime.listener import Limits, Listener
from raftalloc.web import actions, cost, history, queries
from raftalloc.web.arguments import take_text
from raftalloc.web.assets import load_assets
from raftalloc.web.encoding import describe_error, encode
from raftalloc.web.sessions import Sessions

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from raftalloc.security.https import HttpsCertificate
    from raftalloc.web.arguments import Arguments
    from raftalloc.web.sessions import Account, Connect

LIMITS: Final = Limits(
    head_bytes=32 << 10,  # Browsers send the cookies of every other server on the host.
    body_bytes=64 << 10,
    seconds=10.0,
    connections=512,
    backlog=128,
)
CALL_SECONDS_MAX: Final = 130.0
"""Exceeds two attempts at a historical read."""
_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}


def is_loopback(host: str) -> bool:
    """Return whether a host name or address is reachable only from this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


@asynccontextmanager
async def serve_ui(
    connect: Connect,
    announce: Callable[[str], None],
    *,
    host: str = "127.0.0.1",
    port: int = 0,
    certificate: HttpsCertificate | None = None,
) -> AsyncIterator[None]:
    """Serve the UI within the block.

    Args:
        connect: Creates the clients.
        announce: Receives the URL. Without a certificate, the URL has a one-time secret that signs
            in with the command's own credentials, and each use announces a new one.
        host: The address to listen on.
        port: The port to listen on, or 0 for any.
        certificate: Enables HTTPS. Users must then sign in with a token.

    Raises:
        InvalidRequest: The host is beyond loopback and there is no certificate.
        OSError: The address is not available.
    """
    if certificate is None and not is_loopback(host):
        raise InvalidRequest(
            "host", f"{host!r:.80} is not a loopback address", "add --certificate and --key"
        )
    sessions = Sessions(connect)
    is_own_name = certificate.covers if certificate else is_loopback
    application = _Routes(sessions, is_own_name).build_application()
    listener = Listener(application, LIMITS, certificate.get_context if certificate else None)
    try:
        port = await listener.start(host, port)
        name = host
        if certificate is not None and not is_own_name(host):
            name = certificate.info.hosts[0].replace("*", "HOST")
        authority = f"[{name}]:{port}" if ":" in name else f"{name}:{port}"
        if certificate is None:
            # A fragment is never sent in a request line, so no log records it.
            sessions.offer_secrets(lambda secret: announce(f"http://{authority}/#secret={secret}"))
        else:
            announce(f"https://{authority}/")
        yield
    finally:
        await listener.close()
        await sessions.close()


class _Routes:
    """The request handlers. `is_own_name` accepts the host names that browsers may use."""

    def __init__(self, sessions: Sessions, is_own_name: Callable[[str], bool]) -> None:
        self._sessions = sessions
        self._is_own_name = is_own_name
        self._assets = load_assets()

    def build_application(self) -> web.Application:
        application = web.Application(
            middlewares=[self._check_source, _report_errors], client_max_size=LIMITS.body_bytes
        )
        application.on_response_prepare.append(_add_headers)
        application.add_routes(
            [
                web.post("/api/sign-in", self._sign_in),
                web.post("/api/sign-out", self._sign_out),
                web.post("/api/query/{name}", self._query),
                web.post("/api/action/{name}", self._act),
                web.post("/api/export", self._export),
                web.get("/static/{file:.+}", self._send_asset),
                web.get("/{page:[a-z-]*}", self._send_asset),
            ]
        )
        return application

    @web.middleware
    async def _check_source(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Refuse DNS rebinding and requests from other sites."""
        authority = request.headers.get("Host", "").lower()
        name = authority[1:].partition("]")[0] if "[" in authority else authority.partition(":")[0]
        if not self._is_own_name(name):
            raise web.HTTPForbidden(text="unknown Host; use the URL that `raftalloc ui` printed\n")
        own_origin = f"{request.scheme}://{authority}"
        if request.method == "POST" and request.headers.get("Origin") != own_origin:
            raise web.HTTPForbidden(text="the Origin header does not match the Host header\n")
        return await handler(request)

    async def _send_asset(self, request: web.Request) -> web.Response:
        asset = self._assets.get(request.match_info.get("file", "index.html"))
        if asset is None:
            raise web.HTTPNotFound
        headers = {"ETag": asset.etag, "Cache-Control": "no-cache"}
        if request.headers.get("If-None-Match") == asset.etag:
            return web.Response(status=304, headers=headers)
        return web.Response(
            body=asset.body, content_type=asset.content_type, charset="utf-8", headers=headers
        )

    async def _sign_in(self, request: web.Request) -> web.Response:
        arguments = await _read_arguments(request)
        Listener.allow_time(request, CALL_SECONDS_MAX)
        if "secret" in arguments:
            session = await self._sessions.sign_in_with_secret(take_text(arguments, "secret"))
        else:
            session = await self._sessions.sign_in_with_token(take_text(arguments, "token").strip())
        return _json_response(encode({"data": {"session": session}}))

    async def _sign_out(self, request: web.Request) -> web.Response:
        await self._sessions.sign_out(_session_id(request))
        return _json_response(encode({"data": {}}))

    async def _query(self, request: web.Request) -> web.Response:
        async with self._authenticate(request) as (account, arguments):
            result = await queries.run_for_page(account, request.match_info["name"], arguments)
        times = (result.age * 1000, result.lifetime * 1000, result.interval * 1000)
        head = b'{"age_ms":%d,"lifetime_ms":%d,"interval_ms":%d,' % times
        return _json_response(head + result.body[1:])

    async def _act(self, request: web.Request) -> web.Response:
        async with self._authenticate(request) as (account, arguments):
            try:
                result = await actions.run(account.client, request.match_info["name"], arguments)
            finally:
                account.cache.clear()
        return _json_response(encode({"data": result}))

    async def _export(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Disposition": "attachment"})
        response.force_close()
        try:
            async with self._authenticate(request) as (account, arguments):
                is_cost = arguments.pop("report", "") == "cost"
                export = cost.export_cost if is_cost else history.export_audit
                async for part in export(account.client, arguments):
                    await response.prepare(request)
                    await response.write(part)
                    Listener.allow_time(request, CALL_SECONDS_MAX)
        except RaftallocError as error:
            if not response.prepared:
                raise
            # Closing without the last chunk fails the download, which must not look complete.
            raise ConnectionAbortedError from error
        return response

    @asynccontextmanager
    async def _authenticate(self, request: web.Request) -> AsyncIterator[tuple[Account, Arguments]]:
        arguments = await _read_arguments(request)
        async with self._sessions.use(_session_id(request)) as account:
            Listener.allow_time(request, CALL_SECONDS_MAX)
            yield account, arguments


@web.middleware
async def _report_errors(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    try:
        return await handler(request)
    except RaftallocError as error:
        is_action = request.path.startswith("/api/action/")
        is_change = is_action and not request.match_info["name"].startswith("preview_")
        return _json_response(encode({"error": describe_error(error, is_change=is_change)}))


async def _add_headers(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)
    response.headers.setdefault("Cache-Control", "no-store")


async def _read_arguments(request: web.Request) -> Arguments:
    try:
        arguments = json.loads(await request.read())
        json.dumps(arguments, ensure_ascii=False).encode()  # Rejects lone surrogates.
    except ValueError, RecursionError:
        arguments = None
    if not isinstance(arguments, dict):
        raise InvalidRequest("body", "is not a JSON object with valid Unicode text")
    return arguments


def _session_id(request: web.Request) -> str:
    return request.headers.get("Authorization", "").removeprefix("Session ")


def _json_response(body: bytes) -> web.Response:
    return web.Response(body=body, content_type="application/json")
