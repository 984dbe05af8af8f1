"""A call is billed once, and only if it was sent."""

import asyncio
import contextlib
import json
from unittest.mock import ANY

import httpx
import pytest

from raftalloc import RateLimiter, SyncRateLimiter
from raftalloc.integrations.llm import rate_limited
from tests.integrations.llm.support import (
    NO_ROOTS,
    PROMPT,
    eventually,
    expect_cost,
    recording,
    resolve,
    settled,
    user,
)
from tools.support.mock_provider.replies import json_reply

pytestmark = pytest.mark.slow
URL = "http://provider.test/v1/chat/completions"
REPLY = {"usage": {"prompt_tokens": 3, "completion_tokens": 5}}
BILLED, FREE = (3, 5), (0, 0)
each_kind = pytest.mark.parametrize("kind", [RateLimiter, SyncRateLimiter])


class Retrying(httpx.BaseTransport):
    """Sends a copy of the request until it succeeds."""

    def __init__(self, inner):
        self._inner = inner

    def handle_request(self, request):
        while True:
            parts = {name: getattr(request, name) for name in ("headers", "content", "extensions")}
            response = self._inner.handle_request(httpx.Request("POST", request.url, **parts))
            if response.is_success:
                return response
            response.close()


def named(kind, name="llm"):
    limiter = recording(kind)
    limiter.name = name
    return limiter


def answering(*statuses):
    remaining = list(statuses)
    return httpx.MockTransport(
        lambda _: (
            httpx.Response(remaining.pop(), json={})
            if remaining
            else httpx.Response(200, json=REPLY)
        )
    )


def client_of(kind, **options):
    return (httpx.Client if kind is SyncRateLimiter else httpx.AsyncClient)(**options)


def post(client):
    return asyncio.run(resolve(client.post(URL, json=PROMPT)))


def bills(limiter):
    return settled(limiter, ("input", "output"))


def test_hook_can_serialize_the_extensions():
    logged = []
    hooks = {"request": [lambda request: logged.append(json.dumps(request.extensions))]}
    client = httpx.Client(transport=answering(), event_hooks=hooks)
    assert post(rate_limited(client, named(SyncRateLimiter))).is_success
    assert len(logged) == 1


@each_kind
def test_two_wrappers_bill_once_and_warn_once(kind, caplog):
    limiter = named(kind)
    client = rate_limited(client_of(kind, transport=rate_limited(answering(), limiter)), limiter)
    for _ in range(2):
        assert post(client).json() == REPLY
    assert bills(limiter) == [BILLED] * 2
    assert caplog.text.count("twice") == 1


def test_two_wrappers_share_one_concurrency_slot(team, provider):
    team.set_limit(concurrency=1)
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    inner = rate_limited(httpx.Client(verify=NO_ROOTS, timeout=30), limiter)
    with rate_limited(inner, limiter) as client:
        client.post(f"{provider.url}/v1/chat/completions", json=PROMPT).raise_for_status()
    expect_cost(team, provider.bill())


def test_inner_wrapper_of_another_quota_keeps_its_budget(team, provider):
    team.set_quota(budgets={f"api_quota.{team.name}": "1/day"})
    limiter, outer = (
        team.manager.rate_limiter(team.name, agent_type=quota) for quota in (team.name, "app")
    )
    with rate_limited(rate_limited(httpx.Client(verify=NO_ROOTS), limiter), outer) as client:
        url = f"{provider.url}/v1/chat/completions"
        statuses = [client.post(url, json=PROMPT).status_code for _ in range(2)]
    assert statuses == [200, 400]


def test_each_retry_between_two_wrappers_takes_a_permit():
    limiter = named(SyncRateLimiter)
    transport = Retrying(rate_limited(answering(500, 500), limiter))
    post(rate_limited(httpx.Client(transport=transport), limiter))
    assert limiter.acquire.call_count == 3
    assert bills(limiter) == [FREE, FREE, BILLED]


@each_kind
def test_two_different_limits_both_apply(kind):
    inner, outer = named(kind, "inner"), named(kind, "outer")
    post(rate_limited(client_of(kind, transport=rate_limited(answering(), inner)), outer))
    assert bills(inner) == [BILLED]
    assert bills(outer) == [BILLED]


def test_second_call_from_a_hook_is_billed():
    limiter = named(SyncRateLimiter)
    moderator = rate_limited(httpx.Client(transport=answering()), limiter)
    hooks = {"request": [lambda _: moderator.post(URL, json=PROMPT)]}
    client = rate_limited(httpx.Client(transport=answering(), event_hooks=hooks), limiter)
    client.post(URL, json=PROMPT)
    assert bills(limiter) == [BILLED] * 2


@each_kind
@pytest.mark.parametrize("wrappers", [1, 2])
def test_extensions_from_a_hook_and_a_transport_stay_on_the_request(kind, wrappers):
    def start(request):
        request.extensions["started"] = 1

    async def start_async(request):
        start(request)

    def answer(request):
        request.extensions = {**request.extensions, "sent": 2}
        return httpx.Response(200, json=REPLY)

    limiter = named(kind)
    hooks = {"request": [start if kind is SyncRateLimiter else start_async]}
    client = client_of(kind, transport=httpx.MockTransport(answer), event_hooks=hooks)
    for _ in range(wrappers):
        client = rate_limited(client, limiter)
    assert post(client).request.extensions == {"timeout": ANY, "started": 1, "sent": 2}


@pytest.mark.parametrize(
    ("place", "changes"),
    [
        ("request", {"messages": user("Is this safe?")}),
        ("request", {}),
        ("response", {}),
        ("transport", {"messages": user("Is this safe?")}),
    ],
)
def test_guardrail_call_is_billed_too(team, provider, place, changes):
    def check(request):
        provider.script = lambda: json_reply(
            {"usage": {"prompt_tokens": 1, "completion_tokens": 1}}
        )
        # In a transport, the extensions would identify the call as a rewritten copy.
        extensions = {} if place == "transport" else request.extensions
        guardrail.post(url, json=PROMPT | changes, extensions=extensions)
        provider.script = lambda: json_reply(large)

    class Checking(httpx.HTTPTransport):
        def handle_request(self, request):
            check(request)
            return super().handle_request(request)

    url = f"{provider.url}/v1/chat/completions"
    large = {"usage": {"prompt_tokens": 1500, "completion_tokens": 500}}
    provider.script = lambda: json_reply(large)
    options = {
        "request": {"event_hooks": {"request": [check]}},
        "response": {"event_hooks": {"response": [lambda response: check(response.request)]}},
        "transport": {"transport": Checking(verify=NO_ROOTS)},
    }
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    with (
        rate_limited(httpx.Client(verify=NO_ROOTS), limiter) as guardrail,
        rate_limited(httpx.Client(verify=NO_ROOTS, **options[place]), limiter) as client,
    ):
        client.post(url, json=PROMPT).raise_for_status()
    eventually(
        lambda: sum(each.count for each in team.cost().api_usage if each.dimension != "requests"),
        2002,
    )


@pytest.mark.parametrize(
    "copy_body",
    [
        lambda request: {"content": request.content},
        lambda request: {"stream": request.stream, "headers": request.headers},
        lambda request: {"json": json.loads(request.content) | {"user": "ada"}},
        lambda request: {"json": json.loads(request.content) | {"messages": user("[REDACTED]")}},
        lambda request: {"json": json.loads(request.content) | {"model": "fallback"}},
    ],
    ids=["content", "stream", "more options", "other prompt", "other model"],
)
def test_copy_for_a_gateway_with_serialized_extensions_is_billed_once(copy_body):
    def forward(request):
        extensions = json.loads(json.dumps(request.extensions))
        url = request.url.copy_with(host="gateway.test")
        copy = httpx.Request("POST", url, extensions=extensions, **copy_body(request))
        return inner.handle_request(copy)

    limiter = named(SyncRateLimiter)
    inner = rate_limited(answering(), limiter)
    hooks = {"request": [id], "response": [id]}
    client = httpx.Client(transport=httpx.MockTransport(forward), event_hooks=hooks)
    post(rate_limited(client, limiter))
    assert bills(limiter) == [BILLED]


def test_redactor_between_two_wrappers_needs_only_one_slot(team, provider):
    def redact(request):
        body = json.loads(request.content) | {"messages": user("[REDACTED]")}
        copy = httpx.Request("POST", request.url, json=body, extensions=request.extensions)
        return inner.handle_request(copy)

    team.manager.set_rate_limit(team.name, requests="1000/s", concurrency=1)
    provider.script = lambda: json_reply(REPLY)
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    with (
        rate_limited(httpx.HTTPTransport(verify=NO_ROOTS), limiter) as inner,
        rate_limited(httpx.Client(transport=httpx.MockTransport(redact)), limiter) as client,
    ):
        client.post(f"{provider.url}/v1/chat/completions", json=PROMPT).raise_for_status()
    eventually(
        lambda: {each.dimension: each.count for each in team.cost().api_usage},
        {"requests": 1, "input_tokens": 3, "output_tokens": 5},
    )


def test_wrapped_transport_serves_several_clients_in_turn(team, provider):
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    transport = rate_limited(httpx.HTTPTransport(verify=NO_ROOTS), limiter)
    for _ in range(3):
        with httpx.Client(transport=transport) as client:
            client.post(f"{provider.url}/v1/chat/completions", json=PROMPT).raise_for_status()
    expect_cost(team, provider.bill())


@each_kind
def test_request_that_a_hook_stops_is_not_billed(kind):
    def refuse(_request):
        raise PermissionError

    limiter = named(kind)
    inner = client_of(kind, transport=answering(), event_hooks={"request": [refuse]})
    with pytest.raises(PermissionError):
        post(rate_limited(inner, limiter))
    assert bills(limiter) == [FREE]


def test_request_that_passes_its_hooks_and_times_out_is_billed():
    def time_out(_request):
        raise httpx.ReadTimeout("slow")

    limiter = named(SyncRateLimiter)
    inner = httpx.Client(transport=httpx.MockTransport(time_out), event_hooks={"request": [id]})
    with contextlib.suppress(httpx.ReadTimeout):
        post(rate_limited(inner, limiter))
    assert bills(limiter) != [FREE]


def test_request_through_a_closed_client_is_not_billed():
    limiter = named(SyncRateLimiter)
    with httpx.Client(transport=answering()) as inner:
        client = rate_limited(inner, limiter)
    with pytest.raises(RuntimeError, match="closed"):
        post(client)
    assert bills(limiter) == [FREE]
