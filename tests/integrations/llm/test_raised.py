"""Responses that the wrapped client's hooks or transport raise as exceptions."""

import asyncio
import contextlib
import itertools
from pathlib import Path

import anthropic
import httpx
import httpx2
import openai
import pytest
import tenacity
from pydantic_ai.retries import HTTPX2TenacityTransport, RetryConfig

from raftalloc import CallOutcome, RateLimiter, SyncRateLimiter
from raftalloc.integrations.llm import rate_limited
from tests.integrations.llm.support import (
    AT_ONCE,
    ESTIMATE,
    NO_ROOTS,
    PROMPT,
    base_url,
    create,
    expect_cost,
    recording,
    resolve,
    settled,
)
from tools.support.mock_provider.replies import error_reply

pytestmark = pytest.mark.slow
RETRYING_CLIENT = Path(__file__).parents[3] / "examples/frameworks/retrying_client.py"
URL = "http://provider.test/v1/chat/completions"
each_kind = pytest.mark.parametrize("kind", [RateLimiter, SyncRateLimiter])


class OwnError(Exception):
    pass


def raise_status(response):
    response.raise_for_status()


def raise_as_argument(response):
    raise OwnError(response)


def raise_in_handler(response):
    try:
        response.raise_for_status()
    except httpx.HTTPStatusError:
        raise OwnError from None


def raise_in_group(response):
    raise ExceptionGroup("attempts", [OwnError(response)])


def raise_last_result(response):
    retry = tenacity.retry_if_result(lambda result: result.is_error)
    tenacity.Retrying(retry=retry, stop=tenacity.stop_after_attempt(1))(lambda: response)


def raise_bare(_response):
    raise OwnError


def post(kind, respond, hook=None, expected=Exception):
    """Make a call that raises, and return its recording limiter."""

    async def async_hook(response):
        hook(response)

    async def send():
        await resolve(rate_limited(inner, limiter).post(URL, json=PROMPT))

    limiter = recording(kind)
    is_async = kind is RateLimiter
    inner = (httpx.AsyncClient if is_async else httpx.Client)(
        transport=httpx.MockTransport(respond),
        event_hooks={"response": [async_hook if is_async else hook] if hook else []},
    )
    with pytest.raises(expected):
        asyncio.run(send())
    return limiter


@each_kind
@pytest.mark.parametrize(
    "throw", [raise_status, raise_as_argument, raise_in_handler, raise_in_group, raise_last_result]
)
@pytest.mark.parametrize(
    ("status", "outcome"), [(429, CallOutcome.RATE_LIMITED), (503, CallOutcome.FAILURE)]
)
def test_error_response_raised_by_a_transport_is_free_and_reported(kind, throw, status, outcome):
    def respond(request):
        throw(httpx.Response(status, headers={"retry-after": "30"}, request=request))

    assert settled(post(kind, respond), ("input", "outcome", "retry_after")) == [(0, outcome, 30)]


@each_kind
def test_error_body_is_classified_although_a_hook_raises_without_the_response(kind):
    body = httpx.ByteStream(b'{"error": {"code": "insufficient_quota"}}')
    limiter = post(kind, lambda _: httpx.Response(429, stream=body), raise_bare, OwnError)
    assert settled(limiter) == [(0, 0, CallOutcome.BILLING_ERROR)]


@each_kind
def test_success_that_a_hook_rejects_is_billed(kind):
    body = {"usage": {"prompt_tokens": 7, "completion_tokens": 9}}
    limiter = post(kind, lambda _: httpx.Response(200, json=body), raise_bare, OwnError)
    assert settled(limiter) == [(7, 9, CallOutcome.SUCCESS)]


def test_timeout_of_a_retry_is_billed():
    def respond(request):
        try:
            httpx.Response(503, request=request).raise_for_status()
        except httpx.HTTPStatusError:
            raise httpx.ReadTimeout("slow") from None

    assert settled(post(SyncRateLimiter, respond), ("input",)) == [(ESTIMATE.input,)]


def test_error_response_of_an_earlier_call_is_not_reported_again():
    try:
        raise_as_argument(httpx.Response(429))
    except OwnError:
        limiter = post(SyncRateLimiter, raise_bare)
    assert settled(limiter, ("outcome",)) == [(CallOutcome.UNKNOWN,)]


def test_connection_error_inside_another_exception_is_free():
    def respond(_request):
        raise OwnError from httpx.ConnectError("refused")

    assert settled(post(SyncRateLimiter, respond)) == [(0, 0, CallOutcome.FAILURE)]


@pytest.mark.parametrize("sdk", [openai, anthropic])
@pytest.mark.parametrize("raiser", ["hook", "transport"])
def test_bill_equals_the_providers_through_an_outage(team, provider, sdk, raiser):
    team.set_limit(breaker=False, adaptive=False)
    faults = itertools.chain([0], [429, 429, 503, 503] * 2, itertools.repeat(0))
    provider.script = lambda: (status := next(faults)) and error_reply(status, AT_ONCE)
    if raiser == "hook":
        inner = sdk.DefaultHttpxClient(verify=NO_ROOTS, event_hooks={"response": [raise_status]})
    else:
        retries = RetryConfig(stop=tenacity.stop_after_attempt(2), reraise=True)
        network = httpx2.HTTPTransport(verify=NO_ROOTS)
        inner = httpx2.Client(transport=HTTPX2TenacityTransport(retries, network, raise_status))
    http = rate_limited(inner, team.manager.rate_limiter(team.name, agent_type=team.name))
    url = base_url(sdk, provider.url)
    with sdk.Client(base_url=url, api_key="unused", max_retries=0, http_client=http) as client:
        for _ in range(10):
            with contextlib.suppress(sdk.APIError, httpx2.HTTPStatusError):
                create(client)
    assert provider.statuses.keys() == {200, 429, 503}
    expect_cost(team, provider.bill())


def test_guides_retrying_client_takes_a_permit_for_each_attempt(provider):
    example = {}
    exec(RETRYING_CLIENT.read_text(), example)
    faults = iter([429, 503, 0])
    provider.script = lambda: (status := next(faults)) and error_reply(status, AT_ONCE)
    limiter = recording(RateLimiter)

    async def send():
        async with example["retrying_client"](limiter) as client:
            return await client.post(f"{provider.url}/v1/chat/completions", json=PROMPT)

    assert asyncio.run(send()).status_code == 200
    outcomes = [outcome for (outcome,) in settled(limiter, ("outcome",))]
    assert outcomes == [CallOutcome.RATE_LIMITED, CallOutcome.FAILURE, CallOutcome.SUCCESS]
