"""httpx and httpx2 transports that acquire a permit for every attempt, including retries.

They send through a whole client instead of another transport, because a client that is given a
transport ignores proxy variables, connection limits and the SDK's socket options. The two
libraries have one API but separate classes, so the classes are taken from the client's library.
"""

import contextlib
import functools
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast, overload

from raftalloc import CallOutcome, RateLimiter, SyncRateLimiter, TokenUsage
from raftalloc.client.throttle.limiter import caller_key, principal_key
from raftalloc.client.throttle.permit import bind_to_loop
from raftalloc.client.throttle.reports import await_reports, block_for_reports
from raftalloc.core.model.accounting.model_names import to_ascii
from raftalloc.errors import InvalidRequest, RaftallocError
from raftalloc.integrations.llm import stream_usage
from raftalloc.integrations.llm.body import (
    AsyncFilteredBody,
    AsyncMeteredBody,
    FilteredBody,
    MeteredBody,
)
from raftalloc.integrations.llm.call import CountedRead, Exchange, NetworkErrors, Plan
from raftalloc.integrations.llm.call_logger import LoggedAttempt
from raftalloc.integrations.llm.endpoints import manages_llm_data, model_name, needs_no_permit
from raftalloc.integrations.llm.estimate import UPLOAD_BYTES, estimate_tokens
from raftalloc.integrations.llm.meter import Estimator, Meter, process_history
from raftalloc.integrations.llm.nesting import Offer, take_offer
from raftalloc.integrations.llm.payload import parse_object
from raftalloc.integrations.llm.providers import find_provider, is_llm_api
from raftalloc.integrations.llm.raised import find_response, report_raised
from raftalloc.integrations.llm.reads import admit_read, admit_read_blocking
from raftalloc.integrations.llm.refusals import NO_RETRY, describe_error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import ModuleType

    import httpx2

    from raftalloc import Permit
    from raftalloc.integrations.llm.payload import JsonObject

# The outer client builds requests, authenticates and follows redirects. The inner one only sends.
_OUTER_SETTINGS: Final = (
    "auth", "base_url", "cookies", "follow_redirects", "headers", "max_redirects", "params",
    "timeout", "trust_env",
)  # fmt: skip
_SEND_ONLY: Final[dict[str, Any]] = {"stream": True, "auth": None, "follow_redirects": False}
_BODY_SIZE_HEADERS: Final = ("content-length", "transfer-encoding")
_LIMITER_SOURCES: Final = {
    SyncRateLimiter: "SyncResourceManager.rate_limiter()",
    RateLimiter: "ResourceManager.rate_limiter() or manager.asynchronous.rate_limiter()",
}


class _Closeable(Protocol):
    def close(self) -> None: ...


class _AsyncCloseable(Protocol):
    async def aclose(self) -> None: ...


@overload
def rate_limited[AsyncClient: _AsyncCloseable](
    client: AsyncClient,
    limiter: RateLimiter | Callable[[str], RateLimiter],
    *,
    estimate: Estimator = ...,
    count_max_tokens: bool | None = ...,
) -> AsyncClient: ...
@overload
def rate_limited[Client: _Closeable](
    client: Client,
    limiter: SyncRateLimiter | Callable[[str], SyncRateLimiter],
    *,
    estimate: Estimator = ...,
    count_max_tokens: bool | None = ...,
) -> Client: ...
def rate_limited(
    client: Any,
    limiter: Any,
    *,
    estimate: Estimator = estimate_tokens,
    count_max_tokens: bool | None = None,
) -> Any:
    """Wrap an LLM SDK's HTTP client so that model calls obey rate limits and budgets, and record their bill.

    A request of any method counts against the request rate, except one that lists models, counts
    tokens, cancels work, or reads or deletes an LLM provider's jobs and stored data. Each counted attempt,
    served or refused, is logged at INFO as a line of JSON, to the logger `raftalloc.calls`.

    Example:
        openai.AsyncOpenAI(http_client=rate_limited(openai.DefaultAsyncHttpxClient(), limiter))

    Args:
        client: An httpx or httpx2 client. It sends the requests, with its own proxy, TLS and
            connection settings. To limit each attempt of a transport that retries, pass the
            transport inside it instead.
        limiter: From `ResourceManager` for an async client, or else `SyncResourceManager`. A
            function is called for each request with its model, or "", and returns the limiter.
        estimate: Returns the most tokens that a request uses, given its URL path and JSON body.
        count_max_tokens: Whether `max_tokens` counts against the rate limit even if it is not
            used. By default the provider's own rule applies.

    Returns:
        A client to pass to the SDK as `http_client`, or a transport if `client` is one. Closing
        it closes `client`.

    Raises:
        TypeError: `client` is not an httpx or httpx2 client or transport, or `limiter` does not match it.
    """
    http = _find_library(client)
    wrapped = client
    is_transport = not isinstance(client, http.Client | http.AsyncClient)
    if is_transport:
        client = _client_around(http, client, limiter)
    is_sync = isinstance(client, http.Client)
    kind = SyncRateLimiter if is_sync else RateLimiter
    is_function = callable(limiter) and not isinstance(limiter, RateLimiter | SyncRateLimiter)
    if not is_function and not isinstance(limiter, kind):
        raise TypeError(
            f"limiter must come from {_LIMITER_SOURCES[kind]} to match this client, or be a "
            f"function that returns one for a model; got {type(limiter).__name__}"
        )
    meter = Meter(
        _network_errors(http),
        estimate=estimate,
        count_max_tokens=count_max_tokens,
        history=process_history(),
    )
    parts = (http, client, wrapped, limiter if is_function else lambda _: limiter, meter)
    if is_sync:
        transport = _derive(_Transport, http.BaseTransport)(*parts)
    else:
        transport = _derive(_AsyncTransport, http.AsyncBaseTransport)(*parts)
    if is_transport:
        return transport
    settings = {name: getattr(client, name) for name in _OUTER_SETTINGS}
    return (http.Client if is_sync else http.AsyncClient)(transport=transport, **settings)


def _client_around(http: ModuleType, transport: object, limiter: object) -> Any:
    is_async = isinstance(transport, http.AsyncBaseTransport)
    if is_async and isinstance(transport, http.BaseTransport):  # A mock transport is both.
        is_async = isinstance(limiter, RateLimiter)
    return (http.AsyncClient if is_async else http.Client)(transport=transport)


def _find_library(client: object) -> ModuleType:
    for http in map(sys.modules.get, ("httpx2", "httpx")):
        if http and isinstance(
            client, http.Client | http.AsyncClient | http.BaseTransport | http.AsyncBaseTransport
        ):
            return http
    raise TypeError(
        f"client must be an httpx or httpx2 client or transport, not {type(client).__name__}; "
        "pass the SDK's DefaultHttpxClient() or DefaultAsyncHttpxClient()"
    )


def _user_agent(request: httpx2.Request) -> str:
    return request.headers.get("user-agent") or ""


def _network_errors(http: ModuleType) -> NetworkErrors:
    local = (http.PoolTimeout, http.ProxyError, http.UnsupportedProtocol, http.LocalProtocolError)
    timeouts = (http.ConnectTimeout, http.ReadTimeout, http.WriteTimeout)
    return NetworkErrors(
        not_sent=(
            http.ConnectError,
            http.ConnectTimeout,
            http.WriteError,
            http.WriteTimeout,
            *local,
        ),
        failures=(*timeouts, http.NetworkError, http.RemoteProtocolError),
        disconnects=(http.NetworkError, http.RemoteProtocolError),
    )


@functools.cache
def _derive(implementation: type, base: type) -> Any:
    """Add the base class that a library requires."""
    return type(implementation.__name__, (implementation, base), {})


class _UsageRequest(NamedTuple):
    """A copy of a request that asks for its stream's usage, and the key of its endpoint and model."""

    request: httpx2.Request
    key: str


@dataclass(eq=False)
class _MeteredTransport:
    http: ModuleType
    client: Any
    wrapped: Any
    """The caller's client or transport. Unlike a client, a transport can be used again after closing."""
    choose_limiter: Callable[[str], object]
    meter: Meter

    def _ask_for_usage(self, request: httpx2.Request) -> _UsageRequest | None:
        url = request.url
        if request.method != "POST" or not stream_usage.takes_usage_option(url.path):
            return None
        try:
            body = parse_object(request.content)
        except self.http.RequestNotRead:
            return None
        if not body.get("stream") or stream_usage.is_signed(request.headers):
            return None
        key = f"{url.host} {url.port} {url.path} {model_name(url.path, body)}"
        # A top-level `usage` is how a caller of OpenRouter asks for the usage event.
        if "usage" in body or self.meter.usage_support.should_skip(key):
            return None
        content = stream_usage.ask_for_usage(url.path, body)
        if not content:
            return None
        headers = request.headers.copy()
        for name in _BODY_SIZE_HEADERS:
            headers.pop(name, None)
        asking = self.http.Request("POST", url, headers=headers, content=content)
        asking.extensions = request.extensions  # The constructor would copy them.
        return _UsageRequest(asking, key)

    def _raised_for_usage_option(self, error: Exception) -> bool:
        """Check whether a hook or a transport raised what may be a rejection of the option."""
        response = find_response(self.http, error)
        if response is None or not response.is_error:
            return False
        return stream_usage.needs_resend(response.status_code, response.content)

    def _keep_if_final(self, rejection: httpx2.Response) -> httpx2.Response | None:
        """Return an unread copy of a rejection that has been read, unless the option may be at fault."""
        if stream_usage.needs_resend(rejection.status_code, rejection.content):
            return None
        return self._relay(rejection, self.http.ByteStream(rejection.content))

    def _usage_filter(self, key: str) -> stream_usage.UsageFilter:
        return stream_usage.UsageFilter(lambda: self.meter.usage_support.on_accepted(key))

    def _plan(self, request: httpx2.Request) -> Plan | None:
        try:
            content: bytes | JsonObject = request.content
        except self.http.RequestNotRead:  # a streamed upload, which must not be buffered
            content = _form_fields(request)
        url = request.url
        return self.meter.plan(request.method, url.path, content, url.host, _user_agent(request))

    def _limiter[Limiter: (RateLimiter, SyncRateLimiter)](
        self, model: str, kind: type[Limiter]
    ) -> Limiter:
        remedy = f"return one from {_LIMITER_SOURCES[kind]}"
        try:
            limiter = self.choose_limiter(to_ascii(model))
        except LookupError as error:
            problem = f"raised {error!r} for model {model!r}"
            raise InvalidRequest("limiter", problem, remedy) from error
        if not isinstance(limiter, kind):
            problem = f"returned {type(limiter).__name__} for model {model!r}"
            raise InvalidRequest("limiter", problem, remedy)
        return limiter

    def _fallback_limiter[Limiter: (RateLimiter, SyncRateLimiter)](
        self, default: Limiter, model: str
    ) -> Limiter:
        try:
            return self._limiter(model, type(default))
        except Exception:  # noqa: BLE001 - a function may know only the models that are requested first
            return default

    def _limiter_for_read[Limiter: (RateLimiter, SyncRateLimiter)](
        self, request: httpx2.Request, kind: type[Limiter]
    ) -> Limiter | None:
        is_llm = is_llm_api(request.url.host, _user_agent(request))
        if needs_no_permit(request.method, request.url.path, is_llm_api=is_llm):
            return None
        try:
            return self._limiter("", kind)
        except InvalidRequest:  # A function may know only models.
            return None

    def _take_over(self, request: httpx2.Request, caller: object) -> Exchange | None:
        if exchange := take_offer(request, self, caller):
            self.meter.warn_once(
                "calls pass through rate_limited() twice for the same limit, and are billed once; "
                "remove the outer one"
            )
        return exchange

    @contextlib.contextmanager
    def _sending(
        self, request: httpx2.Request, caller: object, exchange: Exchange
    ) -> Iterator[Offer]:
        with (
            exchange.waiting(),
            report_raised(self.http, self.client, request, exchange) as attempt,
            Offer(self, caller, exchange, attempt).attached() as offer,
        ):
            yield offer

    def _refuse(
        self, request: httpx2.Request, error: RaftallocError, logged: LoggedAttempt
    ) -> httpx2.Response:
        refusal = describe_error(error)
        logged.on_refused(refusal)
        if refusal.code == "CIRCUIT_OPEN":  # Fail fast, so that the program can use another model.
            refusal = refusal._replace(is_temporary=False)
        provider = find_provider(request.url.host, request.url.path)
        status, headers, body = refusal.to_response(provider.error_format)
        return cast("httpx2.Response", self.http.Response(status, headers=headers, json=body))

    def _count(self, request: httpx2.Request, permit: Permit | None) -> Exchange | None:
        """Start a request that uses no tokens."""
        if permit is None:
            return None
        if not manages_llm_data(request.url.path):
            return CountedRead(permit, _network_errors(self.http))
        # An unknown host may be an LLM provider, whose price is for a job and not for each look at it.
        permit.settle(outcome=CallOutcome.UNKNOWN, usage=TokenUsage())
        return None

    def _relay(
        self, response: httpx2.Response, body: Any, exchange: Exchange | None = None
    ) -> httpx2.Response:
        relayed = self._with_body(response, body)
        if "content-length" in response.headers and "content-encoding" not in response.headers:
            relayed.headers["content-length"] = response.headers["content-length"]
        if exchange and exchange.feedback and exchange.feedback.is_permanent:
            relayed.headers.update(NO_RETRY)
        return relayed

    def _with_body(self, response: httpx2.Response, body: Any) -> httpx2.Response:
        """Return an unread copy of a response, with a body that is already decompressed."""
        headers = response.headers.copy()
        for name in ("content-encoding", "content-length"):
            headers.pop(name, None)
        copy = self.http.Response(
            response.status_code, headers=headers, stream=body, extensions=response.extensions
        )
        return cast("httpx2.Response", copy)


class _Transport(_MeteredTransport):
    client: httpx2.Client

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        asking = self._ask_for_usage(request)
        if asking is None:
            return self._attempt(request)
        if response := self._attempt_with_usage(asking, request):
            _copy_headers(asking.request, request)
            return response
        return self._resend(request, asking.key)

    def _attempt_with_usage(
        self, asking: _UsageRequest, original: httpx2.Request
    ) -> httpx2.Response | None:
        """Return the response without its usage event, or None if the option may be at fault."""
        try:
            response = self._attempt(asking.request)
        except Exception as error:
            if self._raised_for_usage_option(error):
                return None
            raise
        if response.is_error:
            response.read()
            return self._keep_if_final(response)
        if response.is_success:
            body = _derive(FilteredBody, self.http.SyncByteStream)(
                response, self._usage_filter(asking.key), lambda: self._resend(original, asking.key)
            )
            return self._with_body(response, body)
        return response

    def _resend(self, original: httpx2.Request, key: str) -> httpx2.Response:
        response = self._attempt(original)
        if response.is_success:
            self.meter.usage_support.on_served_without(key)
        return response

    def _attempt(self, request: httpx2.Request) -> httpx2.Response:
        exchange: Exchange | None = self.meter.follow(request.url.path)
        caller = None
        logged = LoggedAttempt()
        try:
            if plan := self._plan(request):
                limiter = self._limiter(plan.model, SyncRateLimiter)
                caller = caller_key(limiter, plan.model)
                logged.on_waiting(limiter, plan.model)
                principal = principal_key(limiter, plan.model)
                exchange = self._take_over(request, caller)
                if exchange is None:
                    others = functools.partial(self._fallback_limiter, limiter)
                    exchange = self.meter.admit_blocking(
                        plan, limiter, _wait(request), principal, others
                    )
            elif limiter_for_read := self._limiter_for_read(request, SyncRateLimiter):
                caller = caller_key(limiter_for_read, "")
                logged.on_waiting(limiter_for_read, "")
                exchange = self._take_over(request, caller)
                if exchange is None:
                    permit = admit_read_blocking(limiter_for_read, request.url.path, _wait(request))
                    exchange = self._count(request, permit)
        except RaftallocError as error:
            return self._refuse(request, error, logged)
        if exchange is None:
            return self.client.send(request, **_SEND_ONLY)
        logged.on_admitted(exchange)
        with self._sending(request, caller, exchange) as offer:
            response = self.client.send(request, **_SEND_ONLY)
        if offer.is_taken or exchange.leave_to_proxy(response.status_code, response.headers):
            block_for_reports(exchange.take_reports())
            return response
        exchange.on_headers(response.status_code, response.headers)
        body = _derive(MeteredBody, self.http.SyncByteStream)(response, exchange)
        if response.is_error:
            body.read_ahead()
        return self._relay(response, body, exchange)

    def close(self) -> None:
        self.wrapped.close()


class _AsyncTransport(_MeteredTransport):
    client: httpx2.AsyncClient

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        asking = self._ask_for_usage(request)
        if asking is None:
            return await self._attempt(request)
        if response := await self._attempt_with_usage(asking, request):
            _copy_headers(asking.request, request)
            return response
        return await self._resend(request, asking.key)

    async def _attempt_with_usage(
        self, asking: _UsageRequest, original: httpx2.Request
    ) -> httpx2.Response | None:
        """Return the response without its usage event, or None if the option may be at fault."""
        try:
            response = await self._attempt(asking.request)
        except Exception as error:
            if self._raised_for_usage_option(error):
                return None
            raise
        if response.is_error:
            await response.aread()
            return self._keep_if_final(response)
        if response.is_success:
            body = _derive(AsyncFilteredBody, self.http.AsyncByteStream)(
                response, self._usage_filter(asking.key), lambda: self._resend(original, asking.key)
            )
            return self._with_body(response, body)
        return response

    async def _resend(self, original: httpx2.Request, key: str) -> httpx2.Response:
        response = await self._attempt(original)
        if response.is_success:
            self.meter.usage_support.on_served_without(key)
        return response

    async def _attempt(self, request: httpx2.Request) -> httpx2.Response:
        exchange: Exchange | None = self.meter.follow(request.url.path)
        caller = None
        logged = LoggedAttempt()
        try:
            if plan := self._plan(request):
                limiter = self._limiter(plan.model, RateLimiter)
                caller = caller_key(limiter, plan.model)
                logged.on_waiting(limiter, plan.model)
                principal = principal_key(limiter, plan.model)
                exchange = self._take_over(request, caller)
                if exchange is None:
                    others = functools.partial(self._fallback_limiter, limiter)
                    exchange = await self.meter.admit(
                        plan, limiter, _wait(request), principal, others
                    )
            elif limiter_for_read := self._limiter_for_read(request, RateLimiter):
                caller = caller_key(limiter_for_read, "")
                logged.on_waiting(limiter_for_read, "")
                exchange = self._take_over(request, caller)
                if exchange is None:
                    permit = await admit_read(limiter_for_read, request.url.path, _wait(request))
                    if permit:
                        bind_to_loop(permit)
                    exchange = self._count(request, permit)
        except RaftallocError as error:
            return self._refuse(request, error, logged)
        if exchange is None:
            return await self.client.send(request, **_SEND_ONLY)
        logged.on_admitted(exchange)
        with self._sending(request, caller, exchange) as offer:
            response = await self.client.send(request, **_SEND_ONLY)
        if offer.is_taken or exchange.leave_to_proxy(response.status_code, response.headers):
            await await_reports(exchange.take_reports())
            return response
        exchange.on_headers(response.status_code, response.headers)
        body = _derive(AsyncMeteredBody, self.http.AsyncByteStream)(response, exchange)
        if response.is_error:
            await body.read_ahead()
        return self._relay(response, body, exchange)

    async def aclose(self) -> None:
        await self.wrapped.aclose()


def _copy_headers(sent: httpx2.Request, original: httpx2.Request) -> None:
    """Show the caller what hooks have added to the copy of its request."""
    headers = sent.headers.copy()
    for name in _BODY_SIZE_HEADERS:
        headers.pop(name, None)
    original.headers.update(headers)


def _form_fields(request: httpx2.Request) -> JsonObject:
    """Return the text fields of a multipart upload and its size, without reading its files."""
    fields = getattr(request.stream, "fields", ())
    form: JsonObject = {each.name: each.value for each in fields if hasattr(each, "value")}
    if (size := request.headers.get("content-length", "")).isdecimal():
        form[UPLOAD_BYTES] = int(size)
    return form


def _wait(request: httpx2.Request) -> float | None:
    """Return the pool timeout, since waiting for a permit is like waiting for a connection."""
    return cast("float | None", request.extensions.get("timeout", {}).get("pool"))
