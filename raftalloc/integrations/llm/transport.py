"""HTTP transports that acquire a permit for every attempt, including the SDK's retries.

They send through a whole client instead of another transport, because a client that is given a
transport ignores proxy variables, connection limits and the SDK's socket options.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, overload

import httpx2

from raftalloc import CallOutcome, RateLimiter, SyncRateLimiter
from raftalloc.errors import OutcomeUnknown, RaftallocError, RateLimited, Rejected, Unavailable
from raftalloc.integrations.llm.body import AsyncMeteredBody, MeteredBody
from raftalloc.integrations.llm.call import Call, Sweeper
from raftalloc.integrations.llm.estimate import Tokens, estimate_tokens
from raftalloc.integrations.llm.payload import JsonObject, parse_object

Estimator = Callable[[str, JsonObject], Tokens]

# The outer client builds requests, authenticates and follows redirects. The inner one only sends.
_OUTER_SETTINGS: Final = (
    "auth", "base_url", "cookies", "follow_redirects", "headers", "max_redirects", "params",
    "timeout", "trust_env",
)  # fmt: skip
_SEND_ONLY: Final[dict[str, Any]] = {"stream": True, "auth": None, "follow_redirects": False}
_NO_RETRY: Final = {"x-should-retry": "false"}


@overload
def rate_limited(
    client: httpx2.AsyncClient, limiter: RateLimiter, *, estimate: Estimator = ...
) -> httpx2.AsyncClient: ...
@overload
def rate_limited(
    client: httpx2.Client, limiter: SyncRateLimiter, *, estimate: Estimator = ...
) -> httpx2.Client: ...
def rate_limited(
    client: httpx2.AsyncClient | httpx2.Client,
    limiter: RateLimiter | SyncRateLimiter,
    *,
    estimate: Estimator = estimate_tokens,
) -> httpx2.AsyncClient | httpx2.Client:
    """Wrap an HTTP client so that its POST requests obey a rate limit.

    Example:
        openai.AsyncOpenAI(http_client=rate_limited(openai.DefaultAsyncHttpxClient(), limiter))

    Args:
        client: Sends the requests, with its own proxy, TLS and connection settings.
        limiter: From `ResourceManager` for an async client, or else `SyncResourceManager`.
        estimate: Returns the tokens to reserve, given the URL path and the JSON body.

    Returns:
        A client to pass to the SDK as `http_client`. Closing it closes `client`.

    Raises:
        TypeError: `client` is not an httpx2 client, or `limiter` does not match it.
    """
    if not isinstance(client, httpx2.AsyncClient | httpx2.Client):
        raise TypeError(
            f"client must be an httpx2 client, not {type(client).__name__}; "
            "pass the SDK's DefaultHttpxClient() or DefaultAsyncHttpxClient()"
        )
    settings = {name: getattr(client, name) for name in _OUTER_SETTINGS}
    if isinstance(client, httpx2.AsyncClient) and isinstance(limiter, RateLimiter):
        return httpx2.AsyncClient(transport=_AsyncTransport(client, limiter, estimate), **settings)
    if isinstance(client, httpx2.Client) and isinstance(limiter, SyncRateLimiter):
        return httpx2.Client(transport=_Transport(client, limiter, estimate), **settings)
    manager = "SyncResourceManager" if isinstance(client, httpx2.Client) else "ResourceManager"
    raise TypeError(
        f"limiter must come from {manager}.rate_limiter() to match this client; "
        f"got {type(limiter).__name__}"
    )


@dataclass(eq=False)
class _Transport(httpx2.BaseTransport):
    client: httpx2.Client
    limiter: SyncRateLimiter
    estimate: Estimator
    sweeper: Sweeper = field(default_factory=Sweeper)

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        if request.method != "POST":
            return self.client.send(request, **_SEND_ONLY)
        cost = self.estimate(request.url.path, _json_body(request))
        try:
            call = Call(self.limiter.acquire(**_acquire_arguments(request, cost)), cost)
        except RaftallocError as error:
            return _error_response(error)
        with call.waiting():
            response = self.client.send(request, **_SEND_ONLY)
        call.on_headers(response)
        body = MeteredBody(response, call)
        if response.is_error:
            body.read_ahead()
        self.sweeper.watch(call)
        return _metered_response(response, body, call)

    def close(self) -> None:
        self.client.close()


@dataclass(eq=False)
class _AsyncTransport(httpx2.AsyncBaseTransport):
    client: httpx2.AsyncClient
    limiter: RateLimiter
    estimate: Estimator
    sweeper: Sweeper = field(default_factory=Sweeper)

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        if request.method != "POST":
            return await self.client.send(request, **_SEND_ONLY)
        cost = self.estimate(request.url.path, _json_body(request))
        try:
            call = Call(await self.limiter.acquire(**_acquire_arguments(request, cost)), cost)
        except RaftallocError as error:
            return _error_response(error)
        with call.waiting():
            response = await self.client.send(request, **_SEND_ONLY)
        call.on_headers(response)
        body = AsyncMeteredBody(response, call)
        if response.is_error:
            await body.read_ahead()
        self.sweeper.watch(call)
        return _metered_response(response, body, call)

    async def aclose(self) -> None:
        await self.client.aclose()


def _json_body(request: httpx2.Request) -> JsonObject:
    try:
        return parse_object(request.content)
    except httpx2.RequestNotRead:  # a streamed upload, which must not be buffered
        return {}


def _acquire_arguments(request: httpx2.Request, cost: Tokens) -> dict[str, Any]:
    return {
        "tokens": sum(cost),
        "input_tokens": cost.input,
        "output_tokens": cost.output,
        # Waiting for a permit is like waiting for a connection, so the same timeout applies.
        "timeout": request.extensions.get("timeout", {}).get("pool"),
    }


def _metered_response(
    response: httpx2.Response, body: MeteredBody | AsyncMeteredBody, call: Call
) -> httpx2.Response:
    headers = response.headers.copy()
    if headers.pop("content-encoding", None):  # the body is already decompressed
        headers.pop("content-length", None)
    if call.feedback and call.feedback.outcome is CallOutcome.BILLING_ERROR:
        headers.update(_NO_RETRY)
    return httpx2.Response(
        response.status_code, headers=headers, stream=body, extensions=response.extensions
    )


def _error_response(error: RaftallocError) -> httpx2.Response:
    """Express a limiter error as a response.

    If it were raised, anthropic would retry it and then report a connection error.
    """
    status = 503 if isinstance(error, Unavailable | OutcomeUnknown) else 400
    headers = dict(_NO_RETRY)
    code = error.code if isinstance(error, Rejected) else type(error).__name__
    # The SDKs display only the message, and it must not be mistaken for the provider's.
    message = f"raftalloc {code}: {error}"
    if isinstance(error, Rejected) and error.remedy not in message:
        message += f"; {error.remedy}"
    details = {"type": "raftalloc_error", "code": code, "message": message}
    if isinstance(error, RateLimited):
        status = 429
        if error.retry_after:
            headers["retry-after"] = str(math.ceil(error.retry_after))
    return httpx2.Response(status, headers=headers, json={"type": "error", "error": details})
