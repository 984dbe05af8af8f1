"""The real SDKs, sync and async, against the mock provider and a recording limiter."""

import asyncio
import gzip
import socket
from unittest import mock

import anthropic
import httpx
import httpx2
import openai
import pytest

from raftalloc import CallOutcome, ErrorScope, RateLimiter, SyncRateLimiter, TokenUsage
from raftalloc.client.throttle.usage import UsageRange
from raftalloc.errors import NoLeader
from raftalloc.integrations.llm import Tokens, admission, call, rate_limited
from raftalloc.integrations.llm.meter import Meter
from tests.integrations.llm.support import (
    CACHED_STREAM,
    ESTIMATE,
    NO_ROOTS,
    PROMPT,
    ScriptedProvider,
    collect,
    connect,
    first,
    generate,
    recording,
    resolve,
    settled,
    user,
    words,
)
from tools.support.mock_provider.replies import Reply, error_reply, json_reply, stream_reply
from tools.support.mock_provider.server import REPLY
from tools.support.waiting import until

pytestmark = pytest.mark.slow

each_sdk = pytest.mark.parametrize("sdk", [openai, anthropic])


@pytest.fixture(autouse=True)
def _no_unseen_output(monkeypatch):
    """Make the bill of an interrupted call independent of the machine's speed."""
    monkeypatch.setattr(call, "TOKENS_PER_SECOND", 0)


@pytest.fixture(params=[RateLimiter, SyncRateLimiter])
def limiter(request):
    return recording(request.param)


@pytest.fixture
def drive(provider, limiter):
    """`drive(sdk, scenario)` runs `scenario(client)` and returns its result."""

    async def main(sdk, scenario=generate, url=provider.url, **options):
        async with connect(sdk, url, limiter, **options) as client:
            return await scenario(client)

    # Unlike the `run` fixture, this finalizes the generators that the SDKs leave suspended.
    return lambda *args, **options: asyncio.run(main(*args, **options))


async def read_stream(client, **options):
    return await collect(await generate(client, stream=True, **options))


@each_sdk
def test_a_call_reserves_its_estimate_and_settles_its_usage(sdk, drive, limiter, monkeypatch):
    monkeypatch.setattr(admission, "_clock", mock.Mock(monotonic=lambda: 0))
    assert REPLY in str(drive(sdk, timeout=42))
    output = 200 if sdk is openai else 1
    limiter.acquire.assert_called_once_with(
        tokens=ESTIMATE.input + output,
        input_tokens=ESTIMATE.input,
        output_tokens=output,
        usage=UsageRange(*(TokenUsage(ESTIMATE.input, n, estimated=True) for n in (200, 200, 0))),
        model="mock",
        prepaid=True,
        timeout=42,
    )
    assert settled(limiter, ["tokens", "estimated"]) == [(8, False)]
    assert settled(limiter) == [(3, 5, CallOutcome.SUCCESS)]


def test_openai_endpoints_settle_and_reuse_the_connection(drive, limiter, provider):
    async def scenario(client):
        request = {"model": "mock", "input": "a b"}
        assert (await resolve(client.responses.create(**request))).output_text == REPLY
        await collect(await resolve(client.responses.create(**request, stream=True)))
        await resolve(client.embeddings.create(**request))
        await read_stream(client, stream_options={"include_usage": True})
        assert provider.connections == 1
        assert not any(chunk.usage for chunk in await read_stream(client))

    drive(openai, scenario)
    costs = [(2, 5), (2, 5), (2, 0), (3, 5), (3, 5)]
    assert settled(limiter, ["estimated"]) == [(False,)] * 5
    assert settled(limiter) == [(*cost, CallOutcome.SUCCESS) for cost in costs]


def test_a_compressed_stream_is_settled(drive, limiter, provider):
    reply = stream_reply(CACHED_STREAM)
    reply.chunks = [bytes([byte]) for byte in gzip.compress(b"".join(reply.chunks))]
    reply.headers["content-encoding"] = "gzip"
    provider.script = lambda: reply
    assert len(drive(anthropic, read_stream)) == len(CACHED_STREAM)
    assert settled(limiter) == [(100, 70, CallOutcome.SUCCESS)]


@each_sdk
def test_every_retry_takes_a_permit(sdk, drive, limiter, provider):
    replies = [error_reply(status, {"retry-after-ms": "1"}) for status in (429, 503)]
    provider.script = iter([*replies, None]).__next__
    drive(sdk)
    assert limiter.acquire.call_count == 3
    assert settled(limiter, ["outcome", "retry_after"]) == [
        (CallOutcome.RATE_LIMITED, 0.001),
        (CallOutcome.FAILURE, 0.001),
        (CallOutcome.SUCCESS, None),
    ]


@each_sdk
def test_a_billing_error_is_not_retried(sdk, drive, limiter, provider):
    provider.script = lambda: error_reply(429, type="insufficient_quota", message="Add credit.")
    with pytest.raises(sdk.RateLimitError, match="Add credit"):
        drive(sdk)
    assert settled(limiter) == [(0, 0, CallOutcome.BILLING_ERROR)]


def test_a_long_malformed_error_reaches_the_sdk_intact(drive, limiter, provider):
    provider.script = lambda: Reply(429, [b"<p>" * 1000] * 200, {"retry-after": "-1"})
    with pytest.raises(openai.RateLimitError) as caught:
        drive(openai, max_retries=0)
    assert caught.value.response.content == b"<p>" * 200_000
    assert settled(limiter, ["outcome", "retry_after"]) == [(CallOutcome.RATE_LIMITED, None)]


def test_corrupt_compression_costs_the_input(drive, limiter, provider):
    provider.script = lambda: Reply(200, [b"not gzip"], {"content-encoding": "gzip"})
    with pytest.raises(openai.APIConnectionError):
        drive(openai, max_retries=0)
    assert settled(limiter) == [(ESTIMATE.input, 0, CallOutcome.UNKNOWN)]


@each_sdk
def test_an_error_event_is_a_failure(sdk, drive, limiter, provider):
    event = {"type": "error", "error": {"type": "overloaded_error"}}
    provider.script = lambda: stream_reply([event])
    with pytest.raises(sdk.APIError):
        drive(sdk, read_stream, max_retries=0)
    assert settled(limiter) == [(0, 0, CallOutcome.FAILURE)]


def test_a_timeout_is_a_failure(drive, limiter, provider):
    provider.script = lambda: provider.resume.wait() and None
    with pytest.raises(openai.APITimeoutError):
        drive(openai, max_retries=0, timeout=httpx2.Timeout(60, read=0.01))
    assert settled(limiter) == [(ESTIMATE.input, 0, CallOutcome.FAILURE)]


def test_a_refused_connection_costs_no_tokens(drive, limiter):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(openai.APIConnectionError):
            drive(openai, url=f"http://127.0.0.1:{closed.getsockname()[1]}", max_retries=0)
    assert settled(limiter) == [(0, 0, CallOutcome.FAILURE)]


@each_sdk
def test_nothing_is_sent_while_the_cluster_is_unavailable(sdk, drive, limiter, provider):
    limiter.acquire.side_effect = NoLeader("no leader")
    with pytest.raises(sdk.APIStatusError, match="no leader") as caught:
        drive(sdk, max_retries=0)
    assert (caught.value.status_code, limiter.acquire.call_count, provider.paths) == (503, 1, [])


@each_sdk
def test_the_sdk_retries_after_an_outage(sdk, drive, limiter):
    limiter.acquire.side_effect = [NoLeader("no leader"), mock.DEFAULT]
    assert REPLY in str(drive(sdk))


@each_sdk
def test_closing_a_stream_settles_it(sdk, drive, limiter, provider):
    async def scenario(client):
        stream = await generate(client, stream=True)
        await first(stream)
        assert settled(limiter) == []
        await resolve(stream.close())
        assert settled(limiter) == [(100, 1, CallOutcome.UNKNOWN)]

    provider.script = provider.stalled_stream
    drive(sdk, scenario)


@each_sdk
def test_an_abandoned_stream_is_settled_and_stays_readable(
    sdk, drive, limiter, provider, monkeypatch
):
    async def scenario(client):
        stream = await generate(
            client, stream=True, extra_body={"stream_options": {"include_usage": True}}
        )
        await first(stream)
        await until(lambda: settled(limiter))
        provider.resume.set()
        assert len(await collect(stream)) == 3

    monkeypatch.setattr(call, "SWEEP_SECONDS", 0.005)
    provider.script = provider.stalled_stream
    drive(sdk, scenario)
    assert settled(limiter, ["estimated", "outcome"]) == [(True, CallOutcome.UNKNOWN)]
    usage = TokenUsage(input=100, output=70, cache_read=9000, cache_write=50)
    assert limiter.acquire.return_value.amend.call_args.kwargs["usage"] == usage


def test_a_slow_provider_is_not_mistaken_for_an_abandoned_stream():
    meter = Meter(call.NetworkErrors())
    quote = meter.quote(meter.plan("POST", "/v1/messages", b"{}"), lambda: None)
    attempt = call.Call(mock.Mock(_report=None), quote, call.NetworkErrors(), mock.Mock())
    attempt.on_headers(200, {})
    with attempt.waiting():
        for _ in range(100):
            attempt.on_sweep()
    assert attempt.feedback is None


@pytest.mark.parametrize("limiter", [RateLimiter], indirect=True)
def test_cancelling_before_the_response_costs_the_input(drive, limiter, provider):
    async def scenario(client):
        task = asyncio.create_task(generate(client))
        await until(lambda: provider.paths)
        task.cancel()
        await asyncio.wait([task])

    provider.script = lambda: provider.resume.wait() and None
    drive(openai, scenario)
    assert settled(limiter) == [(ESTIMATE.input, 0, CallOutcome.UNKNOWN)]


@each_sdk
def test_proxy_variables_and_default_timeouts_apply(sdk, drive, limiter, provider, monkeypatch):
    async def scenario(client):
        assert client.timeout == sdk.DEFAULT_TIMEOUT
        await generate(client)

    with ScriptedProvider() as proxy:
        proxy.script = lambda: json_reply({})
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        drive(sdk, scenario)
    assert proxy.paths[0].startswith(provider.url)
    assert (provider.paths, limiter.acquire.call_count) == ([], 1)


def test_client_settings_apply_and_credentials_do_not_follow_redirects(provider):
    sent = []
    inner = openai.DefaultHttpxClient(
        auth=("user", "secret"), headers={"x-team": "a"}, event_hooks={"request": [sent.append]}
    )
    with ScriptedProvider() as other, rate_limited(inner, recording(SyncRateLimiter)) as client:
        provider.script = lambda: Reply(307, [], {"location": f"{other.url}/v1/messages"})
        assert client.post(provider.url, json=PROMPT).status_code == 200
    seen = [(each.headers["x-team"], "authorization" in each.headers) for each in sent]
    assert seen == [("a", True), ("a", False)]


def test_reads_are_free_and_uploads_use_the_custom_estimate(provider):
    limiter, estimate = recording(SyncRateLimiter), mock.Mock(return_value=Tokens(8, 9))
    inner = httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200)))
    with rate_limited(inner, limiter, estimate=estimate) as client:
        client.get(f"{provider.url}/v1/models")
        client.post(f"{provider.url}/v1/files", files={"file": b"data"})
    estimate.assert_called_once_with("/v1/files", {})
    assert settled(limiter) == [(8, 9, CallOutcome.SUCCESS)]


def test_mismatched_arguments_name_the_remedy():
    with httpx2.Client() as client, pytest.raises(TypeError, match="SyncResourceManager"):
        rate_limited(client, recording(RateLimiter))
    with pytest.raises(TypeError, match="DefaultHttpxClient"):
        rate_limited("openai", recording(RateLimiter))


def test_httpx_clients_work_like_httpx2_clients(limiter, provider):
    async def scenario():
        sync = isinstance(limiter, SyncRateLimiter)
        inner = (httpx.Client if sync else httpx.AsyncClient)(verify=NO_ROOTS, timeout=60)
        http = rate_limited(inner, limiter)
        assert type(http) is type(inner)
        client = (openai.Client if sync else openai.AsyncClient)(
            base_url=provider.url, api_key="unused", http_client=http, max_retries=0
        )
        await generate(client)
        await read_stream(client, stream_options={"include_usage": True})
        provider.script = lambda: provider.resume.wait() and None
        with pytest.raises(openai.APITimeoutError):
            await generate(client, timeout=httpx.Timeout(60, read=0.01))
        limiter.acquire.side_effect = NoLeader("no leader")
        with pytest.raises(openai.APIStatusError, match="no leader"):
            await generate(client)
        await resolve(client.close())
        assert inner.is_closed

    asyncio.run(scenario())
    assert settled(limiter) == [(3, 5, CallOutcome.SUCCESS)] * 2 + [
        (ESTIMATE.input, 0, CallOutcome.FAILURE)
    ]


def post(provider, limiter, path="/v1/chat/completions", body=PROMPT, **options):
    with rate_limited(httpx2.Client(verify=NO_ROOTS, timeout=60), limiter, **options) as client:
        return client.post(provider.url + path, json=body)


def test_a_function_chooses_the_limiter_by_model(provider):
    limiters = {"mock": recording(SyncRateLimiter), "async": recording(RateLimiter)}
    assert post(provider, limiters.__getitem__).status_code == 200
    assert settled(limiters["mock"]) == [(3, 5, CallOutcome.SUCCESS)]
    for model in ("unknown", "async"):
        response = post(provider, limiters.__getitem__, body=PROMPT | {"model": model})
        assert (response.status_code, f"model '{model}'" in response.text) == (400, True)
    assert len(provider.paths) == 1


@pytest.mark.parametrize("value", [Tokens(-1, 5), (1.5, 2), None, 7])
def test_an_invalid_custom_estimate_is_refused(value, provider):
    response = post(provider, recording(SyncRateLimiter), estimate=lambda *_: value)
    assert (response.status_code, "estimate" in response.text, provider.paths) == (400, True, [])


@pytest.mark.parametrize(
    ("path", "count_max_tokens", "tokens"),
    [
        ("/v1/chat/completions", False, 8),
        ("/v1/messages", True, 200),
        ("/openai/deployments/d/chat/completions", None, sum(ESTIMATE)),
    ],
)
def test_max_tokens_counts_by_host_or_by_option(path, count_max_tokens, tokens, provider):
    limiter = recording(SyncRateLimiter)
    post(provider, limiter, path, count_max_tokens=count_max_tokens)
    assert settled(limiter, ["tokens"]) == [(tokens,)]


def test_the_host_selects_the_providers_rules():
    limiter = recording(SyncRateLimiter)
    inner = httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(429)))
    with rate_limited(inner, limiter) as client:
        for host in "api.openai.com", "llm.example":
            client.post(f"https://{host}/v1/chat/completions", json=PROMPT)
    assert settled(limiter, ["scope"]) == [(ErrorScope.MODEL,), (ErrorScope.LIMIT,)]


def test_a_refusal_has_the_providers_format(provider):
    limiter = recording(SyncRateLimiter)
    limiter.acquire.side_effect = NoLeader("no leader")
    response = post(provider, limiter, "/v1beta/models/gemini:generateContent")
    assert response.json()["error"]["status"] == "UNAVAILABLE"


def test_an_unanswered_anthropic_call_does_not_drain_the_output_limit(drive, limiter, provider):
    provider.script = lambda: provider.resume.wait() and None
    options = {"max_retries": 0, "timeout": httpx2.Timeout(60, read=0.01)}
    with pytest.raises(anthropic.APITimeoutError):
        drive(anthropic, lambda client: generate(client, max_tokens=128_000), **options)
    assert settled(limiter, ["output_tokens", "estimated"]) == [(1024, True)]


def test_a_batch_warns_that_its_tokens_are_not_counted(provider, caplog):
    post(provider, recording(SyncRateLimiter), "/v1/messages/batches", {"requests": []})
    assert "batch job" in caplog.text


def test_counting_tokens_takes_no_permit(drive, limiter):
    request = {"model": "mock", "messages": user("a b")}
    reply = drive(anthropic, lambda client: resolve(client.messages.count_tokens(**request)))
    assert (reply.input_tokens, limiter.acquire.call_count) == (2, 0)


def test_vertex_calls_reserve_their_input(provider):
    limiter = recording(SyncRateLimiter)
    http = rate_limited(anthropic.DefaultHttpxClient(verify=NO_ROOTS), limiter)
    with anthropic.AnthropicVertex(
        region="r", project_id="p", access_token="unused", base_url=provider.url, http_client=http
    ) as client:
        client.messages.create(**PROMPT | {"messages": user(words(5000))})
    reserved = limiter.acquire.call_args.kwargs
    assert (reserved["model"], reserved["output_tokens"]) == ("mock", 1)
    assert 5000 <= reserved["input_tokens"] < 5010
