"""A bill is exact only if every billed part was read and priced, whatever the response's size."""

import base64
import json
import struct
import tracemalloc
import zlib
from unittest import mock

import httpx
import pytest
from genai_prices import Usage, calc_price
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.api.v1.throttle_pb2 import CallPricing
from raftalloc.client.throttle.pricing.loader import loader
from raftalloc.integrations.llm import call, transport
from raftalloc.integrations.llm.framing import BUFFER_BYTES_MAX
from raftalloc.integrations.llm.meter import Meter
from raftalloc.integrations.llm.outcomes import classify
from raftalloc.integrations.llm.outline import Outliner
from tests.integrations.llm.support import words
from tools.support.mock_provider.replies import stream_reply

BULK = "x" * (BUFFER_BYTES_MAX + 1)
USAGE = {"input_tokens": 1000, "output_tokens": 100}
SEARCH = {"type": "web_search_call", "status": "completed", "action": {"type": "search"}}
IMAGE = {"type": "image_generation_call", "status": "completed"}
DRAWN = {"input_tokens": 60, "input_tokens_details": {"image_tokens": 40}, "output_tokens": 7024}
GEMINI_END = {"usageMetadata": {"promptTokenCount": 20, "candidatesTokenCount": 300}}


class Attempt:
    """One call at list prices, on a virtual clock."""

    def __init__(self, clock, source="openai", path="/v1/responses", meter=None, **body):
        loader.block()
        self.clock = clock
        self.permit = mock.Mock(_report=None)
        errors = transport._network_errors(httpx)
        meter = meter or Meter(errors)
        plan = meter.plan_body(path, {"model": "gpt-5.4", "input": "Hi", **body})
        quote = meter.quote(plan, lambda: CallPricing(list_provider=source))
        self.call = call.Call(self.permit, quote, errors, meter._on_settled)

    def receive(self, content_type, body):
        self.call.on_headers(200, {"content-type": content_type})
        for start in range(0, len(body), 50_000):
            self.call.on_chunk(body[start : start + 50_000])
        self.call.on_chunk(b"")
        return self.bill()

    def json(self, document):
        return self.receive("application/json", json.dumps(document).encode())

    def stream(self, *events):
        return self.receive("text/event-stream", b"".join(stream_reply(events).chunks))

    def interrupt(self, *steps):
        """Pass on each event and wait each number of seconds, and then close the stream."""
        self.call.on_headers(200, {"content-type": "text/event-stream"})
        for step in steps:
            if isinstance(step, dict):
                self.call.on_chunk(b"".join(stream_reply([step]).chunks))
            else:
                self.clock.monotonic.return_value += step
        return self.bill()

    def bill(self):
        self.call.end()
        usage = self.permit.settle.call_args.kwargs["usage"]
        return usage.cost_nanos / 1e9, "estimate" if usage.estimated else "exact"


@pytest.fixture
def attempt(monkeypatch):
    clock = mock.Mock(**{"monotonic.return_value": 100.0})
    monkeypatch.setattr(call, "_clock", clock)
    monkeypatch.setattr(call, "SILENCE_SECONDS", 1.0)
    return lambda *arguments, **body: Attempt(clock, *arguments, **body)


def listed(model="gpt-5.4", **usage):
    return float(calc_price(Usage(**usage), model).total_price)


def exact(dollars):
    return pytest.approx(dollars), "exact"


def estimate(dollars):
    return pytest.approx(dollars), "estimate"


def completed(**response):
    return {"type": "response.completed", "response": response}


def grounded(*queries, **fields):
    return {"candidates": [{"groundingMetadata": {"webSearchQueries": queries}, **fields}]}


@pytest.mark.parametrize(
    ("model", "searches"), [("gemini-3-flash-preview", 3), ("gemini-2.5-flash", 1)]
)
@pytest.mark.parametrize("padding", ["", BULK], ids=len)
def test_gemini_searches_are_charged_by_the_distinct_query_or_the_prompt(
    attempt, model, searches, padding
):
    search = {"toolCall": {"toolType": "GOOGLE_SEARCH_WEB", "args": {"queries": ["a", "c"]}}}
    first = grounded("a", "", "b", content={"parts": [{"text": padding}, search]})
    last = grounded("a", finishReason="STOP") | GEMINI_END
    expected = exact(listed(model, input_tokens=20, output_tokens=300, web_searches=searches))
    assert attempt("google", model=model).stream(first, last) == expected
    assert attempt("google", model=model).json([first, last]) == expected


@pytest.mark.parametrize("padding", ["", BULK], ids=len)
@pytest.mark.parametrize("is_repeated", [False, True], ids=["in the request", "in the response"])
def test_an_image_tool_is_charged_at_its_own_models_prices(attempt, padding, is_repeated):
    tools = {"tools": [{"type": "image_generation", "model": "gpt-image-1.5"}]}
    response = {"output": [IMAGE | {"result": padding}], "usage": USAGE}
    response |= {"tool_usage": {"image_gen": DRAWN}, **(tools if is_repeated else {})}
    tokens = {"input_tokens": 60, "input_image_tokens": 40, "output_tokens": 7024}
    image = listed("gpt-image-1.5", **tokens, output_image_tokens=7024)
    assert attempt(**({} if is_repeated else tools)).json(response) == exact(
        listed(**USAGE) + image
    )


@pytest.mark.parametrize(
    ("model", "tool_usage"),
    [("gpt-image-2", {}), ("unlisted", {"output_tokens": 7024}), (None, {"output_tokens": 7024})],
)
def test_an_image_without_its_tokens_or_price_is_estimated(attempt, model, tool_usage):
    response = {"output": [IMAGE], "usage": USAGE, "tool_usage": {"image_gen": tool_usage}}
    bill = attempt(tools=[{"type": "image_generation", "model": model}]).json(response)
    assert bill == estimate(listed(**USAGE) + listed("gpt-image-2", output_tokens=7024))


def test_only_searches_that_ran_are_charged(attempt):
    others = [SEARCH | {"status": "failed"}, SEARCH | {"action": {"type": "open_page"}}]
    output = [SEARCH, *others, {"type": "file_search_call"}, {"type": "function_call"}]
    bill = attempt().json({"output": output, "usage": USAGE})
    assert bill == exact(listed(**USAGE, web_searches=1, storage_searches=1))


def test_the_providers_count_of_searches_wins(attempt):
    response = {
        "output": [SEARCH],
        "usage": USAGE,
        "tool_usage": {"web_search": {"num_requests": 4}},
    }
    assert attempt().json(response) == exact(listed(**USAGE, web_searches=4))


def test_a_search_without_a_count_or_a_listed_fee_is_estimated(attempt):
    model = "gpt-4o-search-preview"
    bill = attempt(path="/v1/chat/completions", model=model).json({"usage": USAGE})
    assert bill == estimate(listed(model, **USAGE) + 0.01)


def test_an_interrupted_stream_pays_for_its_searches_and_tier(attempt):
    event = {"type": "response.output_item.done", "item": SEARCH}
    bill = attempt(stream=True, service_tier="priority").interrupt(event, event)
    assert bill == estimate(0.02 + 2 * listed(input_tokens=1))


@pytest.mark.parametrize(
    "response",
    [
        {"usage": USAGE | {"gpu_seconds": 0.5}},
        {"usage": USAGE | {"extras": [{"input_tokens": 5}]}},
        {"usage": USAGE | {"output_tokens_details": {"hologram_tokens": 5}}},
        {"usage": USAGE | {"server_tool_use": {"code_execution_requests": 1}}},
        {"usage": USAGE, "tool_usage": {"video_gen": {"seconds": 8}}},
        {"usage": USAGE, "tool_usage": {"image_gen": {"cache_write_tokens": 8}}},
        {"usage": USAGE, "service_tier": "platinum"},
        {"usage": USAGE, "output": [{"type": "teleport_call"}]},
        {"usageMetadata": {"promptTokenCount": 1000, "candidatesTokenCount": 100, "mapTiles": 2}},
    ],
)
@pytest.mark.parametrize("padding", ["", BULK], ids=len)
def test_unknown_usage_makes_an_estimate(attempt, response, padding):
    assert attempt().json({"padding": padding, **response}) == estimate(listed(**USAGE))


def test_an_unknown_field_without_a_count_is_exact(attempt):
    usage = USAGE | {"gpu_seconds": 0, "extras": {"count": 0}, "note": "free", "is_byok": True}
    assert attempt().json({"usage": usage}) == exact(listed(**USAGE))


def test_azures_timings_are_not_usage(attempt):
    usage = USAGE | {"latency_checkpoint": {"engine_tbt_ms": 10}}
    assert attempt().json({"usage": usage}) == exact(listed(**USAGE))


VIDEO = [{"modality": "VIDEO", "tokenCount": 8000}]


@pytest.mark.parametrize(
    "response",
    [
        {"usageMetadata": {"promptTokenCount": 8000, "promptTokenDetails": VIDEO}},
        {"usage": {"prompt_tokens": 8000, "prompt_tokens_details": {"video_tokens": 8000}}},
        {"usage": {"input_tokens": 8000, "input_tokens_details": {"video_tokens": 8000}}},
    ],
)
def test_video_has_its_own_price_in_each_format(attempt, response):
    embedding = attempt("google", "/v1/embeddings", model="gemini-embedding-2")
    assert embedding.json(response) == exact(0.096)


WRITES = {
    "cache_write_tokens": 900,
    "cache_write_tokens_details": {"ephemeral_1h_input_tokens": 900},
}


@pytest.mark.parametrize(
    ("usage", "cache"),
    [
        ({"inputTokens": 100, "cacheReadInputTokenCount": 900}, ["read"]),
        ({"inputTokens": 100, "cacheWriteInputTokenCount": 900}, ["write"]),
        ({"prompt_tokens": 1000, "prompt_tokens_details": WRITES}, ["write", "write_1h"]),
    ],
)
def test_each_name_of_a_cache_count_is_read(attempt, usage, cache):
    model = "claude-sonnet-4-6"
    output = "outputTokens" if "inputTokens" in usage else "completion_tokens"
    bill = attempt("anthropic", model=model).json({"usage": usage | {output: 100}})
    assert bill == exact(listed(model, **USAGE, **{f"cache_{name}_tokens": 900 for name in cache}))


def test_an_unknown_hosted_tool_makes_an_estimate(attempt):
    bill = attempt(tools=[{"type": "teleport"}]).json({"usage": USAGE})
    assert bill == estimate(listed(**USAGE))


@pytest.mark.parametrize(
    "bulk",
    [
        [],
        [{"type": "reasoning", "encrypted_content": BULK}],
        [{"type": "message", "content": [{"text": '\\"}]' * 50_000}]}],
        [{"type": "reasoning", "summary": [words(25)]}] * 3_000,
    ],
    ids=["small", "long string", "escapes", "many items"],
)
def test_a_response_of_any_size_keeps_its_model_tier_and_searches(attempt, bulk):
    usage = {"input_tokens": 50_000, "output_tokens": 30_000}
    head = {"model": "gpt-5.4", "service_tier": "priority"}
    response = {**head, "output": [*[SEARCH] * 5, *bulk, *[SEARCH] * 5], "usage": usage}
    assert attempt(model="gpt-4o").json(response) == exact(1.25)
    assert attempt(model="gpt-4o").stream(completed(**response)) == exact(1.25)


def test_a_large_bedrock_frame_keeps_its_usage(attempt):
    event = {"trace": BULK, "usage": {"inputTokens": 1000, "outputTokens": 100}, "metrics": {}}
    payload = json.dumps(event).encode()
    frame = struct.pack(">II4x", len(payload) + 16, 0) + payload + bytes(4)
    bill = attempt().receive("application/vnd.amazon.eventstream", frame)
    assert bill == exact(listed(**USAGE))


@pytest.mark.slow
def test_too_many_items_to_keep_make_an_estimate_in_bounded_memory(attempt):
    body = json.dumps({"output": [{"type": "x" * 200}] * 10_000, "usage": USAGE}).encode()
    attempt().receive("application/json", body)  # The first estimate of a process loads modules.
    started = attempt()
    tracemalloc.start()
    try:
        bill = started.receive("application/json", body)
        assert tracemalloc.get_traced_memory()[1] < len(body)
    finally:
        tracemalloc.stop()
    assert bill == estimate(listed(**USAGE))


KEYS = st.sampled_from(["a", "b", "c"])
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text('\\"{}[],: é'),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=8,
)


@pytest.mark.slow
@given(st.lists(st.dictionaries(KEYS, VALUES), max_size=3), st.integers(1, 9), st.booleans())
def test_an_outline_equals_the_parsed_document(documents, step, is_indented):
    text = json.dumps(documents, indent=1 if is_indented else None, ensure_ascii=False).encode()
    outliner = Outliner({"a": None, "c": None})
    found = [
        each for at in range(0, len(text), step) for each in outliner.feed(text[at : at + step])
    ]
    assert found == [{key: each[key] for key in each if key != "b"} for each in documents]
    assert outliner.has_ended


CREATED = {"type": "response.created", "response": {"status": "in_progress"}}
ANSWER = {"type": "response.output_text.delta", "delta": words(10)}


@pytest.mark.parametrize(
    "event",
    [
        {"type": "ping"},
        {"type": "response.reasoning_summary_text.delta", "delta": "Hm"},
        {"type": "content_block_delta", "delta": {"thinking": "Hm"}},
        {"candidates": [{"content": {"parts": [{"text": "Hm", "thought": True}]}}]},
    ],
)
def test_interrupted_reasoning_costs_the_same_whether_streamed_or_not(attempt, event):
    unstreamed = attempt()
    unstreamed.clock.monotonic.return_value += 20
    assert unstreamed.bill() == estimate(listed(input_tokens=1, output_tokens=2000))
    assert attempt(stream=True).interrupt(CREATED, *[event, 0.5] * 40) == unstreamed.bill()


@pytest.mark.parametrize(
    ("steps", "output"),
    [([ANSWER, 0.5] * 40, 400), ([5, ANSWER, 0.5, ANSWER, 3], 820), ([600, ANSWER], 4000)],
    ids=["no pause", "pauses", "the limit"],
)
def test_an_interrupted_answer_costs_its_content_and_its_pauses(attempt, steps, output):
    bill = attempt(stream=True, max_output_tokens=4000).interrupt(CREATED, *steps)
    assert bill == estimate(listed(input_tokens=1, output_tokens=output))


def test_the_progress_of_a_stream_includes_its_hidden_reasoning(attempt):
    streamed = attempt(stream=True)
    streamed.clock.monotonic.return_value += 20
    streamed.call.on_sweep()
    assert streamed.permit.report_progress.call_args.args[0].output == 2250


FILE = {"type": "input_file", "file_id": "file-1"}
ENCODED = "A" * 8_000


def pdf(pages, *, is_compressed=False):
    """Return a document whose size is mostly a font."""
    objects = b"/Type /Pages" + b" /Type /Page" * pages
    if is_compressed:
        objects = b"<</Type/ObjStm/Filter/FlateDecode>>\nstream\r\n" + zlib.compress(objects)
    content = b"%PDF-1.5 " + objects + bytes(300_000)
    return {"type": "input_file", "file_data": base64.b64encode(content).decode()}


def added_input(ended):
    """Return the input that a call was billed beyond its estimate."""
    return ended.permit.settle.call_args.kwargs["usage"].input - ended.call.plan.estimate.input


@pytest.mark.parametrize(
    ("part", "added"),
    [
        (FILE, 0),
        (pdf(1), 0),
        (pdf(11), 16_000),
        (pdf(11, is_compressed=True), 16_000),
        ({"inlineData": {"mimeType": "text/csv", "data": ENCODED * 10}}, 15_000 - 1_600),
        ({"type": "input_audio", "input_audio": {"data": ENCODED * 200}}, 2_400 - 1_600),
        ({"type": "input_image", "image_url": f"data:image/png;base64,{ENCODED}"}, 0),
        ({"inlineData": {"mimeType": "image/png", "data": ENCODED}}, 0),
        ({"type": "reasoning", "encrypted_content": ENCODED}, 2_000),
        ({"type": "additional_tools", "tools": [{"type": "web_search"}]}, 0),
    ],
)
def test_unreported_input_is_billed_at_its_likely_size(attempt, part, added):
    streamed = attempt(input=[part], stream=True)
    streamed.stream(CREATED, ANSWER, completed())
    assert added_input(streamed) == added


def test_unreported_input_is_billed_like_recent_calls_of_its_kind(attempt):
    meter = Meter(call.NetworkErrors())
    image = {"type": "input_image", "file_id": "file-2"}
    attempt(meter=meter, input=[image]).json({"usage": USAGE})
    first = attempt(meter=meter, input=[FILE])
    first.bill()
    assert added_input(first) == 0
    for tokens in 2_000, 30_000, 190_000:
        attempt(meter=meter, input=[FILE]).json({"usage": USAGE | {"input_tokens": tokens}})
    later = attempt(meter=meter, input=[FILE])
    assert later.bill() == estimate(listed(input_tokens=30_000))


@pytest.mark.parametrize(
    ("error", "seconds", "tokens"),
    [
        (httpx.ConnectError, 0, 0),
        (httpx.WriteTimeout, 5, 0),
        (httpx.RemoteProtocolError, 0, 1_600),
        (httpx.RemoteProtocolError, 5, 16_000),
        (httpx.ReadTimeout, 0, 16_000),
    ],
)
def test_an_attachment_is_billed_only_if_it_may_have_arrived(attempt, error, seconds, tokens):
    failed = attempt(input=[pdf(10)])
    failed.clock.monotonic.return_value += seconds
    failed.call.end(error("failed"))
    assert failed.permit.settle.call_args.kwargs["usage"].input == tokens


@pytest.mark.parametrize("status", [200, 400, 500])
def test_a_refused_attachment_is_free(attempt, status):
    refused = attempt(input=[FILE])
    refused.call.on_headers(status, {})
    refused.call.on_chunk(b'{"error": {"message": "no"}}')
    refused.call.on_chunk(b"")
    assert refused.permit.settle.call_args.kwargs["usage"].input == 0


def test_an_unanswered_bedrock_call_counts_no_more_than_it_reserved(attempt):
    model = "anthropic.claude-sonnet-4-6"
    lost = attempt("aws", f"/model/{model}/converse", model=model, max_tokens=32_000)
    lost.call.end(httpx.ReadTimeout("failed"))
    assert lost.permit.settle.call_args.kwargs["tokens"] == 32_001


LONG = words(5_000)
FUNCTION_CALL = {"content": {"parts": [{"functionCall": {"args": {"body": LONG}}}]}}
OUTPUT = {"output": [{"type": "message", "content": [{"text": LONG}]}]}


def billed_output(ended):
    return ended.permit.settle.call_args.kwargs["usage"].output


@pytest.mark.parametrize(
    "document",
    [
        {"choices": [{"message": {"content": LONG}}]},
        {"choices": [{"text": LONG}], "usage": {"prompt_tokens": 5}},
        {"content": [{"type": "tool_use", "input": {"body": LONG}}]},
        {"candidates": [FUNCTION_CALL]},
        OUTPUT,
        [{"candidates": [{"content": {"parts": [{"text": words(2_500)}]}}]}] * 2,
    ],
)
@pytest.mark.parametrize(("limit", "output"), [(None, 5_000), (4_000, 4_000)])
def test_a_response_without_usage_costs_at_least_its_content(attempt, document, limit, output):
    answered = attempt(max_output_tokens=limit)
    answered.json(document)
    assert billed_output(answered) == pytest.approx(output, abs=1)


@pytest.mark.parametrize(
    "event",
    [
        {"candidates": [FUNCTION_CALL]},
        {"delta": {"toolUse": {"input": LONG}}},
        {"choices": [{"delta": {"tool_calls": [{"custom": {"input": LONG}}]}}]},
        {"type": "response.completed", "response": OUTPUT},
    ],
)
def test_a_stream_without_usage_costs_all_its_content(attempt, event):
    streamed = attempt(stream=True)
    streamed.stream(event)
    assert billed_output(streamed) == pytest.approx(5_000, abs=1)


@pytest.mark.parametrize(("limit", "output"), [(None, 2_010), (500, 500)])
def test_a_finished_stream_without_usage_costs_its_hidden_reasoning(attempt, limit, output):
    streamed = attempt(stream=True, max_output_tokens=limit)
    streamed.interrupt(CREATED, 20, ANSWER, {"type": "response.completed", "response": {}})
    assert billed_output(streamed) == output


@pytest.mark.parametrize(
    "reply",
    [
        {"usage": {"total_tokens": 63_500, "new_name": 60_000}},
        {"usage": {"totalTokens": 63_500}},
        {"usage": {"inputTokens": 60_000, "totalTokens": 63_500}},
        {"usageMetadata": {"totalTokenCount": 63_500}},
        {"usageMetadata": {"promptTokenCount": 60_000, "totalTokenCount": 63_500}},
    ],
)
@pytest.mark.parametrize("limit", [None, 100, 100_000])
def test_a_reported_total_is_billed_in_full(attempt, reply, limit):
    ended = attempt(max_output_tokens=limit)
    ended.json(reply)
    usage = ended.permit.settle.call_args.kwargs["usage"]
    assert usage.input + usage.output == 63_500


INTERACTIONS = ("google", "/v1beta/interactions")
FLASH = "gemini-3.5-flash"


def test_a_large_interaction_is_billed_for_its_cache_and_searches(attempt):
    usage = {
        "total_input_tokens": 900,
        "total_tool_use_tokens": 100,
        "total_cached_tokens": 400,
        "total_output_tokens": 50,
        "grounding_tool_count": [{"type": "google_search", "count": 2}],
    }
    interaction = {"status": "completed", "steps": [BULK], "usage": usage}
    tools = [{"type": each} for each in ("google_search", "code_execution", "function")]
    bill = attempt(*INTERACTIONS, model=FLASH, tools=tools).stream(
        {"event_type": "interaction.completed", "interaction": interaction}
    )
    counts = {"input_tokens": 1000, "cache_read_tokens": 400, "output_tokens": 50}
    assert bill == exact(listed(FLASH, web_searches=2, **counts))


def test_an_interrupted_interaction_is_billed_its_usage_so_far(attempt):
    usage = {"total_input_tokens": 60_000, "total_thought_tokens": 500}
    streamed = attempt(*INTERACTIONS, model=FLASH, stream=True)
    bill = streamed.interrupt({"event_type": "step.stop", "usage": usage})
    assert bill == estimate(listed(FLASH, input_tokens=60_000, output_tokens=500))


@pytest.mark.parametrize(
    ("limit", "text", "output"),
    [(9_000, "Hi", 9_000), (None, ENCODED, 2_000)],
    ids=["limit", "content"],
)
def test_closing_a_background_interaction_does_not_end_its_bill(attempt, limit, text, output):
    settings = {"generation_config": {"max_output_tokens": limit}, "background": True}
    streamed = attempt(*INTERACTIONS, model=FLASH, stream=True, **settings)
    streamed.interrupt({"event_type": "step.delta", "delta": {"type": "text", "text": text}})
    assert billed_output(streamed) == output


@pytest.mark.parametrize(
    "body",
    [
        {"input": [pdf(1), FILE]},
        {"input": [pdf(1)], "previous_response_id": "resp_1"},
        {"input": [{"type": "input_image", "file_id": "file-1"}], "model": "gpt-4o-mini"},
    ],
)
def test_input_that_its_content_does_not_size_is_billed_like_the_last_call(attempt, body):
    meter = Meter(call.NetworkErrors())
    attempt(meter=meter, **body).json({"usage": USAGE | {"input_tokens": 30_000}})
    later = attempt(meter=meter, **body)
    later.bill()
    assert later.permit.settle.call_args.kwargs["usage"].input == 30_000


@pytest.mark.parametrize(
    ("upstream", "path", "model", "counted"),
    [
        ("openai", "/v1/responses", "gpt-5.4", 8_000),
        ("azure", "/openai/v1/responses", "production", 8_001),
        ("openai", "/v1/responses", "gpt-oss-20b", 1_100),
        ("llama", "/v1/responses", "gpt-3.5-turbo", 1_100),
    ],
)
def test_a_gateway_named_after_its_provider_counts_like_it(attempt, upstream, path, model, counted):
    meter = Meter(call.NetworkErrors(), upstream=upstream)
    ended = attempt(path=path, meter=meter, model=model, max_output_tokens=8_000)
    ended.call.on_headers(200, {})
    ended.call.on_chunk(json.dumps({"usage": USAGE}).encode())
    ended.call.on_chunk(b"")
    assert ended.permit.settle.call_args.kwargs["tokens"] == counted


@pytest.mark.parametrize(("output", "mark"), [(70, "exact"), (0, "estimate")])
def test_geminis_invocation_counts_matter_only_if_the_totals_lack_output(attempt, output, mark):
    invocations = [{"candidates_tokens_details": [{"modality": "text", "tokens": 80}]}]
    usage = {
        "total_input_tokens": 50,
        "total_output_tokens": output,
        "raw_prompt_token": 300,
        "model_invocation_token_counts": invocations,
        "non_grounding_model_invocation_token_counts": invocations,
    }
    interaction = attempt("google", "/v1beta/interactions", model="gemini-2.5-flash")
    assert interaction.json({"status": "completed", "usage": usage})[1] == mark


@pytest.mark.parametrize(
    ("code", "status"),
    [("quota_exceeded", 429), ("service_unavailable", 503), ("gateway_timeout", 504)],
)
def test_geminis_error_event_counts_like_its_http_status(attempt, code, status):
    interaction = attempt("google", "/v1beta/interactions", model="gemini-2.5-flash")
    interaction.call.on_headers(200, {"content-type": "text/event-stream"})
    event = {"event_type": "error", "error": {"code": code}}
    interaction.call.on_chunk(b"".join(stream_reply([event]).chunks))
    expected = classify(status, {}, {}, "gemini-2.5-flash", limits_per_model=True)
    assert interaction.call.feedback == expected
