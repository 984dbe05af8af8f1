"""The wrapper bills a chat stream exactly, and its caller sees the stream that it asked for."""

import asyncio
import gzip
import json

import httpx2
import openai
import pytest

from raftalloc import RateLimiter, SyncRateLimiter
from raftalloc.errors import Rejected
from raftalloc.integrations.llm import meter, rate_limited
from tests.integrations.llm.support import (
    NO_ROOTS,
    PROMPT,
    collect,
    connect,
    create,
    expect_cost,
    generate,
    recording,
    settled,
)
from tools.support.mock_provider.replies import Reply, error_reply, json_reply, stream_reply

pytestmark = pytest.mark.slow
ANSWER = {"choices": [{"index": 0, "delta": {"content": "Yes."}, "finish_reason": "stop"}]}
USAGE = {"choices": [], "usage": {"prompt_tokens": 3, "completion_tokens": 8_001}}
EXACT = [(8_001, False)]


@pytest.fixture(params=[RateLimiter, SyncRateLimiter])
def limiter(request):
    return recording(request.param)


@pytest.fixture(autouse=True)
def _reasoning_model(provider):
    meter.process_history.cache_clear()
    provider.script = lambda: answer(provider)


def sent(provider):
    return json.loads(provider.last_request[2])


def answer(provider):
    is_asked = sent(provider).get("stream_options", {}).get("include_usage")
    return stream_reply([ANSWER, *[USAGE] * bool(is_asked), "[DONE]"])


def reject_option(provider, status=400):
    rejection = error_reply(status, message="Extra inputs are not permitted")
    provider.script = lambda: rejection if "stream_options" in sent(provider) else answer(provider)


def read(provider, limiter, **options):
    async def scenario():
        async with connect(openai, provider.url, limiter, max_retries=0) as client:
            chunks = await collect(await generate(client, stream=True, **options))
        return [chunk.to_dict() for chunk in chunks]

    return asyncio.run(scenario())


def bills(limiter):
    return [(each.output, each.estimated) for (each,) in settled(limiter, ["usage"])]


def read_raw(provider, http):
    with http:
        return http.post(f"{provider.url}/v1/chat/completions", json=PROMPT | {"stream": True})


def test_hidden_reasoning_reaches_the_cost_report(team):
    chunks = create(team.client(openai), stream=True, max_tokens=openai.omit)
    assert [chunk.choices[0].delta.content for chunk in chunks] == ["Yes."]
    expect_cost(team, 3 * 3e-6 + 8_001 * 15e-6)


@pytest.mark.parametrize("options", [{}, {"include_usage": False}, {"include_obfuscation": False}])
def test_usage_is_billed_and_hidden_and_other_options_survive(provider, limiter, options):
    assert read(provider, limiter, stream_options=options or openai.omit) == [ANSWER]
    asked = options | {"include_usage": True}
    assert sent(provider) == PROMPT | {"stream": True, "stream_options": asked}
    assert bills(limiter) == EXACT


def test_caller_that_asks_for_usage_gets_it(provider, limiter):
    assert read(provider, limiter, stream_options={"include_usage": True}) == [ANSWER, USAGE]
    assert bills(limiter) == EXACT


def test_caller_that_asks_with_a_usage_option_gets_it(provider, limiter):
    provider.script = lambda: stream_reply([ANSWER, USAGE, "[DONE]"])
    assert read(provider, limiter, extra_body={"usage": {"include": True}}) == [ANSWER, USAGE]
    assert bills(limiter) == EXACT


def test_compressed_stream_is_filtered(provider, limiter):
    def compressed():
        reply = answer(provider)
        content = gzip.compress(b"".join(reply.chunks))
        chunks = [content[start : start + 7] for start in range(0, len(content), 7)]
        return Reply(200, chunks, reply.headers | {"content-encoding": "gzip"})

    provider.script = compressed
    assert read(provider, limiter) == [ANSWER]
    assert bills(limiter) == EXACT


@pytest.mark.parametrize("status", [400, 422])
def test_provider_that_rejects_the_option_serves_the_call_and_is_asked_once(
    provider, limiter, status
):
    reject_option(provider, status)
    for _ in range(3):
        assert read(provider, limiter) == [ANSWER]
    assert provider.statuses == {status: 1, 200: 3}
    assert bills(limiter)[0] == (0, False)


def test_rejection_that_a_hook_raises_is_retried(provider):
    reject_option(provider)
    hooks = {"response": [httpx2.Response.raise_for_status]}
    inner = httpx2.Client(verify=NO_ROOTS, event_hooks=hooks)
    assert "Yes." in read_raw(provider, rate_limited(inner, recording(SyncRateLimiter))).text


def test_other_error_is_resent_and_does_not_turn_the_option_off(provider, limiter):
    def fail():
        provider.script = lambda: error_reply(400, message="bad role")
        with pytest.raises(openai.BadRequestError, match="bad role"):
            read(provider, limiter)

    fail()
    assert provider.statuses == {400: 2}
    provider.script = lambda: answer(provider)
    assert read(provider, limiter) == [ANSWER]
    assert bills(limiter)[-1:] == EXACT
    fail()
    assert provider.statuses == {400: 4, 200: 1}


@pytest.mark.parametrize(
    ("error", "attempts"),
    [
        ({"message": "bad", "param": "messages[0].role"}, 1),
        ({"message": "This model's maximum context length is 8192 tokens", "param": None}, 1),
        ({"message": "filtered", "code": "content_filter"}, 1),
        ({"message": "bad", "param": "stream_options"}, 2),
        ({"message": "stream_options is not supported", "param": "model"}, 2),
        ({"message": "bad", "param": "body"}, 2),
    ],
)
def test_error_that_blames_the_call_itself_is_not_resent(provider, limiter, error, attempts):
    provider.script = lambda: json_reply({"error": error}, 400)
    with pytest.raises(openai.BadRequestError) as raised:
        read(provider, limiter)
    assert raised.value.response.json() == {"error": error}
    assert provider.statuses == {400: attempts}


def test_call_that_is_not_admitted_asks_for_one_permit(provider, limiter):
    limiter.acquire.side_effect = Rejected("BUDGET_EXCEEDED", "the budget is spent")
    with pytest.raises(openai.BadRequestError, match="BUDGET_EXCEEDED"):
        read(provider, limiter)
    limiter.acquire.assert_called_once()


def test_additions_of_a_hook_stay_on_the_request_of_a_stream(provider):
    def stamp(request):
        request.headers["x-trace"] = "abc"
        request.extensions["started"] = 1

    inner = httpx2.Client(verify=NO_ROOTS, event_hooks={"request": [stamp]})
    request = read_raw(provider, rate_limited(inner, recording(SyncRateLimiter))).request
    assert (request.headers.get("x-trace"), request.extensions.get("started")) == ("abc", 1)
    assert request.headers["content-length"] == str(len(request.content))


def test_one_rejection_of_the_option_does_not_turn_it_off_for_good(provider, limiter):
    reject_option(provider)
    assert read(provider, limiter) == [ANSWER]
    provider.script = lambda: answer(provider)
    for _ in range(10):
        assert read(provider, limiter) == [ANSWER]
    assert bills(limiter)[-1:] == EXACT


@pytest.mark.parametrize(
    ("headers", "is_signed"),
    [
        ({"authorization": "AWS4-HMAC-SHA256 Credential=a, Signature=b"}, True),
        ({"authorization": 'Signature version="1"'}, True),
        ({"x-amz-content-sha256": "0"}, True),
        ({"content-digest": "sha-256=:0:"}, True),
        ({"x-signature": "0"}, True),
        ({"authorization": "Bearer sk-md5"}, False),
        ({"authorization": "Api-Key a", "x-assignment": "1"}, False),
    ],
)
def test_only_a_signed_body_is_left_alone(provider, limiter, headers, is_signed):
    assert read(provider, limiter, extra_headers=headers) == [ANSWER]
    assert ("stream_options" not in sent(provider)) is is_signed


def test_two_wrappers_bill_once_and_pass_the_same_bytes(provider):
    plain = read_raw(provider, httpx2.Client(verify=NO_ROOTS)).content
    limiter = recording(SyncRateLimiter)
    inner = rate_limited(httpx2.Client(verify=NO_ROOTS), limiter)
    assert read_raw(provider, rate_limited(inner, limiter)).content == plain
    assert bills(limiter) == EXACT
