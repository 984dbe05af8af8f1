"""Each call has one record, whose cost is that of the bill."""

import asyncio
import itertools
import json
import logging
import math
import stat
from collections import Counter
from datetime import datetime

import anthropic
import httpx2
import openai
import pytest

from raftalloc import TokenUsage
from raftalloc.integrations.llm import rate_limited
from raftalloc.integrations.proxy import relay
from tests.integrations.llm.support import (
    CACHED_STREAM,
    NO_ROOTS,
    PROMPT,
    base_url,
    create,
    eventually,
    money,
    user,
)
from tests.integrations.proxy.routes import SDK_ROUTES
from tools.support.mock_provider.replies import Reply, error_reply, json_reply, stream_reply
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

COST = "x-raftalloc-cost"
JSON = {"content-type": "application/json"}
USAGE = {"usage": {"prompt_tokens": 1_000, "completion_tokens": 100}}


def fields(records, *names):
    return [tuple(each[name] for name in names) for each in records]


@pytest.fixture
def logged(caplog):
    """Return a reader of the wrapper's records."""
    caplog.set_level(logging.INFO, "raftalloc.calls")
    return lambda: [
        json.loads(each.message) for each in caplog.records if each.name == "raftalloc.calls"
    ]


def test_record_has_the_caller_the_counts_and_the_cost(team, provider, log):
    provider.script = lambda: json_reply(USAGE, headers={"x-request-id": "req_1", COST: "9"})
    response = team.call(body=PROMPT | {"messages": user("a secret")}, x_raftalloc_workflow='a"b')
    assert response.headers.get_all(COST) == ["0.0045"]
    [record] = log.wait(1)
    assert datetime.fromisoformat(record.pop("time")).tzinfo
    assert 0 <= record.pop("wait_ms") <= record.pop("duration_ms") + 2
    assert record.pop("workflow") == 'a"b'
    assert record == {
        **dict.fromkeys(("principal", "quota", "agent", "provider"), team.name),
        **dict.fromkeys(("cache_read_tokens", "cache_write_tokens", "cache_write_1h_tokens"), 0),
        "token_id": team.token.id,
        "model": "mock",
        "status": 200,
        "code": None,
        "input_tokens": 1_000,
        "output_tokens": 100,
        "cost": 0.0045,
        "is_estimated": False,
        "request_id": "req_1",
    }
    assert stat.S_IMODE(log.path.stat().st_mode) == 0o600


def test_refusals_have_a_line_without_text_and_own_paths_have_none(team, provider, log):
    team.call("/-/balance", None, "GET", prefix="")
    team.call(authorization="Bearer " + "x" * 40)
    team.call("/v1/files?q=secret")
    team.call(prefix="/secret")
    provider.script = lambda: error_reply(400, {"x-request-id": provider.key}, message="secret")
    team.call(x_raftalloc_agent="a")
    team.call(f"/v1/messages?key={team.token.secret}", x_raftalloc_agent=team.token.secret)
    team.call("/v1/models", None, "GET")
    team.set_quota(budgets={"cost": "0.000001/30d"})
    team.call(x_raftalloc_workflow="poor")
    name = team.name
    assert fields(log.wait(7), "status", "code", "principal", "provider", "model", "cost") == [
        (401, "Unauthenticated", None, name, None, 0),
        (403, "PATH_NOT_ALLOWED", None, name, None, 0),
        (404, "UNKNOWN_UPSTREAM", None, None, None, 0),
        (400, None, name, name, "mock", 0),
        (400, "InvalidRequest", name, name, None, 0),
        (200, None, name, name, None, 0),
        (400, "BUDGET_EXCEEDED", name, name, "mock", 0),
    ]
    text = log.path.read_text()
    assert not [each for each in ("secret", provider.key, team.token.secret) if each in text]


def test_request_that_is_sent_twice_has_one_line(team, provider, log):
    replies = iter([error_reply(400, message="unknown field stream_options")])
    provider.script = lambda: next(replies, None)
    list(create(team.client(), stream=True))
    [record] = log.wait(1)
    assert provider.statuses == {400: 1, 200: 1}
    team.expect_cost(0, record["cost"])
    assert record["is_estimated"]


def test_cost_is_null_without_a_price_and_zero_at_a_price_of_zero(team, manager, log):
    free = {"input_tokens": 0, "output_tokens": 0}
    manager.update_prices(token_rates={team.name: {"free": free, "flat": {"requests": 2_000}}})
    responses = [team.call(body=PROMPT | {"model": each}) for each in ("other", "free", "flat")]
    assert [each.headers[COST] for each in responses] == [None, "0", "0.002"]
    assert fields(log.wait(3), "cost") == [(None,), (0,), (0.002,)]
    team.expect_cost(0.002)


def test_another_api_costs_its_request_price(team, manager, log):
    manager.update_prices(token_rates={team.name: {"requests": 5_000}})
    team.serve(is_llm=False, call_log=log.writer)
    team.call("/v1/models", None, "GET")
    assert fields(log.wait(1), "model", "cost") == [(None, 0.005)]
    team.expect_cost(0.005)


@pytest.mark.parametrize("route", SDK_ROUTES)
def test_record_has_the_list_price_and_the_model_that_answered(routes, route, log, logged):
    routes.import_prices("openai")
    routes.set_prices({"gpt-4o": {"output_tokens": 1}})
    routes.reply(TokenUsage(1_000, 500, cache_read=2_000), model="gpt-4o")
    create(routes.client(route), model="gpt-4o-mini", extra_body={"fallbacks": ["gpt-4o"]})
    [record] = log.wait(1) if route == "proxy" else logged()
    assert fields([record], "model", "workflow", "quota", "cache_read_tokens") == [
        ("gpt-4o", route, routes.team.name, 2_000)
    ]
    assert record["cost"] > 0
    routes.expect(record["cost"])


def test_wrapper_logs_streams_and_refusals_with_the_same_fields(routes, log, logged):
    client = routes.client("wrapper", "anthropic")
    list(create(client, stream=True))
    routes.expect(logged()[0]["cost"])
    with pytest.raises(anthropic.BadRequestError):
        create(client, model="unpriced")
    assert fields(logged(), "status", "code", "model", "principal") == [
        (200, None, "mock", None),
        (400, "UNPRICED_MODEL", "unpriced", None),
    ]
    routes.team.call()
    assert list(logged()[0]) == list(log.wait(1)[0])


def test_wrapper_logs_once_inside_another_and_leaves_the_cost_to_a_proxy(routes, logged):
    team, limiter = routes.team, routes.limiter("twice")
    http = rate_limited(rate_limited(openai.DefaultHttpxClient(verify=NO_ROOTS), limiter), limiter)
    url = base_url(openai, team.url)
    with openai.Client(base_url=url, api_key=team.token.secret, http_client=http) as client:
        create(client)
    assert fields(logged(), "status", "cost", "input_tokens") == [(200, None, None)]


def large_answer():
    content = json.dumps({"padding": "x" * 500_000, **USAGE}).encode()
    return Reply(200, [content[at : at + 9_000] for at in range(0, len(content), 9_000)], JSON)


def test_large_answer_has_its_cost_unless_memory_is_short(team, provider):
    provider.script = large_answer
    for limit, cost in (10**7, "0.0045"), (100_000, None):
        team.gateway.answers.limit = limit
        response = team.call()
        assert response.text.encode() == b"".join(large_answer().chunks)
        assert response.headers[COST] == cost
    team.expect_cost(0.009)
    eventually(lambda: team.gateway.calls.used, 0)


@pytest.mark.parametrize(
    ("path", "start"),
    [
        ("/v1/chat/completions", b"\n"),
        ("/v1beta/models/mock:streamGenerateContent", b"["),
        ("/generate", b"{"),
    ],
)
def test_keep_alives_and_streams_of_json_are_not_held(team, provider, monkeypatch, path, start):
    monkeypatch.setattr(relay, "KEEP_ALIVE_SECONDS", WAIT_TIMEOUT_S if start == b"[" else 0)
    team.serve(allowed=("/generate",))

    def chunks():
        yield start
        provider.resume.wait()
        yield b"{}"

    provider.script = lambda: Reply(200, chunks(), JSON)
    response = team.send(path).getresponse()
    assert (response.read(1), response.headers[COST]) == (start, None)


def test_text_stream_of_an_allowed_path_starts_at_once(team, provider, monkeypatch):
    monkeypatch.setattr(relay, "KEEP_ALIVE_SECONDS", math.inf)
    team.serve(allowed=("/generate",))

    def chunks():
        yield b"a"
        provider.resume.wait()
        yield b"b"

    provider.script = lambda: Reply(200, chunks(), {"content-type": "text/plain"})
    assert team.send("/generate").getresponse().read(1) == b"a"


def test_padding_is_passed_on_within_the_default_timeout_of_httpx():
    assert httpx2.Client(verify=NO_ROOTS).timeout.read / 2 >= relay.KEEP_ALIVE_SECONDS


async def make_calls(team, count):
    """Call at once through both SDKs. Return the number that the proxy refused."""

    async def call(client, number):
        kind = ("whole", "stream", "cut", "refused", "failed")[number % 5]
        model = "unpriced" if kind == "refused" else ("mock", "mock-mini")[number % 3 == 0]
        prompt = {"model": model, "messages": user(f"{kind} " * (1 + number % 50))}
        headers = {"x-raftalloc-workflow": f"w{number % 7}"}
        try:
            answer = await create(client, stream=kind != "whole", extra_headers=headers, **prompt)
        except openai.APIStatusError, anthropic.APIStatusError:
            assert kind in ("refused", "failed")
            return kind == "refused"
        if kind != "whole":
            async with answer:
                async for _ in answer:
                    if kind == "cut":
                        break
        return False

    def connect(sdk):
        http = sdk.DefaultAsyncHttpxClient(verify=NO_ROOTS, trust_env=False)
        options = {"api_key": team.token.secret, "max_retries": 0, "timeout": 10 * WAIT_TIMEOUT_S}
        return sdk.AsyncClient(base_url=base_url(sdk, team.url), http_client=http, **options)

    async def run(client, numbers, slots):
        async def in_turn(number):
            async with slots:
                return await call(client, number)

        return sum(await asyncio.gather(*map(in_turn, numbers)))

    slots = asyncio.Semaphore(200)  # The test's one process has four sockets for each.
    async with connect(openai) as first, connect(anthropic) as second:
        halves = (run(first, range(0, count, 2), slots), run(second, range(1, count, 2), slots))
        return sum(await asyncio.gather(*halves))


@pytest.mark.parametrize("count", [40, pytest.param(2_000, marks=pytest.mark.heavy)])
def test_concurrent_calls_have_a_line_each_and_add_up_to_the_bill(team, provider, log, count):
    def stall():
        yield from CACHED_STREAM[:2]
        provider.resume.wait()

    def respond(path, request, usual=provider.respond):
        kind = request["messages"][0]["content"].split()[0]
        if kind == "failed":
            return error_reply(400, type="invalid_request_error", code="context_length_exceeded")
        if kind != "cut":
            return usual(path, request)
        if path.endswith("/messages"):
            return stream_reply(stall())
        delta = {"choices": [{"index": 0, "delta": {"content": "Hello"}}]}
        return stream_reply(itertools.chain([delta], itertools.islice(stall(), 2, None)))

    provider.respond = respond
    team.set_quota(budgets={"cost": "100000/30d"})
    team.serve(call_log=log.writer, connections=10_000)
    assert asyncio.run(make_calls(team, count)) == count // 5
    records = log.wait(count)
    assert Counter(each["code"] for each in records)["UNPRICED_MODEL"] == count // 5
    cut = [each for each in records if each["is_estimated"]]
    assert [each["status"] for each in cut] == [499] * (count // 5)
    estimated = sum(each["cost"] for each in cut)
    assert sum(each["cost"] for each in records) - estimated == money(provider.bill())
    team.expect_cost(provider.bill(), estimated)
    by_workflow = Counter()
    for each in records:
        by_workflow[each["workflow"]] += each["cost"]
    billed = {each.group: each.total for each in team.cost("workflow").groups}
    assert billed == pytest.approx(by_workflow, abs=1e-6)
