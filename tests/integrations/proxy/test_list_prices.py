"""Calls under imported prices. Expected costs are published rates, or genai-prices' own calculator."""

import json
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest
from genai_prices import Usage, calc_price

from tests.integrations.llm.support import CACHED_STREAM, eventually, user
from tools.support.mock_provider.replies import Reply, json_reply, stream_reply

pytestmark = pytest.mark.slow

FORM = "multipart/form-data; boundary=edge"
GEMINI = "/v1beta/models/gemini-2.5-flash:"
GEMINI_USAGE = {
    "promptTokenCount": 1000,
    "cachedContentTokenCount": 200,
    "candidatesTokenCount": 500,
    "thoughtsTokenCount": 19_500,
    "promptTokensDetails": [{"modality": "AUDIO", "tokenCount": 300}],
}
GEMINI_END = {"candidates": [{"finishReason": "STOP"}], "usageMetadata": GEMINI_USAGE}
CONVERSE = "/model/us.amazon.nova-micro-v1:0/converse"
CONVERSE_END = {"usage": {"inputTokens": 4000, "outputTokens": 900}, "metrics": {"latencyMs": 1}}


@pytest.fixture
def listed(team, manager):
    """Return a function that takes the team's prices from a provider's list, under a cost budget."""

    def start(source, budget=50, **models):
        manager.set_prices({}, token_rates={team.name: {"list": source, **models}}, currency="USD")
        team.set_quota(budgets={"cost": f"{budget}/30d"})

    return start


def spent(team, manager):
    return manager.get_quota_usage(team.name).budgets[0].spent


def expect(team, manager, exact, estimated=0):
    team.expect_cost(exact, estimated)
    assert spent(team, manager) == pytest.approx(float(exact) + estimated, abs=1e-6)
    assert not team.cost().unpriced


def chat(prompt, output, **fields):
    usage = {"prompt_tokens": prompt, "completion_tokens": output} | fields.pop("usage", {})
    return json_reply({"choices": [], "usage": usage, **fields})


def ask(team, model, **fields):
    return team.call(body={"model": model, "messages": user("Hi"), **fields})


def form(**fields):
    parts = (
        f'--edge\r\nContent-Disposition: form-data; name="{n}"\r\n\r\n{v}\r\n'
        for n, v in fields.items()
    )
    return ("".join(parts) + "--edge--\r\n").encode()


def frames(*events):
    payloads = [json.dumps(each).encode() for each in events]
    chunks = [struct.pack(">II4x", len(each) + 16, 0) + each + bytes(4) for each in payloads]
    return Reply(200, chunks, {"content-type": "application/vnd.amazon.eventstream"})


def test_a_dated_name_is_priced_with_its_cache_reads(team, manager, provider, listed):
    listed("anthropic")
    usage = {"input_tokens": 10, "cache_read_input_tokens": 100_000, "output_tokens": 100}
    provider.script = lambda: json_reply({"usage": usage})
    body = {"model": "claude-sonnet-4-5-20250929", "max_tokens": 100, "messages": user("Hi")}
    assert team.call("/v1/messages", body).status == 200
    expect(team, manager, (10 * 3 + 100_000 * 0.3 + 100 * 15) / 1e6)


def test_each_call_gets_its_own_tier(team, manager, provider, listed):
    listed("openai")
    replies = [chat(300_000, 1000), chat(10_000, 1000, service_tier="priority"), chat(10_000, 1000)]
    provider.script = iter(replies).__next__
    for _ in replies:
        assert ask(team, "gpt-5.4").status == 200
    expect(team, manager, 1.5225 + 0.08 + 0.04)


def test_a_price_that_the_operator_sets_applies_from_now(team, manager, provider, listed):
    listed("openai")
    provider.script = lambda: chat(300_000, 1000)
    ask(team, "gpt-5.4")
    team.expect_cost(1.5225)
    own = {"input_tokens": 1, "output_tokens": 2}
    manager.update_prices(token_rates={team.name: {"gpt-5.4": own}})
    ask(team, "gpt-5.4")
    team.expect_cost(1.5225 + 0.302)
    assert spent(team, manager) == pytest.approx(1.5225 + 0.302)


def test_a_deployment_borrows_a_models_prices(team, manager, provider, listed):
    listed("azure", **{"prod-chat": {"input_tokens": "1 from azure:gpt-4o"}})
    provider.script = lambda: chat(1_000_000, 1000)
    assert "other-chat=MODEL" in ask(team, "other-chat").text
    assert ask(team, "prod-chat").status == 200
    expect(team, manager, 2.5 + 0.01)


@pytest.mark.parametrize("cost", [0.133, -1, "0.1", 1e9, float("nan"), True, 10**400])
def test_only_a_plausible_reported_cost_replaces_the_list_price(
    team, manager, provider, listed, cost
):
    listed("openrouter")
    provider.script = lambda: chat(1000, 100, usage={"cost": cost})
    assert ask(team, "openai/gpt-4o").status == 200
    expect(team, manager, *((cost, 0) if cost == 0.133 else (0, 0.0035)))


def test_searches_are_charged_and_unreported_fees_make_an_estimate(team, manager, provider, listed):
    listed("openai")
    output = [{"type": "web_search_call"}, {"type": "code_interpreter_call"}]
    usage = {"input_tokens": 1000, "output_tokens": 100}
    provider.script = lambda: json_reply({"output": output, "usage": usage})
    team.call("/v1/responses", {"model": "gpt-5", "input": "Hi"})
    expect(team, manager, 0, float(calc_price(Usage(**usage, web_searches=1), "gpt-5").total_price))


def test_streamed_compaction_is_counted_once(team, manager, provider, listed):
    listed("anthropic")
    iteration = {"type": "compaction", "input_tokens": 100, "cache_read_input_tokens": 9000}
    usage = {"input_tokens": 7, "output_tokens": 70, "iterations": [iteration]}
    usage |= {"cache_read_input_tokens": 0, "cache_creation_input_tokens": 0}
    last = {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage}
    provider.script = lambda: stream_reply([CACHED_STREAM[0], last, CACHED_STREAM[-1]])
    team.call("/v1/messages", {"model": "claude-opus-4-6", "max_tokens": 100, "stream": True})
    expect(team, manager, (107 * 5 + 9000 * 0.5 + 70 * 25) / 1e6)


@pytest.mark.parametrize(
    ("method", "reply"),
    [
        ("generateContent", lambda: json_reply(GEMINI_END)),
        ("generateContent", lambda: json_reply({"padding": "x" * 300_000, **GEMINI_END})),
        ("streamGenerateContent", lambda: json_reply([{"candidates": [{}]}, GEMINI_END])),
        ("streamGenerateContent?alt=sse", lambda: stream_reply([{"candidates": [{}]}, GEMINI_END])),
    ],
)
def test_gemini_usage_is_read(team, manager, provider, listed, method, reply):
    listed("google")
    provider.script = reply
    key = {"authorization": "", "x_goog_api_key": team.token.secret}
    assert team.call(GEMINI + method, {"contents": []}, **key).status == 200
    usage = Usage(
        input_tokens=1000,
        cache_read_tokens=200,
        input_audio_tokens=300,
        cache_audio_read_tokens=0,
        output_tokens=20_000,
    )
    expect(team, manager, calc_price(usage, "gemini-2.5-flash").total_price)


@pytest.mark.parametrize("is_stream", [False, True])
def test_converse_usage_is_read(team, manager, provider, listed, is_stream):
    listed("aws")
    events = ({"role": "assistant"}, {"delta": {"text": "Hi"}}, {"stopReason": "end_turn"})
    provider.script = lambda: (
        frames(*events, CONVERSE_END) if is_stream else json_reply(CONVERSE_END)
    )
    assert team.call(CONVERSE + "-stream" * is_stream, {"messages": []}).status == 200
    expect(team, manager, (4000 * 0.035 + 900 * 0.14) / 1e6)


def test_transcriptions_are_priced_by_tokens_or_seconds(team, manager, provider, listed):
    listed("openai")
    team.serve(allowed=("/v1/audio/*",))
    tokens = {"input_tokens": 20_000, "output_tokens": 2000}
    usages = {
        "gpt-4o-transcribe": {**tokens, "input_token_details": {"audio_tokens": 20_000}},
        "whisper-1": {"type": "duration", "seconds": 600},
    }
    for model, usage in usages.items():
        provider.script = lambda usage=usage: json_reply({"text": "", "usage": usage})
        body = form(file="RIFF", model=model)
        assert team.call("/v1/audio/transcriptions", body, content_type=FORM).status == 200
    listed_cost = calc_price(Usage(**tokens, input_audio_tokens=20_000), "gpt-4o-transcribe")
    expect(team, manager, float(listed_cost.total_price) + 0.06)


def test_a_call_without_usage_needs_a_price_per_request(team, manager, provider, listed):
    listed("openai")
    team.serve(allowed=("/v1/*",))
    provider.script = lambda: json_reply({})
    text = form(model="gpt-4o-transcribe", response_format="text")
    speech = {"model": "tts-1", "input": "Hi"}
    assert "UNMETERED" in team.call("/v1/audio/transcriptions", text, content_type=FORM).text
    assert "UNMETERED" in team.call("/v1/batches", {"input_file_id": "f"}).text
    assert f"{team.name}:requests=PRICE --model tts-1" in team.call("/v1/audio/speech", speech).text
    assert not provider.paths
    assert team.call("/v1/files", form(file="a"), content_type=FORM).status == 200
    manager.update_prices(token_rates={team.name: {"tts-1": {"requests": 20_000}}})
    assert team.call("/v1/audio/speech", speech).status == 200
    team.expect_cost(0.02)


@pytest.mark.parametrize(
    ("fields", "prompt", "output"),
    [
        ({}, 10, 8000),
        ({"previous_response_id": "resp_0", "max_output_tokens": 500}, 150_000, 500),
        (
            {"input": user([{"type": "input_file", "file_id": "f"}]), "max_output_tokens": 500},
            150_000,
            500,
        ),
    ],
)
def test_a_fan_out_overshoots_by_at_most_three_calls(
    team, manager, provider, listed, fields, prompt, output
):
    listed("openai", budget=1)
    team.serve(connections=1000)
    usage = {"input_tokens": prompt, "output_tokens": output}
    reply = {"object": "response", "id": "resp_0", "usage": usage}
    provider.script = lambda: provider.resume.wait(0.3) or json_reply(reply)
    body = {"model": "gpt-5", "input": "Hi", **fields}
    with ThreadPoolExecutor(100) as pool:
        statuses = [
            each.status for each in pool.map(team.call, ["/v1/responses"] * 100, [body] * 100)
        ]
    each_call = (prompt * 1.25 + output * 10) / 1e6
    expect(team, manager, statuses.count(200) * each_call)
    assert set(statuses) == {200, 400}
    assert 1 - 2 * each_call <= spent(team, manager) <= 1 + 3 * each_call


def test_a_refusal_names_a_token_limit_that_fits(team, provider, listed):
    listed("anthropic", budget=1)
    provider.script = lambda: json_reply({"usage": {"input_tokens": 1, "output_tokens": 1}})
    body = {"model": "claude-opus-4-6", "max_tokens": 128_000, "messages": user("Hello")}
    refusal = team.call("/v1/messages", body).text
    assert "max_tokens=128000" in refusal
    assert "renews" not in refusal
    fitting = int(refusal.partition("lower it to ")[2].split()[0])
    assert 39_000 < fitting < 40_000
    assert team.call("/v1/messages", body | {"max_tokens": fitting}).status == 200


def test_an_abandoned_keyless_call_is_billed_by_its_duration(team, manager, provider, listed):
    provider.key = ""
    team.serve()
    listed("anthropic")
    provider.script = lambda: provider.resume.wait() and None
    connection = team.send("/v1/messages", {"model": "claude-opus-4-6", "max_tokens": 64_000})
    eventually(lambda: bool(provider.paths))
    connection.close()
    eventually(lambda: 0 < spent(team, manager) < 0.1)
