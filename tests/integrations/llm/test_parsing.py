"""Estimates, usage and outcomes, including malformed provider data."""

import base64
import json
import struct
import tracemalloc
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc import CallOutcome, ErrorScope, TokenUsage
from raftalloc.integrations.llm import Tokens, estimate_tokens
from raftalloc.integrations.llm.endpoints import model_name
from raftalloc.integrations.llm.framing import BUFFER_BYTES_MAX
from raftalloc.integrations.llm.outcomes import classify, parse_remaining, parse_retry_after
from raftalloc.integrations.llm.prompt_cache import PromptCache
from raftalloc.integrations.llm.reader import ResponseReader
from tests.integrations.llm.support import CACHED_STREAM, cached, user, words
from tools.support.mock_provider.replies import stream_reply

ESTIMATE = Tokens(11, 500)
GUESS = TokenUsage(input=11, output=500, estimated=True)
CACHED = TokenUsage(input=100, output=70, cache_read=9000, cache_write=50)
USAGE = {"input_tokens": 7, "output_tokens": 3}
BULK = "x" * 2 * BUFFER_BYTES_MAX


def events(*items):
    return b"".join(stream_reply(items).chunks)


def cost(body, *, event_stream=False, step=65536, content_type="application/json"):
    reader = ResponseReader("text/event-stream; charset=utf-8" if event_stream else content_type)
    for start in range(0, len(body), step):
        reader.feed(body[start : start + step])
    reader.feed(b"")
    return reader.usage(ESTIMATE)


@pytest.mark.parametrize(
    ("path", "body", "expected"),
    [
        ("/v1/responses", {"input": "x" * 400, "max_output_tokens": 50}, (100, 50)),
        ("/v1/responses", {"input": "語" * 400}, (300, 1024)),
        ("/deployments/d/chat/completions", {"max_completion_tokens": 50, "n": 3}, (0, 150)),
        ("/v1/messages", {"system": "\ud800", "max_tokens": -1}, (1, 1024)),
        ("/v1/responses", {"input": [{"type": "input_image", "image_url": BULK}]}, (1600, 1024)),
        ("/v1/embeddings", {"input": [[1, 2, 3], [4]]}, (4, 0)),
        ("/v1/messages/count_tokens", {"system": "text"}, (0, 0)),
        ("/v1/moderations", {"model": "m", "input": "text"}, (0, 0)),
        ("/v1/assistants", {"model": "m", "instructions": "text"}, (0, 0)),
        ("/v1/models/count-tokens:rawPredict", {"model": "m", "messages": ["text"]}, (0, 0)),
        ("/v1/models/m:rawPredict", {"messages": [words(50)], "max_tokens": 9}, (50, 9)),
        ("/model/m/invoke", {"prompt": words(50)}, (50, 1024)),
        ("/v1/responses/compact", {"model": "m", "input": words(50)}, (50, 1024)),
        ("/any/path", {"model": "m", "messages": [], "response_format": [words(50)]}, (50, 1024)),
        ("/v1/responses", {"input": "ACGT" * 9000, "metadata": {"a": "b"}}, (9000, 1024)),
    ],
)
def test_cost_is_estimated_from_the_request(path, body, expected):
    assert estimate_tokens(path, body) == expected


@pytest.mark.parametrize("newline", [b"\n", b"\r\n", b"\r"])
@pytest.mark.parametrize("step", [1, 7, 4096])
def test_stream_usage_does_not_depend_on_framing(newline, step):
    body = events(*CACHED_STREAM).replace(b"\n", newline)
    assert cost(body, event_stream=True, step=step) == CACHED


@pytest.mark.parametrize(
    "block",
    [
        {"output": {"type": "computer_screenshot", "image_url": f"data:image/png;base64,{BULK}"}},
        {"type": "video_url", "video_url": {"url": f"data:video/mp4;base64,{BULK}"}},
        {"type": "new_kind", "where": f"data:audio/webm;codecs=opus;base64,{BULK}"},
        {"type": "image_generation_call", "result": BULK},
        {"images": [base64.encodebytes(bytes(range(256)) * 900).decode()]},
    ],
)
def test_encoded_media_is_not_counted_as_text(block):
    assert 1600 <= estimate_tokens("/v1/responses", {"input": [block]}).input < 1620


@pytest.mark.parametrize(
    ("path", "body", "model"),
    [
        ("/v1/publishers/anthropic/models/opus@2026:streamRawPredict", {}, "opus@2026"),
        ("/model/arn:aws:profile/opus:0/invoke-with-response-stream", {}, "arn:aws:profile/opus:0"),
        ("/openai/deployments/prod/chat/completions", {"model": 5}, "prod"),
        ("/v1/messages", {"model": "a\x1b\ud800" + "b" * 999}, "a__" + "b" * 125),
        ("/v1/messages", {"model": "Qwen 2.5\n7B\u202e"}, "Qwen 2.5_7B_"),
        ("/v1/messages", {"model": "通" * 999}, "通" * 85),
    ],
)
def test_the_model_is_read_from_the_body_or_the_path(path, body, model):
    assert model_name(path, body) == model


def test_a_cached_prefix_is_predicted_as_a_conversation_grows_until_it_expires():
    now = 0
    cache = PromptCache(lambda: now)
    first = cache.predict("m", {"messages": user(cached(words(9000)))})
    later = {"messages": user(words(9000)) + user(words(1000))}
    automatic = later | {"cache_control": {"type": "ephemeral"}}
    assert first.cached_share == cache.predict("m", automatic).cached_share == 0
    cache.confirm(first)
    assert cache.predict("m", automatic).cached_share == pytest.approx(0.9, abs=0.001)
    assert cache.predict("m", later).cached_share == 0
    assert cache.predict("other", automatic).cached_share == 0
    now = 301
    assert cache.predict("m", automatic).cached_share == 0


CHAT = {"prompt_tokens": 100, "completion_tokens": 3}
COMPACTION = {"type": "compaction", "input_tokens": 20000, "output_tokens": 1500}
FORMATS = {
    "Gemini": (
        {"prompt_tokens": 20, "completion_tokens": 424, "total_tokens": 1016},
        TokenUsage(input=20, output=996),
    ),
    "LiteLLM": (
        CHAT | {"prompt_tokens": 15635, "cache_creation_input_tokens": 15624},
        TokenUsage(input=11, output=3, cache_write=15624),
    ),
    "LiteLLM read": (
        CHAT | {"cache_read_input_tokens": 90, "prompt_tokens_details": {"cached_tokens": 90}},
        TokenUsage(input=10, output=3, cache_read=90),
    ),
    "DeepSeek": (
        CHAT | {"prompt_cache_hit_tokens": 90, "total_tokens": 103},
        TokenUsage(input=10, output=3, cache_read=90),
    ),
    "Responses": (
        USAGE | {"input_tokens_details": {"cached_tokens": 4, "cache_write_tokens": 2}},
        TokenUsage(input=1, output=3, cache_read=4, cache_write=2),
    ),
    "compaction": (
        USAGE | {"iterations": [COMPACTION, {"type": "message", **USAGE}]},
        TokenUsage(input=20007, output=1503),
    ),
    "another model": (
        USAGE | {"iterations": [{"type": "advisor_message", **USAGE}]},
        TokenUsage(input=14, output=6, estimated=True),
    ),
    "surcharge": (
        USAGE | {"server_tool_use": {"web_search_requests": 1}},
        TokenUsage(input=7, output=3, estimated=True),
    ),
    "more cached than sent": (
        CHAT | {"prompt_tokens_details": {"cached_tokens": 101}},
        TokenUsage(input=100, output=3, estimated=True),
    ),
    "negative cache": (
        USAGE | {"cache_read_input_tokens": -5},
        TokenUsage(input=7, output=3, estimated=True),
    ),
    "placeholder zeros": (dict.fromkeys(CHAT, 0), GUESS),
}


@pytest.mark.parametrize(("usage", "expected"), FORMATS.values(), ids=FORMATS)
def test_usage_formats_give_disjoint_counts(usage, expected):
    assert cost(json.dumps({"usage": usage}).encode()) == expected
    repeated = [{"choices": [], "usage": usage}] * 2
    assert cost(events(*repeated, "[DONE]"), event_stream=True) == expected


@pytest.mark.parametrize(
    "event",
    [
        {"choices": [{"delta": {"role": "assistant", "content": words(100)}}]},
        {"choices": [{"delta": {"reasoning": words(100), "reasoning_content": words(100)}}]},
        {"choices": [{"delta": {"tool_calls": [{"function": {"arguments": words(100)}}]}}]},
        {"choices": [{"text": words(100)}]},
        {"type": "response.output_text.delta", "delta": words(100)},
        {"type": "content_block_delta", "delta": {"thinking": words(100)}},
    ],
)
@pytest.mark.parametrize("count", [1, 80])
def test_a_stream_without_final_usage_is_estimated_from_its_content(event, count):
    expected = TokenUsage(input=11, output=100 * count, estimated=True)
    early = {"usage": {"input_tokens": 11, "output_tokens": 1}}
    for start, end in ([], []), ([], ["[DONE]"]), ([early], ["[DONE]"]):
        assert cost(events(*start, *[event] * count, *end), event_stream=True) == expected


@pytest.mark.parametrize("event", [{"type": "ping"}, {"choices": [], "prompt_filter_results": []}])
def test_a_stream_that_ends_after_its_preamble_has_no_output(event):
    assert cost(events(event), event_stream=True) == TokenUsage(input=11, estimated=True)


def aws_frame(event):
    payload = json.dumps({"bytes": base64.b64encode(json.dumps(event).encode()).decode()}).encode()
    headers = b"\x0b:event-type\x07\x00\x05chunk"
    frame = struct.pack(">II", 16 + len(headers) + len(payload), len(headers))
    frame += struct.pack(">I", zlib.crc32(frame)) + headers + payload
    return frame + struct.pack(">I", zlib.crc32(frame))


@pytest.mark.parametrize("step", [50, 1 << 20])
def test_bedrock_frames_are_read_and_oversized_ones_skipped(step):
    options = {"step": step, "content_type": "application/vnd.amazon.eventstream"}
    assert cost(b"".join(map(aws_frame, [{"a": BULK}, *CACHED_STREAM])), **options) == CACHED
    assert cost(bytes(100), **options) == GUESS


@pytest.mark.parametrize("value", [-1, 1.5, "7", True, None, [], 10**30, float("nan")])
def test_a_malformed_count_costs_the_estimate(value):
    assert cost(json.dumps({"usage": dict.fromkeys(USAGE, value)}).encode()) == GUESS


@pytest.mark.parametrize("body", [b"", b"[]", b"\xff\xfe{", b"<html>", b"[" * 99999], ids=len)
def test_a_malformed_body_costs_the_estimate(body):
    assert cost(body) == cost(b"data: " + body, event_stream=True) == GUESS


@pytest.mark.parametrize("padding", ["", BULK], ids=len)
def test_usage_in_model_output_is_ignored(padding):
    for output in ({"input": {"usage": USAGE}}, json.dumps({"usage": USAGE})):
        assert cost(json.dumps({"id": padding, "content": [output]}).encode()) == GUESS


@pytest.mark.parametrize("event_stream", [False, True])
def test_large_responses_are_read_in_bounded_memory(event_stream):
    response = {"output": BULK * 20, "usage": USAGE, "metadata": {}}
    event = {"type": "response.completed", "response": response, "sequence_number": 9}
    body = events(event) if event_stream else json.dumps(response).encode()
    tracemalloc.start()
    try:
        assert cost(body, event_stream=event_stream) == TokenUsage(input=7, output=3)
        assert tracemalloc.get_traced_memory()[1] < 8 * BUFFER_BYTES_MAX
    finally:
        tracemalloc.stop()


KEYS = st.sampled_from([
    "type", "usage", "error", "code", "details", "message", "input", "choices", "delta", "status",
    "iterations", "total_tokens", "cached_tokens", *USAGE, *CHAT,
])  # fmt: skip
VALUES = st.recursive(
    st.none() | st.integers() | st.floats() | KEYS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=6,
)


@pytest.mark.slow
@given(st.dictionaries(KEYS, VALUES, max_size=4))
def test_arbitrary_json_gives_valid_costs_and_no_false_alarm(document):
    usage = cost(events(document, {"usage": document}), event_stream=True)
    counts = (usage.input, usage.output, usage.cache_read, *estimate_tokens("/messages", document))
    assert all(type(count) is int and count >= 0 for count in counts)
    assert classify(400, document, {}).outcome is CallOutcome.UNKNOWN


@pytest.mark.parametrize(
    ("status", "error", "outcome"),
    [
        (200, {}, "SUCCESS"),
        (200, {"type": "rate_limit_error"}, "RATE_LIMITED"),
        (200, {"code": "invalid_prompt"}, "UNKNOWN"),
        (400, {"message": "Your credit balance is too low to access the API."}, "BILLING_ERROR"),
        (400, {"message": "Invalid role: Your credit balance is too low"}, "UNKNOWN"),
        (401, {}, "UNKNOWN"),
        (402, {}, "BILLING_ERROR"),
        (402, {"metadata": {"reason": "in_flight_budget_exhausted"}}, "RATE_LIMITED"),
        (408, {}, "FAILURE"),
        (429, {"code": "slow_down"}, "RATE_LIMITED"),
        (429, {"code": "project_spend_limit_exceeded"}, "BILLING_ERROR"),
        (529, {}, "FAILURE"),
        (200, {"code": 500}, "FAILURE"),
        (200, {"code": "429"}, "RATE_LIMITED"),
        (200, {"code": 400}, "UNKNOWN"),
        (200, {"code": "rate_limit_exceeded", "message": "Request too large for m"}, "UNKNOWN"),
        (429, {"code": "insufficient_quota"}, "BILLING_ERROR"),
        (
            429,
            {"code": "insufficient_quota", "message": "Allocated quota exceeded"},
            "RATE_LIMITED",
        ),
        (429, {"code": "insufficient_quota", "message": "error-code#token-limit"}, "RATE_LIMITED"),
    ],
)
def test_responses_map_to_outcomes(status, error, outcome):
    assert classify(status, error, {}).outcome is CallOutcome[outcome]


def test_a_workspace_spend_limit_concerns_only_the_quota():
    message = "You have reached your specified {}API usage limits.".format
    assert classify(400, {"message": message("workspace ")}, {}).scope is ErrorScope.QUOTA
    assert classify(400, {"message": message("")}, {}).scope is ErrorScope.LIMIT


@pytest.mark.parametrize(
    ("status", "error", "delay"),
    [
        (429, {"details": [{}, {"retryDelay": "39.5s"}]}, 39.5),
        (429, {"details": [{"retryDelay": "-3s"}]}, None),
        (429, {"message": "Please try again in 1m30s."}, 90),
        (429, {"message": "Please try again in 250ms."}, 0.25),
        (429, {"message": "Please retry after 7 seconds."}, 7),
        (400, {"message": "Please retry after 7 seconds."}, None),
    ],
)
def test_a_delay_is_read_from_the_error(status, error, delay):
    assert classify(status, error, {}).retry_after == delay


def test_remaining_limits_allow_for_rounding_and_skip_malformed_values():
    headers = {
        "anthropic-ratelimit-output-tokens-remaining": "6000",
        "x-ratelimit-remaining-tokens": "10",
        "x-ratelimit-remaining-requests": "3",
        "anthropic-ratelimit-input-tokens-remaining": "-1",
    }
    assert parse_remaining(headers) == {"tokens": 10, "requests": 3, "output_tokens": 6500}


def test_retry_after_formats():
    assert parse_retry_after({"retry-after": "5", "retry-after-ms": "250"}) == 0.25
    assert parse_retry_after({"retry-after": "5", "retry-after-ms": "-1"}) == 5
    date = "Mon, 01 Jan 2024 00:00:{} GMT".format
    assert parse_retry_after({"retry-after": date(40), "date": date(10)}) == 30
    assert parse_retry_after({"retry-after": date(40)}) is None


@pytest.mark.parametrize(
    "value", ["", " ", "-1", "nan", "inf", "1e999", "soon", "5, 5", "1 Jan 99999999999 00:00 GMT"]
)
def test_malformed_retry_after_is_ignored(value):
    assert parse_retry_after({"retry-after": value, "retry-after-ms": value}) is None


@pytest.mark.parametrize(
    ("message", "code"),
    [
        ("Your project has exceeded its monthly spending cap.", "project_spend_limit_exceeded"),
        ("Your prepayment credits are depleted.", "billing_error"),
    ],
)
def test_googles_billing_errors_count_like_those_with_a_code(message, code):
    assert classify(429, {"code": 429, "message": message}, {}) == classify(429, {"code": code}, {})
