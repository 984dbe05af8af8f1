"""Send an admitted call to its upstream, and pass the response on as it arrives."""

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final

import aiohttp
from aiohttp import web
from aiohttp.http import HttpProcessingError

from raftalloc.client.throttle.reports import await_reports
from raftalloc.errors import RaftallocError
from raftalloc.integrations.llm.body import READ_AHEAD_BYTES
from raftalloc.integrations.llm.call import BILLED_BY, Exchange, NetworkErrors
from raftalloc.integrations.llm.framing import stream_framing
from raftalloc.integrations.llm.outcomes import rejects_key
from raftalloc.integrations.llm.providers import find_provider
from raftalloc.integrations.llm.records import CallRecord, format_cost
from raftalloc.integrations.llm.refusals import NO_RETRY
from raftalloc.integrations.llm.stream_usage import UsageFilter, as_error_event, needs_resend
from raftalloc.integrations.proxy.errors import ProxyError
from raftalloc.integrations.proxy.filters import SECRET_LENGTH_MIN, SecretFilter
from raftalloc.integrations.proxy.headers import COST, Headers, to_caller
from raftalloc.integrations.proxy.upstreams import Purpose, Route

if TYPE_CHECKING:
    from aiohttp.abc import AbstractStreamWriter

    from raftalloc.integrations.proxy.calls import Capacity, OpenCall

CONNECT_SECONDS: Final = 10.0
SILENCE_SECONDS: Final = 900.0
"""Longer than the SDKs' default timeout."""
STALL_SECONDS: Final = 60.0
KEEP_ALIVE_SECONDS: Final = 2.0
"""How long a provider's padding, or a possible stream, is held back. httpx gives up after 5 silent seconds."""
NETWORK_ERRORS: Final = NetworkErrors(
    not_sent=(aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, RaftallocError),
    failures=(aiohttp.ClientError, HttpProcessingError),
    disconnects=(aiohttp.ServerDisconnectedError, aiohttp.ClientOSError),
)

_SLICE_BYTES: Final = 8 << 10
_REDIRECTS: Final = (301, 302, 303, 307, 308)
_DECODED: Final = ("identity", "gzip", "deflate")


def open_session() -> aiohttp.ClientSession:
    """Create the upstream client. It keeps no cookies, and ignores proxy variables and .netrc."""
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0),
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(connect=CONNECT_SECONDS, sock_read=SILENCE_SECONDS),
        read_bufsize=READ_AHEAD_BYTES,
    )


class _SlicedBody(aiohttp.Payload):
    """A body that is sent in slices, because a TLS connection keeps a buffer of its largest write."""

    _value: bytes
    _autoclose = True

    @property
    def size(self) -> int:
        return len(self._value)

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return self._value.decode(encoding, errors)

    async def write(self, writer: AbstractStreamWriter) -> None:
        for start in range(0, self.size, _SLICE_BYTES):
            await writer.write(self._value[start : start + _SLICE_BYTES])


class Relay:
    """One attempt at an upstream. Call `send`, then `respond`, and in any case `close`.

    Attributes:
        stream: The caller's response, once it has started. A resent request continues it.
    """

    def __init__(
        self, route: Route, exchange: Exchange, usage: UsageFilter | None, record: CallRecord
    ) -> None:
        self.stream: web.StreamResponse | None = None
        self._route = route
        self._exchange = exchange
        self._usage = usage
        self._secret = SecretFilter(route.upstream.key)
        self._response: aiohttp.ClientResponse
        self._has_response = self._has_ended = False
        self._failure: ProxyError | None = None
        self._ahead = b""
        self._held: deque[bytes] = deque()  # These follow `_ahead`.
        self._held_bytes = 0
        self._memory: tuple[Capacity, str] | None = None
        self._record = record
        self._is_recorded = False

    @property
    def is_accepted(self) -> bool:
        return self._response.ok

    async def send(
        self, session: aiohttp.ClientSession, method: str, headers: Headers, content: bytes
    ) -> None:
        """Send the request, and wait for the start of the response. Raises `ProxyError`."""
        data = _SlicedBody(content) if len(content) > _SLICE_BYTES else content or None
        try:
            self._response = response = await session.request(
                method, self._route.url, headers=headers, data=data, allow_redirects=False
            )
        except NETWORK_ERRORS.failures as error:
            raise self._fail(error) from None
        self._has_response = True
        self._exchange.on_headers(response.status, response.headers)
        self._check_response()
        # An error's body decides its headers, and a complete response needs only one write.
        if response.status >= 400 or response.content.is_eof():
            while not self._has_ended and len(self._ahead) < READ_AHEAD_BYTES:
                self._ahead += await self._read()
        if response.status >= 400:
            self._check_key()

    async def rejects_usage_option(self, request: web.BaseRequest, call: OpenCall) -> bool:
        """Check whether to resend without the option. A stream is passed on up to its first event."""
        assert self._usage is not None
        if not self.is_accepted:
            return needs_resend(self._response.status, self._ahead)
        while not (self._usage.has_started or self._has_ended):
            await self._pass_on(await self._open_stream(request, call))
        return self._usage.is_rejected

    async def read_whole(self, size_max: int) -> bytes | None:
        """Return the response's body instead of passing it on, or None if it is too large."""
        content = bytearray(self._ahead)
        while not self._has_ended and len(content) <= size_max:
            content += await self._read()
        return bytes(content) if len(content) <= size_max else None

    async def hold_answer(self, memory: Capacity, principal: str) -> None:
        """Read a document to its end, so that its headers can have its cost. Raises `ProxyError`.

        One that does not fit in `memory`, or that lasts while blank or possibly a stream, is passed on without it.
        """
        if self._has_ended or self.stream is not None or not self._is_document():
            return
        now = asyncio.get_running_loop().time
        deadline = now() + KEEP_ALIVE_SECONDS
        is_blank = True
        # The request for an unknown path does not tell whether its answer is a stream. Text usually is.
        may_stream = (
            self._route.purpose is Purpose.ALLOWED and self._response.content_length is None
        )
        if may_stream and self._response.content_type == "text/plain":
            return
        self._memory = memory, principal
        while not (self._has_ended or ((is_blank or may_stream) and now() >= deadline)):
            self._held.append(chunk := await self._read())
            is_blank = is_blank and not chunk.strip()
            try:
                memory.take(principal, len(chunk))
            except ProxyError:
                return
            self._held_bytes += len(chunk)
        if self._held_bytes <= READ_AHEAD_BYTES:
            self._ahead += b"".join(self._held)
            self._held.clear()

    def _is_document(self) -> bool:
        """Check for a model's JSON or text, or another API's JSON of known length."""
        headers = self._response.headers
        content_type = self._response.content_type
        if self._route.upstream.is_llm:
            return content_type in ("application/json", "text/plain")
        return content_type == "application/json" and "content-length" in headers

    async def respond(self, request: web.BaseRequest, call: OpenCall) -> web.StreamResponse:
        """Pass on the response. Raises `ProxyError`, or `ConnectionError` if the caller has gone."""
        status = self._response.status
        if self.stream is None and self._has_ended and not self._held:
            headers = self._headers(request)
            complete = web.Response(status=status, headers=headers, body=self._ahead or None)
            if (feedback := self._exchange.feedback) and feedback.is_permanent:
                complete.headers.update(NO_RETRY)
            return complete
        if self.stream is not None and not self.is_accepted:
            self._ahead = as_error_event(status, self._ahead)
            self._has_ended = True
        if stream_framing(self._response.headers.get("content-type", "")):
            call.outlives_caller = False
        try:
            stream = await self._open_stream(request, call)
            while self._ahead or self._held or not self._has_ended:
                await self._pass_on(stream)
        except ConnectionError, TimeoutError:
            while call.outlives_caller and not self._has_ended:  # The usage is at the end.
                await self._read()
            raise
        return stream

    def _headers(self, request: web.BaseRequest) -> Headers:
        received = self._response.headers
        origin = f"{request.scheme}://{request.headers.get('host', '')}"
        headers = to_caller(received, self._route.upstream, origin)
        if "content-length" in received and not (self._usage or "content-encoding" in received):
            headers.append(("content-length", received["content-length"]))
        if biller := self._exchange.biller:
            headers.append((BILLED_BY, biller))
        is_cost_known = self._has_ended or self._route.purpose is Purpose.FREE
        if is_cost_known and not stream_framing(received.get("content-type", "")):
            self._settle()
            if (picos := self._record.picos) is not None:
                headers.append((COST, format_cost(picos)))
        return headers

    async def _open_stream(self, request: web.BaseRequest, call: OpenCall) -> web.StreamResponse:
        if self.stream is None:
            headers = self._headers(request)
            self.stream = web.StreamResponse(status=self._response.status, headers=headers)
            call.has_responded = True
            await self.stream.prepare(request)
        return self.stream

    async def _pass_on(self, stream: web.StreamResponse) -> None:
        chunk = self._ahead or (self._held.popleft() if self._held else await self._read())
        self._ahead = b""
        async with asyncio.timeout(STALL_SECONDS):
            await stream.write(chunk)

    def close(self) -> None:
        """Settle the call, and cancel it upstream if it is still running."""
        self._settle()
        if self._memory:
            memory, principal = self._memory
            memory.release(principal, self._held_bytes)
            self._memory = None
        if self._has_response:
            self._response.close()

    def _settle(self) -> None:
        if not self._is_recorded:
            self._is_recorded = True
            self._exchange.end()
            self._record.add(self._exchange)
            key = self._route.upstream.key
            if len(key) >= SECRET_LENGTH_MIN and key in self._record.request_id:
                self._record.request_id = ""

    def _check_response(self) -> None:
        response = self._response
        name = self._route.upstream.name
        if response.status in _REDIRECTS:  # The caller would follow it, with its token.
            code = "UPSTREAM_REDIRECT"
            problem = "sent a redirect; check the path and its URL"
        elif response.headers.get("content-encoding", "identity").lower() not in _DECODED:
            code = "UPSTREAM_ENCODING"
            problem = "sent a content encoding that was not requested"
        else:
            return
        raise ProxyError(502, code, f"upstream {name} {problem}")

    def _check_key(self) -> None:
        """Replace an error about the key, which may quote it, and which the caller cannot fix."""
        upstream = self._route.upstream
        provider = find_provider(upstream.host, self._route.path)
        if rejects_key(provider, self._response.status, self._response.headers, self._ahead):
            problem = "rejected the proxy's key; check --api-key-env and --api-key-header"
            raise ProxyError(502, "UPSTREAM_UNAUTHENTICATED", f"upstream {upstream.name} {problem}")

    async def _read(self) -> bytes:
        """Meter the next chunk, and return the bytes that are ready for the caller."""
        if self._failure:
            await asyncio.sleep(0)  # The last write must leave before the connection is broken.
            raise self._failure
        content = self._response.content
        try:
            chunk = await content.readany()
        except NETWORK_ERRORS.failures as error:
            self._failure = self._fail(error)
            if not (self._usage and (waiting := self._usage.release())):
                raise self._failure from None
            return self._secret.feed(waiting, is_last=False)
        self._has_ended = is_last = content.at_eof()
        if chunk:
            self._exchange.on_chunk(chunk)
        if is_last:
            self._exchange.on_chunk(b"")
        await await_reports(self._exchange.take_reports())
        if self._usage:
            chunk = self._usage.feed(chunk, is_last=is_last)
        return self._secret.feed(chunk, is_last=is_last)

    def _fail(self, error: BaseException) -> ProxyError:
        self._exchange.end(error)
        # Only the type is shown, because aiohttp's errors can quote headers and bodies.
        message = f"upstream {self._route.upstream.name} failed with {type(error).__name__}"
        status = 504 if isinstance(error, TimeoutError) else 502
        return ProxyError(status, "UPSTREAM_FAILED", message, is_temporary=True)
