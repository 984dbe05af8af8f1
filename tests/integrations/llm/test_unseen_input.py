"""Requests whose tokens or fees they do not show, and the budgets that cover them."""

import asyncio
import itertools

import httpx
import pytest
from genai_prices import Usage, calc_price

from raftalloc.api.v1.throttle_pb2 import CallPricing
from raftalloc.client.throttle.pricing.loader import loader
from raftalloc.integrations.llm import Tokens, rate_limited
from raftalloc.integrations.llm.call import NetworkErrors
from raftalloc.integrations.llm.forecast import Caller, Forecaster, Unknowns
from raftalloc.integrations.llm.meter import Meter
from tests.integrations.llm.support import cached, eventually, user, words
from tools.support.waiting import WAIT_TIMEOUT_S

URL = "https://example.com/report.pdf"
DATA = "JVBERi0x"
CALLS = 50
TOKENS = 150_000

_numbers = itertools.count()


def claude(*content, **fields):
    body = {"model": "claude-sonnet-4-6", "max_tokens": 1024, "messages": user(list(content))}
    return "anthropic", "/v1/messages", body | fields


def chat(*content, **fields):
    body = {"model": "gpt-5.4", "max_tokens": 1024, "messages": user(list(content))}
    return "openai", "/v1/chat/completions", body | fields


def responses(*items, **fields):
    body = {"model": "gpt-5.4", "max_output_tokens": 1024, "input": list(items)}
    return "openai", "/v1/responses", body | fields


def gemini(*parts, **fields):
    body = {"contents": [{"parts": list(parts)}], "generationConfig": {"maxOutputTokens": 1024}}
    return "google", "/v1beta/models/gemini-2.5-flash:generateContent", body | fields


def converse(*content, **fields):
    body = {"messages": user(list(content)), "inferenceConfig": {"maxTokens": 1024}}
    return "aws", "/model/us.amazon.nova-pro-v1:0/converse", body | fields


def interaction(*steps, **fields):
    body = {"model": "gemini-3.5-flash", "input": list(steps)}
    return "google", "/v1beta/interactions", body | fields


def document(kind, **source):
    return {"type": "document", "source": {"type": kind, **source}}


FILE = {"type": "input_file", "file_id": "file-1"}
S3 = {"format": "pdf", "source": {"s3Location": {"uri": "s3://bucket/key"}}}
INLINE = {"inlineData": {"mimeType": "audio/mp3", "data": DATA}}
UNSEEN = {
    "Anthropic URL": claude(document("url", url=URL)),
    "Anthropic data": claude(document("base64", data=DATA)),
    "Anthropic file": claude(document("file", file_id="file_1")),
    "Anthropic tool result": claude({"type": "tool_result", "content": [document("url", url=URL)]}),
    "Anthropic fetch": claude(tools=[{"type": "web_fetch_20250910", "name": "web_fetch"}]),
    "Anthropic MCP": claude(mcp_servers=[{"type": "url", "url": URL}]),
    "Anthropic thread": claude(thread={"type": "continue", "previous_message_id": "msg_1"}),
    "chat file": chat({"type": "file", "file": {"file_id": "file-1"}}),
    "chat audio": chat({"type": "input_audio", "input_audio": {"data": DATA}}, model="gpt-audio"),
    "chat earlier audio": chat(messages=[{"role": "assistant", "audio": {"id": "audio_1"}}]),
    "chat video": chat({"type": "video_url", "video_url": {"url": URL}}),
    "chat new kind": chat({"type": "hologram", "where": URL}),
    "Responses file": responses(*user([FILE])),
    "Responses tool result": responses({"type": "function_call_output", "output": [FILE]}),
    "Responses item": responses({"id": "msg_1"}),
    "Responses item of no type": responses({"id": "msg_1", "type": None}),
    "Responses reasoning": responses({"type": "reasoning", "id": "rs_1", "summary": []}),
    "Responses template": responses(prompt={"id": "pmpt_1"}),
    "Responses conversation": responses(conversation="conv_1"),
    "Responses file search": responses(tools=[{"type": "file_search"}]),
    "Gemini audio": gemini(INLINE),
    "Gemini inline_data": gemini({"inline_data": {"mime_type": "video/mp4", "data": DATA}}),
    "Gemini fileData": gemini({"fileData": {"fileUri": URL}}),
    "Gemini file_data": gemini({"file_data": {"file_uri": URL}}),
    "Gemini cachedContent": gemini(cachedContent="cachedContents/1"),
    "Gemini cached_content": gemini(cached_content="cachedContents/1"),
    "Gemini tool result": gemini({"function_response": {"name": "f", "parts": [INLINE]}}),
    "Gemini URL context": gemini(tools=[{"url_context": {}}]),
    "Interactions document": interaction({"type": "document", "uri": URL}),
    "Converse S3": converse({"document": S3}),
    "Converse video": converse({"video": {"format": "mp4", "source": {"bytes": DATA}}}),
    "Converse tool result": converse({"toolResult": {"content": [{"document": S3}]}}),
}
SCHEMA = {"type": "object", "properties": {"image": {"type": "string"}}}
SHOWN = {
    "Anthropic": claude(
        document("text", data="Hi"),
        {"type": "thinking", "thinking": "Hm", "signature": DATA},
        {"type": "tool_use", "name": "f", "input": {"type": "image", "url": URL}},
        {"type": "tool_result", "content": cached("Hi")},
        system=cached("Hi"),
        thinking={"type": "adaptive"},
        tools=[{"name": "f", "input_schema": SCHEMA}, {"type": "bash_20250124", "name": "bash"}],
    ),
    "chat": chat(
        messages=[{"role": "assistant", "tool_calls": [{"type": "function"}], "audio": None}],
        tools=[{"type": "function", "function": {"name": "f", "parameters": SCHEMA}}],
        response_format={"type": "json_schema", "json_schema": SCHEMA},
    ),
    "Responses": responses(
        *user([{"type": "input_text", "text": URL}]),
        {"type": "reasoning", "encrypted_content": DATA},
        {"type": "function_call_output", "output": "Hi"},
        tools=[{"type": "shell", "environment": {"type": "local"}}],
    ),
    "Gemini": gemini(
        {"text": "Hi", "thoughtSignature": DATA},
        {"functionResponse": {"name": "f", "response": {"file": URL}}},
        system_instruction={"parts": [{"text": "Hi"}]},
        tools=[{"function_declarations": [{"name": "f"}]}],
    ),
    "Converse": converse(
        {"cachePoint": {"type": "default"}},
        {"toolResult": {"toolUseId": "1", "content": [{"json": {"image": URL}}]}},
        toolConfig={"tools": [{"toolSpec": {"name": "f"}}]},
    ),
    "Interactions": interaction(
        {"type": "user_input", "content": [{"type": "text", "text": "Hi"}]},
        {"type": "thought", "signature": DATA},
        {"type": "function_result", "result": {"image": URL}},
        {"type": "function_result", "result": [{"city": "Paris"}]},
    ),
    "unknown options": chat(samplers=["top_k"], lora=[{"id": 0}], json_schema=SCHEMA),
    "token IDs": ("openai", "/v1/embeddings", {"model": "m", "input": [[1, 2], [3]]}),
}


def plan(request):
    return Meter(NetworkErrors()).plan_body(*request[1:])


@pytest.mark.parametrize("kind", UNSEEN)
def test_input_that_is_not_text_is_unknown(kind):
    assert plan(UNSEEN[kind]).unknowns.input


@pytest.mark.parametrize("kind", SHOWN)
def test_text_and_the_callers_tools_are_known(kind):
    assert not plan(SHOWN[kind]).unknowns.input


@pytest.mark.parametrize("field", ["url", "file_url"])
def test_a_transcription_by_url_is_unknown(field):
    assert plan(("", "/v1/audio/transcriptions", {"model": "m", field: URL})).unknowns.input


SEARCH = {"type": "web_search"}
ADDITION = {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": SEARCH}}


@pytest.mark.parametrize(
    "request_",
    [
        responses({"type": "additional_tools", "tools": [SEARCH]}),
        responses({"type": "tool_search_output", "tools": [SEARCH]}),
        claude(ADDITION),
        claude({"type": "compaction", "content": "Hi", "tool_changes": [ADDITION]}),
    ],
)
def test_a_hosted_tool_in_the_input_counts_like_any_other(request_):
    assert plan(request_).tools == plan(responses(tools=[SEARCH])).tools
    assert plan(request_).unknowns.input


def usage_range(request):
    loader.block()
    quote = Meter(NetworkErrors()).quote(
        plan(request), lambda: CallPricing(list_provider=request[0])
    )
    return quote.acquire_arguments()["usage"]


PICTURE = {"type": "image_url", "image_url": {"url": URL}}
PNG = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "iVBO"}}


@pytest.mark.parametrize(
    ("request_", "tokens"),
    [
        (claude(PNG, {"type": "tool_result", "content": [PNG]}), 2 * 4_784),
        (chat(PICTURE), 12_000),
        (chat(PICTURE, model="gpt-4o-mini"), 48_169),
        (chat(*[PICTURE] * 100), 200_000),
        (gemini({"fileData": {"mimeType": "image/png", "fileUri": URL}}), 2_240),
        (interaction({"type": "image", "uri": URL}), 2_240),
        (converse({"image": {"format": "png", "source": {"bytes": "iVBO"}}}), 36_000),
    ],
)
def test_an_image_is_held_at_its_models_maximum(request_, tokens):
    held, least, _ = usage_range(request_)
    assert held.input - least.input == tokens


LONG = "A" * 400_000
RESULT = {"type": "file", "content": words(100_000)}


@pytest.mark.parametrize(
    ("request_", "tokens"),
    [
        (responses({"type": "reasoning", "encrypted_content": LONG}), 100_000),
        (responses({"type": "compaction", "encrypted_content": LONG}), 100_000),
        (responses({"type": "compaction", "encrypted_content": LONG}, FILE), 300_000),
        (claude({"type": "redacted_thinking", "data": LONG}), 100_000),
        (chat(messages=[{"role": "tool", "content": f"data:image/png;base64,{LONG}"}]), 266_000),
        (gemini({"functionResponse": {"name": "f", "response": RESULT}}), 100_000),
        (converse({"toolResult": {"content": [{"json": RESULT}]}}), 100_000),
        (claude(document("base64", data=LONG)), 200_000),
    ],
)
def test_text_that_looks_like_media_is_held_by_its_length(request_, tokens):
    held, least, _ = usage_range(request_)
    assert tokens < held.input < tokens + 4_000
    assert least.input < 4_000


HOUR = {"cachePoint": {"type": "default", "ttl": "1h"}}
HOUR_WRITE = ("cache_write_tokens", "cache_write_1h_tokens")


def at(path, request):
    return request[0], path, request[2]


@pytest.mark.parametrize(
    ("request_", "input_units", "output_units"),
    [
        (claude(system="Hi"), (), ()),
        (claude(system=cached("Hi")), ["cache_write_tokens"], ()),
        (claude(*cached("Hi"), system=cached("Hi", ttl="1h")), HOUR_WRITE, ()),
        (claude(system="Hi", cache_control={"type": "ephemeral", "ttl": "1h"}), HOUR_WRITE, ()),
        (at("/model/us.anthropic.claude-sonnet-4-6/converse", converse(HOUR)), HOUR_WRITE, ()),
        (responses("Hi", model="gpt-5.6-sol"), ["cache_write_tokens"], ()),
        (chat(model="gpt-audio", modalities=["text", "audio"]), (), ["output_audio_tokens"]),
        (gemini(model="gemini-3-pro-image-preview"), (), ["output_image_tokens"]),
    ],
)
def test_a_hold_takes_the_highest_price_that_the_call_may_pay(request_, input_units, output_units):
    held, least, _ = usage_range(request_)
    counts = dict.fromkeys(("input_tokens", *input_units), least.input)
    counts |= dict.fromkeys(("output_tokens", *output_units), least.output)
    price = calc_price(Usage(**counts), plan(request_).model, provider_id=request_[0])
    assert held.cost_nanos / 1e9 == pytest.approx(float(price.total_price))


@pytest.mark.parametrize(
    "settings",
    [
        {"generationConfig": {"maxOutputTokens": 100, "candidateCount": 8}},
        {"generation_config": {"maxOutputTokens": 100, "candidate_count": 8}},
    ],
)
def test_each_gemini_candidate_has_its_own_output_limit(settings):
    assert plan(gemini(**{"generationConfig": None} | settings)).estimate.output == 800


def test_caution_does_not_count_against_rate_limits():
    quote = Meter(NetworkErrors()).quote(plan(UNSEEN["Anthropic URL"]), lambda: None)
    arguments = quote.acquire_arguments()
    assert arguments["usage"].held.input > 200_000
    assert arguments["input_tokens"] < 2_000


@pytest.mark.parametrize(("seen", "held"), [(10, 200_010), (900_000, 900_000)])
def test_earlier_attachments_only_raise_the_caution_and_only_for_attachments(seen, held):
    forecaster = Forecaster()
    call = (Caller(), "model", Tokens(10, 1))
    for _ in range(100):
        forecaster.record(*call, Unknowns(input=True), Tokens(seen, 1))
    assert forecaster.forecast(*call, Unknowns(input=True)).cautious.input == held
    assert forecaster.forecast(*call, Unknowns()).cautious.input == 10


class Budget:
    """A cost budget of 1 at list prices, and a wrapped client that spends it on one request."""

    def __init__(self, manager, request):
        source, self.path, self.body = request
        self.manager = manager
        self.name = name = f"budget{next(_numbers)}"
        manager.set_rate_limit(name, requests="10000/s")
        manager.update_prices(token_rates={name: {"list": source}})
        manager.set_quota(name, {}, budgets={"cost": "1/30d"})

    async def send(self, answer, *waves):
        """Send each wave's calls at once, and return the responses to the last."""
        limiter = self.manager.asynchronous.rate_limiter(self.name, agent_type=self.name)
        inner = httpx.AsyncClient(transport=httpx.MockTransport(answer), timeout=WAIT_TIMEOUT_S)
        async with rate_limited(inner, limiter) as client:
            for calls in waves:
                posts = (
                    client.post(f"http://mock{self.path}", json=self.body) for _ in range(calls)
                )
                replies = await asyncio.gather(*posts)
        return replies

    def spent(self):
        def read():
            return self.manager.get_quota_usage(self.name).budgets[0]

        eventually(lambda: read().committed, 0)
        return read().spent


@pytest.fixture(scope="module")
def budget(manager):
    manager.set_prices({}, currency="USD")
    return lambda request: Budget(manager, request)


def reporting(*replies):
    """Answer with each reply in turn and then the last, slowly enough for calls to overlap."""
    remaining = itertools.chain(replies, itertools.repeat(replies[-1]))

    async def answer(_):
        await asyncio.sleep(0.3)
        return httpx.Response(200, json=next(remaining))

    return answer


def usage(tokens, *, is_audio=False):
    details = {"audio_tokens": tokens * is_audio}
    counts = {"prompt_tokens": tokens, "completion_tokens": 100, "prompt_tokens_details": details}
    return {"usage": counts}


def overshoot(budget, replies):
    """Return the number of calls by which the budget was exceeded."""
    statuses = [each.status_code for each in replies]
    assert set(statuses) == {200, 400}
    spent = budget.spent()
    return (spent - 1) / (spent / statuses.count(200))


@pytest.mark.slow
def test_a_fan_out_overshoots_by_at_most_three_calls_for_each_kind_of_input(budget):
    budgets = {kind: budget(request) for kind, request in UNSEEN.items()}

    async def fan_out(kind):
        reply = usage(TOKENS, is_audio="audio" in kind)
        return await budgets[kind].send(reporting(usage(100), reply), 1, CALLS)

    async def main():
        return await asyncio.gather(*map(fan_out, budgets))

    for kind, replies in zip(budgets, asyncio.run(main()), strict=True):
        assert -1 < overshoot(budgets[kind], replies) <= 3, kind


@pytest.mark.slow
def test_a_fan_out_of_images_from_a_cheap_model_overshoots_by_at_most_three_calls(budget):
    tool = {"type": "image_generation", "model": "gpt-image-2"}
    drawing = budget(responses(model="gpt-5-nano", tools=[tool]))
    reply = usage(100) | {"tool_usage": {"image_gen": {"output_tokens": 7024}}}
    assert -1 < overshoot(drawing, asyncio.run(drawing.send(reporting(reply), CALLS))) <= 3


@pytest.mark.slow
def test_a_fan_out_that_reports_no_usage_is_billed_like_the_call_that_did(budget):
    files = budget(UNSEEN["chat file"])
    replies = asyncio.run(files.send(reporting(usage(TOKENS), {}), 1, CALLS))
    assert -1 < overshoot(files, replies) <= 3
    assert files.spent() < 2


@pytest.mark.slow
def test_a_fan_out_that_continues_an_interaction_overshoots_by_at_most_three_calls(budget):
    team = budget(interaction("Go on", previous_interaction_id="v1_1"))
    reply = {"usage": {"total_input_tokens": 60_000, "total_output_tokens": 3_500}}
    assert -1 < overshoot(team, asyncio.run(team.send(reporting(reply), CALLS))) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("has_own_prices", [False, True], ids=["list prices", "flat prices"])
def test_a_fan_out_of_cache_writes_overshoots_by_at_most_one_call(budget, manager, has_own_prices):
    team = budget(claude(*cached(words(10_000), ttl="1h"), max_tokens=1))
    if has_own_prices:
        prices = {"input_tokens": 3, "output_tokens": 15, "cache_write_1h_tokens": 6}
        manager.update_prices(token_rates={team.name: {"claude-sonnet-4-6": prices}})
    written = {"cache_creation_input_tokens": 10_000, "ephemeral_1h_input_tokens": 10_000}
    reply = {"usage": {"input_tokens": 0, "output_tokens": 1, **written}}
    assert -1 < overshoot(team, asyncio.run(team.send(reporting(reply), CALLS))) <= 1


AGENT_TOOLS = [{"type": "function", "name": "shell"}, SEARCH]


@pytest.mark.slow
@pytest.mark.parametrize(
    "request_",
    [
        responses(words(30_000), model="gpt-5.5-pro", max_output_tokens=None, tools=AGENT_TOOLS),
        claude(
            *cached(words(30_000), ttl="1h"),
            model="claude-fable-5-1",
            max_tokens=128_000,
            tools=AGENT_TOOLS,
        ),
    ],
    ids=["openai", "anthropic"],
)
def test_the_guides_minimum_budget_admits_a_coding_agent(budget, manager, request_):
    agent = budget(request_)
    manager.set_quota(agent.name, {}, budgets={"cost": "8/30d"})
    (reply,) = asyncio.run(agent.send(reporting(usage(100)), 1))
    assert reply.status_code == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("request_", "dollars"), [(SHOWN["chat"], 1), (claude(PNG), 5)], ids=["text", "images"]
)
def test_small_calls_all_run_at_once(budget, manager, request_, dollars):
    team = budget(request_)
    manager.set_quota(team.name, {}, budgets={"cost": f"{dollars}/30d"})
    barrier = asyncio.Barrier(CALLS)

    async def answer(_):
        await asyncio.wait_for(barrier.wait(), WAIT_TIMEOUT_S)
        return httpx.Response(200, json=usage(100))

    replies = asyncio.run(team.send(answer, CALLS))
    assert {each.status_code for each in replies} == {200}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("request_", "own_prices", "tool"),
    [
        (responses(tools=[{"type": "code_interpreter"}]), None, "code_interpreter"),
        (responses(tools=[{"type": "web_search"}]), {"tokens": 1}, "web_search"),
    ],
    ids=["unlisted", "flat prices"],
)
@pytest.mark.parametrize("price", [0, 30_000])
def test_a_fee_without_a_price_is_refused_until_requests_have_one(
    budget, manager, request_, own_prices, tool, price
):
    team = budget(request_)
    if own_prices:
        manager.update_prices(token_rates={team.name: {"gpt-5.4": own_prices}})
    (refusal,) = asyncio.run(team.send(reporting(usage(0)), 1))
    assert refusal.json()["error"]["code"] == "UNMETERED_CALL"
    assert tool in refusal.text
    assert f"price set {team.name}:requests=PRICE`" in refusal.text
    manager.update_prices(token_rates={team.name: {"requests": price}})
    eventually(lambda: asyncio.run(team.send(reporting(usage(1000)), 1))[0].status_code, 200)
    assert team.spent() == pytest.approx(price / 1e6 + (0.0011 if own_prices else 0.004))
