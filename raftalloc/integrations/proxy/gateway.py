"""Authenticate each call, read its body and wait for its permit."""

import asyncio
import contextlib
import functools
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from aiohttp import web
from aiohttp.http import HttpProcessingError

from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.integrations.llm.admission import admit_request
from raftalloc.integrations.llm.call import CountedRequest
from raftalloc.integrations.llm.meter import Meter
from raftalloc.integrations.llm.providers import find_provider
from raftalloc.integrations.llm.refusals import unpriced_api
from raftalloc.integrations.llm.stream_usage import UsageFilter, UsageSupport
from raftalloc.integrations.proxy import bodies
from raftalloc.integrations.proxy.calls import Capacity, OpenCall
from raftalloc.integrations.proxy.compression import GzipDecoder, choose_decoder
from raftalloc.integrations.proxy.errors import ProxyError, to_response
from raftalloc.integrations.proxy.filters import mask
from raftalloc.integrations.proxy.headers import (
    AGENT,
    QUOTA,
    WORKFLOW,
    Headers,
    find_credential,
    to_upstream,
)
from raftalloc.integrations.proxy.leases import errors as lease_errors
from raftalloc.integrations.proxy.leases import routes
from raftalloc.integrations.proxy.leases.details import Details
from raftalloc.integrations.proxy.leases.requests import LEASE_BODY_BYTES_MAX
from raftalloc.integrations.proxy.models import listing
from raftalloc.integrations.proxy.relay import NETWORK_ERRORS, Relay, open_session
from raftalloc.integrations.proxy.upstreams import Purpose, Route, Upstream, find_route
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

    from raftalloc import RateLimiter
    from raftalloc.errors import RaftallocError
    from raftalloc.integrations.llm.call import Exchange, Plan
    from raftalloc.integrations.llm.refusals import ErrorResponse
    from raftalloc.integrations.proxy.accounts import Account, Accounts
    from raftalloc.integrations.proxy.end_users import WorkflowSource

OWN_NAME: Final = "-"
"""Stands for the proxy itself, in paths and metrics. No upstream's name can start with a hyphen."""
BALANCE_PATH: Final = "/-/balance"
BODY_BYTES_MAX: Final = 32 << 20
BODY_SECONDS: Final = 60.0
BUFFERED_BYTES_MAX: Final = 256 << 20
ANSWER_BYTES_MAX: Final = 128 << 20
CALLS_MAX: Final = 8_192
WAITING_MAX: Final = 2_048
SDK_TIMEOUT_SHARE: Final = 0.8
"""A wait ends within this share of the SDK's own timeout, so that the caller learns its cause."""
# OpenAI's and Anthropic's SDKs send the first two, and google-genai the third.
_TIMEOUT_HEADERS: Final = ("x-stainless-read-timeout", "x-stainless-timeout", "x-server-timeout")
# Gemini and Bedrock choose a stream by its path.
_STREAM_PATHS: Final = (":streamGenerateContent", "/converse-stream", "-with-response-stream")
_BOTOCORE_TIMEOUT_SECONDS: Final = 60.0
"""The default read timeout of boto3, which sends no such header."""
_clock: Final = SystemClock()


class Gateway:
    """Admits and forwards calls, each of which waits up to `wait` seconds for a permit."""

    def __init__(
        self,
        upstreams: Sequence[Upstream],
        accounts: Accounts,
        wait: float,
        workflow_source: WorkflowSource | None = None,
    ) -> None:
        self.calls = Capacity(CALLS_MAX, "open calls")
        self.waiting = Capacity(WAITING_MAX, "waiting calls")
        self.buffered = Capacity(BUFFERED_BYTES_MAX, "bytes of request bodies")
        self.answers = Capacity(ANSWER_BYTES_MAX, "bytes of answers")
        self._workflow_source = workflow_source
        self._lease_details = Details()
        by_name = {each.name: each for each in upstreams}
        self._find_route = functools.lru_cache(256)(functools.partial(find_route, by_name))
        self._hosts = {each.name: each.host for each in upstreams}
        self._meters = {
            name: Meter(NETWORK_ERRORS, sweeps=False, upstream=name) for name in by_name
        }
        self._accounts = accounts
        self._wait = wait
        self._session = open_session()
        self._usage_support = UsageSupport()

    async def close(self) -> None:
        await self._accounts.close()
        await self._session.close()

    def describe_error(self, error: RaftallocError, target: str) -> ErrorResponse:
        """Build the response in the format that the caller expects, even if its target has no route."""
        if _is_lease_call(target):
            return lease_errors.to_response(error)
        name, slash, rest = target.partition("?")[0][1:].partition("/")
        provider = find_provider(self._hosts.get(name, ""), unquote(slash + rest))
        return to_response(error, provider.error_format)

    async def forward(self, request: web.BaseRequest, call: OpenCall) -> web.StreamResponse:
        """Serve one call. Raises `RaftallocError`, also after the response has started."""
        if request.raw_path == BALANCE_PATH and request.method in ("GET", "HEAD"):
            async with self._own_call(request, call) as account:
                token = find_credential(request.headers).token
                balance = await account.balance(self._with_workflow(request, token))
            return web.json_response(balance, headers={"cache-control": "no-store"})
        if _is_lease_call(request.raw_path):
            return await self._serve_lease(request, call)
        if (name := request.raw_path.partition("?")[0][1:].partition("/")[0]) in self._hosts:
            call.record.provider = name
        # A client falls back to HTTP only on this status, so it precedes the check of the path.
        if request.headers.get("upgrade", "").lower() == "websocket":
            message = "WebSockets cannot be metered; use HTTP streaming"
            raise ProxyError(426, "WEBSOCKET_UNSUPPORTED", message)
        route = self._find_route(request.method, request.raw_path)
        call.upstream = route.upstream.name
        credential = find_credential(request.headers, route.upstream.key_header)
        account = self._accounts.find(credential.token)
        payer = self._with_workflow(request, credential.token)
        current = _Request(request, call, route, account, credential.token, payer)
        account.calls.add(call)
        try:
            await account.verify()
            _check_request(request, credential.token)
            current.headers = to_upstream(request.headers, route, credential)
            self.calls.take(account.principal)
            try:
                if (filtered := await self._filter_models(current)) is not None:
                    return filtered
                with contextlib.closing(await self._start(current)) as relay:
                    if current.expects_cost:
                        await relay.hold_answer(self.answers, account.principal)
                    return await relay.respond(request, call)
            finally:
                self.calls.release(account.principal)
        finally:
            account.calls.remove(call)
            _record_caller(current)

    def _with_workflow(
        self, request: web.BaseRequest, token: str, user: str = ""
    ) -> Mapping[str, str]:
        """Return the headers that say who pays for a call."""
        source = self._workflow_source
        return source.apply(request.headers, token, user) if source else request.headers

    async def _filter_models(self, request: _Request) -> web.StreamResponse | None:
        """Answer a request for the list of models, if the caller may call only some."""
        http, route = request.http, request.route
        model = listing.find_subject(http.method, route)
        if model is None or not (is_allowed := await request.account.allowed_models(http.headers)):
            return None
        if model:
            listing.check_model(model, is_allowed)
            return None
        return await listing.respond(
            http, request.call, self._session, route, request.headers, is_allowed
        )

    async def _serve_lease(self, request: web.BaseRequest, call: OpenCall) -> web.Response:
        call.upstream = OWN_NAME
        operation = routes.find_operation(request)
        if operation.path == routes.DESCRIPTION:
            return routes.show_description()
        async with self._own_call(request, call) as account:
            content = await self._read_body(
                request, account.principal, size_max=LEASE_BODY_BYTES_MAX
            )
            self.buffered.release(account.principal, len(content))
            # A stopping proxy ends renewals at once, as they may be polls. Another proxy takes them.
            call.is_admitted = operation.path != routes.RENEWAL
            return await routes.respond(request, operation, content, account, self._lease_details)

    @contextlib.asynccontextmanager
    async def _own_call(self, request: web.BaseRequest, call: OpenCall) -> AsyncIterator[Account]:
        """Authenticate and count a call that the proxy answers itself."""
        account = self._accounts.find(find_credential(request.headers).token)
        account.calls.add(call)
        try:
            await account.verify()
            self.calls.take(account.principal)
            try:
                yield account
            finally:
                self.calls.release(account.principal)
        finally:
            account.calls.remove(call)

    async def _start(self, request: _Request) -> Relay:
        """Return once the response has started. The body is in memory only until then."""
        route = request.route
        principal = request.account.principal
        decoder = None
        if route.upstream.is_llm:  # Any other body is passed on as it is.
            decoder = choose_decoder(request.http.headers.get("content-encoding", ""))
        content = await self._read_body(request.http, principal, decoder)
        content = mask(content, request.token.encode())
        try:
            meter = self._meters[route.upstream.name]
            content_type = request.http.headers.get("content-type", "")
            body = bodies.inspect(route, request.http.method, content, meter, content_type)
            if body.user and self._workflow_source:
                request.payer = self._with_workflow(request.http, request.token, body.user)
            request.expects_cost = route.purpose is not Purpose.FREE and not (
                body.plan and _is_stream(route, body.plan)
            )
            if not (body.plan and body.with_usage):
                return await self._attempt(request, body.plan, content)
            model = f"{principal} {route.upstream.name} {body.plan.model}"
            stream = None
            if not self._usage_support.should_skip(model):
                usage = UsageFilter(lambda: self._usage_support.on_accepted(model))
                relay = await self._attempt(request, body.plan, body.with_usage, usage)
                with contextlib.ExitStack() as unless_returned:
                    unless_returned.callback(relay.close)
                    if not await relay.rejects_usage_option(request.http, request.call):
                        unless_returned.pop_all()
                        return relay
                stream = relay.stream
            relay = await self._attempt(request, body.plan, content)
            relay.stream = stream
            if relay.is_accepted:
                self._usage_support.on_served_without(model)
            return relay
        finally:
            self.buffered.release(principal, len(content))

    async def _read_body(
        self,
        request: web.BaseRequest,
        principal: str,
        decoder: GzipDecoder | None = None,
        size_max: int | None = None,
    ) -> bytes:
        """Return the decoded body, whose size the caller must release from `buffered`."""
        if request.headers.get("expect", "").lower() == "100-continue" and request.transport:
            request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        stream = request.content
        content = bytearray()
        try:
            async with (
                contextlib.nullcontext() if stream.is_eof() else asyncio.timeout(BODY_SECONDS)
            ):
                while not stream.at_eof():
                    chunk = await stream.readany()
                    if decoder:
                        _check_size(stream.total_bytes)
                        chunk = decoder.decode(chunk, BODY_BYTES_MAX - len(content))
                    _check_size(len(content) + len(chunk), size_max)
                    self.buffered.take(principal, len(chunk))
                    content += chunk
            if decoder and stream.total_bytes:
                decoder.finish()
        except BaseException as error:
            self.buffered.release(principal, len(content))
            if isinstance(error, TimeoutError):
                message = f"send the whole body within {BODY_SECONDS:g} seconds"
                raise ProxyError(408, "BODY_TIMEOUT", message, is_temporary=True) from None
            if isinstance(error, web.RequestPayloadError | HttpProcessingError):
                raise InvalidRequest("body", "has invalid HTTP framing") from None
            raise
        return bytes(content)

    async def _attempt(
        self, request: _Request, plan: Plan | None, content: bytes, usage: UsageFilter | None = None
    ) -> Relay:
        exchange = await self._admit(request, plan)
        if interruption := request.call.interruption:  # It came together with the permit.
            exchange.end(interruption)
            request.call.record.add(exchange)
            raise interruption
        relay = Relay(request.route, exchange, usage, request.call.record)
        request.call.is_admitted = True
        request.call.outlives_caller = _is_billed_in_full(request.route, plan)
        now = asyncio.get_running_loop().time
        request.call.sent_at = now()
        request.call.answered_at = 0
        try:
            await relay.send(self._session, request.http.method, request.headers, content)
        except BaseException:
            relay.close()
            raise
        request.call.answered_at = now()
        return relay

    async def _admit(self, request: _Request, plan: Plan | None) -> Exchange:
        if request.route.purpose is Purpose.FREE:
            return CountedRequest(None, NETWORK_ERRORS)
        name = request.route.upstream.name
        account = request.account
        headers = request.payer
        record = request.call.record

        def limiter_for(model: str) -> RateLimiter:
            return account.limiter(request.route.upstream.limit_for(model), headers)

        record.model = plan.model if plan else ""
        limiter = limiter_for(record.model)
        record.provider = limiter.name
        timeout = self._longest_wait(headers)
        started_at = _clock.monotonic()
        self.waiting.take(account.principal)
        try:
            if plan:
                return await self._meters[name].admit(
                    plan, limiter, timeout, account.principal, limiter_for
                )
            return CountedRequest(await admit_request(limiter, timeout), NETWORK_ERRORS)
        except Rejected as error:
            if error.code != "UNPRICED_MODEL" or request.route.upstream.is_llm:
                raise
            raise unpriced_api(name) from None
        finally:
            self.waiting.release(account.principal)
            record.waited += _clock.monotonic() - started_at

    def _longest_wait(self, headers: Mapping[str, str]) -> float:
        if text := next(filter(None, map(headers.get, _TIMEOUT_HEADERS)), None):
            with contextlib.suppress(ValueError):
                if (seconds := float(text)) > 0:
                    return min(self._wait, SDK_TIMEOUT_SHARE * seconds)
        if "botocore" in headers.get("user-agent", "").lower():
            return min(self._wait, SDK_TIMEOUT_SHARE * _BOTOCORE_TIMEOUT_SECONDS)
        return self._wait


@dataclass(slots=True, repr=False)
class _Request:
    """A request for an upstream.

    Attributes:
        payer: The caller's headers, with the workflow that pays.
        headers: The headers for the upstream.
        expects_cost: Whether it is billed, and asks for no stream.
    """

    http: web.BaseRequest
    call: OpenCall
    route: Route
    account: Account
    token: str
    payer: Mapping[str, str]
    headers: Headers = field(default_factory=list)
    expects_cost: bool = False


def _record_caller(request: _Request) -> None:
    """Name the caller in the call's record, unless its token was never valid."""
    account, record = request.account, request.call.record
    if account.principal:
        agent, workflow, quota = [
            request.payer.get(each, "").replace(request.token, "*")
            for each in (AGENT, WORKFLOW, QUOTA)
        ]
        record.principal, record.token_id = account.principal, account.token_id
        record.agent, record.workflow = agent or account.principal, workflow
        record.quota = record.quota or quota or account.only_quota


def _is_billed_in_full(route: Route, plan: Plan | None) -> bool:
    """Check whether the provider finishes and charges for a call even if its connection closes.

    A closed stream stops, and so does a call to a self-hosted server, which is known by having no key.
    """
    if plan is None or not route.upstream.key:
        return False
    return not _is_stream(route, plan)


def _is_stream(route: Route, plan: Plan) -> bool:
    return plan.is_stream or route.path.endswith(_STREAM_PATHS)


def _check_request(request: web.BaseRequest, token: str) -> None:
    if token in unquote(request.raw_path):
        raise InvalidRequest("URL", "contains the token", "send the token only in a header")
    _check_size(request.content_length or 0)


def _check_size(size: int, size_max: int | None = None) -> None:
    size_max = size_max or BODY_BYTES_MAX
    if size > size_max:
        raise ProxyError(413, "BODY_TOO_LARGE", f"send a body of at most {size_max:,} bytes")


def _is_lease_call(target: str) -> bool:
    return target.startswith(f"/{OWN_NAME}/") and not target.startswith(BALANCE_PATH)
