"""A call is billed as the model that answered it, under that model's real name."""

from concurrent.futures import ThreadPoolExecutor

import openai
import pytest

from raftalloc import TokenUsage
from tests.integrations.llm.support import CACHED_STREAM, create, eventually
from tests.integrations.proxy.routes import SDK_ROUTES
from tools.support.mock_provider.replies import stream_reply

pytestmark = pytest.mark.slow

USAGE = TokenUsage(0, 50_000)
FALLBACK = {"model": "mini", "max_tokens": 50_000, "extra_body": {"fallbacks": ["large"]}}


def per_token(price):
    return {"input_tokens": price, "output_tokens": price}


def is_served(client):
    try:
        create(client, **FALLBACK)
    except openai.BadRequestError as error:
        return error.code != "BUDGET_EXCEEDED"
    return True


@pytest.mark.parametrize("route", SDK_ROUTES)
def test_model_that_answers_is_billed(routes, route):
    routes.set_prices(per_token(1) | {"mini": per_token(1), "large": per_token(10)})
    client = routes.client(route)
    for answering in ("large", "vendor/large-2026-01-01", "mini", "mini-20260101", "unnamed"):
        routes.reply(USAGE, model=answering)
        create(client, **FALLBACK)
    routes.expect(2 * 0.5 + 3 * 0.05)
    assert routes.by_model(route) == pytest.approx({"large": 1, "mini": 0.15})


@pytest.mark.parametrize(
    ("route", "threads", "mini"), [("wrapper", 1, 1), ("proxy", 20, 1), ("proxy", 1, 0)]
)
def test_fallbacks_stop_at_the_budget(routes, provider, route, threads, mini):
    routes.set_prices({"mini": per_token(mini), "large": per_token(10)})
    routes.set_budget(5)
    routes.reply(USAGE, model="large")
    client = routes.client(route)

    def call(_):
        served = is_served(client)
        if not mini:  # A free model holds nothing, so only a reported bill stops the next call.
            eventually(routes.spent, pytest.approx(0.5 * len(provider.paths)))
        return served

    with ThreadPoolExecutor(threads) as pool:
        served = sum(pool.map(call, range(20)))
    routes.expect(served * 0.5)
    assert 10 <= served <= 12


@pytest.mark.parametrize("route", SDK_ROUTES)
def test_calls_that_a_free_model_requested_ahead_do_not_pay_for_its_fallback(routes, route):
    routes.set_prices({"mini": per_token(0), "large": per_token(10)})
    routes.set_budget(0.5)
    client = routes.client(route)
    routes.reply(USAGE, model="mini")
    assert all(is_served(client) for _ in range(30))
    routes.reply(USAGE, model="large")
    assert sum(is_served(client) for _ in range(10)) == 1
    routes.set_budget(1)
    eventually(lambda: is_served(client))
    routes.expect(1)


def test_fallback_keeps_its_list_price_beside_the_requested_models_own(routes):
    routes.import_prices("openai")
    routes.set_prices({"gpt-5-mini": per_token(0.01)})
    routes.reply(USAGE, model="gpt-5-2025-08-07")
    create(routes.client("wrapper"), model="gpt-5-mini", extra_body={"models": ["gpt-5"]})
    routes.expect(0.5)
    assert routes.by_model("wrapper") == pytest.approx({"gpt-5": 0.5})


def test_fallback_without_a_price_does_not_escape_the_budget(routes, manager):
    manager.set_prices({}, token_rates={routes.team.name: {"mini": per_token(1)}})
    routes.reply(USAGE, model="large")
    create(routes.client("proxy"), **FALLBACK)
    routes.expect(0, 0.05)


def test_fallback_has_the_price_of_its_own_limit(routes, manager):
    other = f"{routes.team.name}-large"
    manager.set_rate_limit(other, requests="100/s")
    manager.update_prices(token_rates={other: per_token(10)})
    routes.set_prices({"mini": per_token(1)})
    routes.team.serve(model_limits=(("large", other),))
    routes.reply(USAGE, model="large")
    create(routes.client("proxy"), **FALLBACK)
    routes.expect(0.5)


def test_stream_names_its_fallback_in_the_last_usage(routes, provider):
    routes.set_prices({"mini": per_token(1), "large": per_token(10)})
    start = {"type": "message_start", "message": {"model": "mini", "usage": {"input_tokens": 0}}}
    usage = {
        "output_tokens": 50_000,
        "iterations": [{"type": "fallback_message", "model": "large"}],
    }
    last = {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage}
    provider.script = lambda: stream_reply([start, last, CACHED_STREAM[-1]])
    body = {"model": "mini", "fallbacks": [{"model": "large"}], "max_tokens": 9, "stream": True}
    assert routes.team.call("/v1/messages", body).status == 200
    routes.expect(0, 0.5)


@pytest.mark.parametrize(
    ("model", "priced_as"),
    [("Qwen 2.5 7B", "Qwen 2.5 7B"), ("通义 千问", "通义 千问"), ("Qwen 2.5 7B", "Qwen_2.5_7B")],
)
def test_name_with_a_space_or_outside_ascii_has_its_price(routes, model, priced_as):
    routes.set_prices(per_token(1) | {priced_as: per_token(100)})
    for route in SDK_ROUTES:
        routes.call(route, model, USAGE)
    routes.expect(2 * 5)
    assert routes.by_model("proxy") == pytest.approx({model: 5})


def test_refusal_names_a_model_outside_ascii(routes, manager):
    manager.set_prices({})
    with pytest.raises(openai.BadRequestError, match="--model '通义 千问'"):
        routes.call("proxy", "通义 千问", USAGE)


@pytest.mark.parametrize("pattern", ["Qwen 2.5*", "Qwen_2.5*"])
def test_limit_for_a_model_matches_either_spelling(team, pattern):
    team.serve(model_limits=((pattern, "missing"),))
    with pytest.raises(openai.BadRequestError, match="missing"):
        create(team.client(), model="Qwen 2.5 7B")


def test_function_that_chooses_a_limiter_gets_the_name_in_ascii(routes):
    routes.set_prices({"Qwen 2.5 7B": per_token(1), "large": per_token(10)})
    limiters = {"Qwen_2.5_7B": routes.limiter("wrapper")}
    routes.reply(USAGE, model="large")
    client = routes.client("wrapper", limiter=limiters.__getitem__)
    create(client, **FALLBACK | {"model": "Qwen 2.5 7B"})
    routes.expect(0.5)


@pytest.mark.parametrize(
    ("pattern", "model"),
    [
        ("claude-sonnet-4-5[1m]", "claude-sonnet-4-5[1m]"),
        ("Qwen?2.5*", "Qwen 2.5 7B"),
        ("Qwen_2.5_7B", "Qwen 2.5 7B"),
    ],
)
def test_list_allows_a_model_by_its_name(routes, pattern, model):
    routes.set_prices(per_token(1))
    routes.team.set_quota(models=pattern)
    for route in SDK_ROUTES:
        routes.call(route, model, USAGE)
        with pytest.raises(openai.PermissionDeniedError):
            routes.call(route, "other", USAGE)
