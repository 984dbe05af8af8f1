"""A call without usage is billed one marked request, and the report decides whether its cost is known."""

import httpx
import pytest

from raftalloc.integrations.llm import rate_limited
from tests.integrations.llm.support import NO_ROOTS, PROMPT, eventually, expect_cost
from tools.support.mock_provider.replies import json_reply

pytestmark = pytest.mark.slow

TOKEN_PRICES = {"input_tokens": 5, "output_tokens": 15}
SPEECH = {"model": "tts-1", "input": "Hello", "voice": "alloy"}
VIDEO = {"model": "sora-2", "prompt": "A cat"}


@pytest.fixture
def post(team, provider):
    provider.script = lambda: json_reply({"id": "job_1"})
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    with rate_limited(httpx.Client(verify=NO_ROOTS), limiter) as client:
        yield lambda path, body: client.post(provider.url + path, json=body).raise_for_status()


def set_prices(team, prices):
    team.manager.set_prices({}, token_rates={team.name: prices}, currency="USD")


def usage(team):
    return [(each.dimension, each.count, each.estimated) for each in team.cost().api_usage]


def unknown_calls(team):
    return {each.model: each.amount for each in team.cost().unpriced if each.detail == "unmetered"}


@pytest.mark.parametrize("prices", [TOKEN_PRICES, {"list": "openai"}], ids=["flat", "list"])
def test_models_own_request_price_is_the_exact_cost(team, post, caplog, prices):
    set_prices(team, prices | {"tts-1": {"requests": 20_000}})
    post("/v1/audio/speech", SPEECH)
    expect_cost(team, 0.02)
    assert usage(team) == [("requests", 1, 0)]
    assert not team.cost().groups[0].incomplete
    assert "real cost" not in caplog.text


def test_report_decides_from_prices_with_a_past_date(team, post):
    set_prices(team, TOKEN_PRICES)
    post("/v1/batches", {"input_file_id": "file_1"})
    eventually(lambda: usage(team), [("requests", 1, 0)])
    set_prices(team, {"requests": 5_000})
    assert (team.cost().total, unknown_calls(team)) == (0, {"": 1})
    team.manager.update_prices(token_rates={team.name: {"requests": 5_000}}, effective="2026-01-01")
    assert (team.cost().total, unknown_calls(team)) == (pytest.approx(0.005), {"": 1})
    assert team.cost().groups[0].incomplete


def test_token_prices_of_another_model_make_the_cost_unknown(team, post, caplog):
    set_prices(team, {"requests": 0, "gpt-4o": TOKEN_PRICES})
    for _ in range(2):
        post("/v1/videos", VIDEO)
    eventually(lambda: unknown_calls(team), {"sora-2": 2})
    assert caplog.text.count("real cost") == 1


def test_estimated_call_of_the_same_model_does_not_hide_the_mark(team, post):
    set_prices(team, TOKEN_PRICES | {"requests": 0})
    post("/v1/chat/completions", PROMPT)
    post("/v1/fine_tuning/jobs", {"model": PROMPT["model"], "training_file": "file_1"})
    eventually(lambda: usage(team)[:1], [("requests", 2, 1)])
    assert unknown_calls(team) == {PROMPT["model"]: 1}


def test_call_that_times_out_is_marked_and_one_that_is_refused_is_not(team):
    def answer(request):
        if request.url.path.endswith("/videos"):
            raise httpx.ReadTimeout("slow")
        return httpx.Response(400, json={})

    set_prices(team, TOKEN_PRICES | {"requests": 0})
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    client = rate_limited(httpx.Client(transport=httpx.MockTransport(answer)), limiter)
    client.post("http://provider.test/v1/audio/speech", json=SPEECH)
    with pytest.raises(httpx.ReadTimeout):
        client.post("http://provider.test/v1/videos", json=VIDEO)
    eventually(lambda: usage(team), [("requests", 1, 0)])
    assert unknown_calls(team) == {"sora-2": 1}


@pytest.mark.parametrize("error", [httpx.ReadTimeout, httpx.RemoteProtocolError])
def test_failed_call_is_free_if_the_api_has_only_a_request_price(team, error):
    def answer(request):
        if request.url.path == "/broken":
            raise error("no response")
        return httpx.Response(200, json={})

    set_prices(team, {"requests": 5_000})
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    client = rate_limited(httpx.Client(transport=httpx.MockTransport(answer)), limiter)
    with pytest.raises(error):
        client.post("http://provider.test/broken", json={"query": "cats"})
    client.post("http://provider.test/search", json={"query": "cats"})
    # The tokens of a last call show that the earlier bills have arrived.
    limiter.acquire().settle(input_tokens=7)
    eventually(lambda: sorted(usage(team)), [("input_tokens", 7, 0), ("requests", 2, 0)])
    assert team.cost().total == pytest.approx(0.01)
