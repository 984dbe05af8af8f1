"""A call has one price by every route, and a price changes only what it names."""

import subprocess
import sys

import pytest
from genai_prices import Usage, calc_price

from raftalloc import Rejected, TokenUsage
from raftalloc.client.throttle.pricing.list_prices import list_prices
from raftalloc.client.throttle.pricing.loader import loader
from raftalloc.runtime.system import SystemClock
from tests.integrations.llm.support import create, eventually
from tests.integrations.proxy.conftest import manager_of, running_cluster
from tests.integrations.proxy.routes import ROUTES, SDK_ROUTES
from tools.support.mock_provider.replies import json_reply, stream_reply
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:The model .* is deprecated:DeprecationWarning"),
]

SONNET = "claude-sonnet-4-5"
LONG = TokenUsage(250_000, 1_000)
CALL = TokenUsage(100_000, 50_000)
PAST = "2026-01-01"
SEARCH_FEE = 0.01
SHARES = [
    pytest.param(slice(0, None, 40), id="sample"),
    *(pytest.param(slice(n, None, 4), id=f"quarter{n}", marks=pytest.mark.heavy) for n in range(4)),
]


@pytest.fixture
def cluster(tmp_path, on_loop):
    """A cluster for one test, because every bill would read the price history of the earlier ones."""
    with running_cluster(tmp_path / "cluster", on_loop) as cluster:
        yield cluster


@pytest.fixture
def manager(cluster):
    with manager_of(cluster) as manager:
        yield manager


def test_long_prompt_costs_the_same_by_every_route(routes):
    routes.import_prices("anthropic")
    for number, route in enumerate((*ROUTES, "counts"), 1):
        routes.call(route, SONNET, LONG, "anthropic")
        routes.expect(number * 1.5225)


@pytest.mark.parametrize("has_flat_copy", [True, False])
def test_first_estimate_is_checked_at_its_list_price(routes, manager, has_flat_copy):
    if has_flat_copy:
        routes.import_prices("anthropic")
    else:
        manager.set_prices(
            {}, token_rates={routes.team.name: {"list": "anthropic"}}, currency="USD"
        )
    routes.set_budget(1)
    with pytest.raises(Rejected) as caught:
        routes.limiter("counts").acquire(model=SONNET, input_tokens=250_000, output_tokens=1_000)
    assert caught.value.code == "BUDGET_EXCEEDED"
    routes.expect(0)


def test_estimate_and_its_amendment_have_list_prices(routes):
    routes.import_prices("anthropic")
    limiter = routes.limiter("counts")
    with limiter.acquire(model=SONNET, input_tokens=250_000, output_tokens=2_000) as permit:
        pass
    routes.expect(0, 1.545)
    permit.amend(output_tokens=1_000)
    routes.expect(0, 1.5225)
    permit.amend(usage=TokenUsage(260_000, 1_000))
    routes.expect(1.5825)


def test_model_that_always_searches_pays_the_fee_by_every_route(routes):
    routes.import_prices("openai")
    for route in ROUTES:
        routes.call(route, "gpt-4o-search-preview", CALL)
    routes.expect(0, 3 * (0.75 + SEARCH_FEE))


def test_several_requests_in_one_permit_are_not_one_long_prompt(routes):
    routes.import_prices("anthropic")
    routes.limiter("usage").acquire(model=SONNET, requests=5).settle(usage=LONG)
    routes.expect(0.765)


def test_stated_cost_is_used_for_the_tokens_without_an_own_price(routes):
    routes.import_prices("anthropic")
    usage = TokenUsage(100_000, 50_000, cost_nanos=2 * 10**9)
    routes.call("usage", SONNET, usage)
    routes.expect(2)
    routes.set_prices({SONNET: {"input_tokens": 1}})
    routes.call("usage", SONNET, usage)
    routes.expect(2 + (2 - 0.3 + 0.1))
    routes.set_prices({SONNET: {"output_tokens": 2}})
    routes.call("usage", SONNET, usage)
    routes.expect(3.8 + 0.2)


def test_reported_cost_is_used_for_the_tokens_without_an_own_price(routes):
    routes.import_prices("openrouter")
    routes.set_prices({"openai/gpt-4o": {"input_tokens": 1}})
    routes.call("proxy", "openai/gpt-4o", CALL, cost=2)
    routes.expect(2 - 0.25 + 0.1)


def test_caller_without_the_package_is_billed_an_estimate(routes, monkeypatch):
    routes.import_prices("anthropic")
    loader.block()
    monkeypatch.setattr(loader, "source", None)
    for route in ROUTES:
        routes.call(route, SONNET, LONG)
    routes.expect(0, 3 * 0.765)
    routes.set_prices({SONNET: {"input_tokens": 1, "output_tokens": 2}})
    routes.team.serve()  # A running proxy may still admit a call under the earlier prices.
    for route in ROUTES:
        routes.call(route, SONNET, LONG)
    routes.expect(3 * 0.252, 3 * 0.765)


PROGRAM = """
import asyncio, sys
from raftalloc import ResourceManager, TokenUsage

async def main():
    async with ResourceManager(data_dir=sys.argv[1]) as manager:
        rates = {"own": {"input_tokens": 1, "output_tokens": 1}, "listed": {"list": "anthropic"}}
        await manager.set_prices({}, token_rates=rates, currency="USD")
        for name in rates:
            await manager.set_rate_limit(name, requests="100/s")
            async with manager.rate_limiter(name).acquire(model="claude-sonnet-4-5") as permit:
                permit.settle(usage=TokenUsage(250_000, 1_000))
            print("genai_prices" in sys.modules)
    async with ResourceManager(data_dir=sys.argv[1]) as manager:
        print(round((await manager.analyze_cost()).total, 4))

asyncio.run(main())
"""


def test_only_a_limiter_with_imported_prices_loads_the_package(tmp_path):
    command = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    output = subprocess.check_output(command, text=True, timeout=3 * WAIT_TIMEOUT_S)
    assert output.split() == ["False", "True", "1.7735"]


@pytest.mark.parametrize("effective", [None, PAST])
def test_general_cache_price_leaves_a_dated_name_on_its_list(routes, effective):
    routes.import_prices("anthropic")
    routes.call("wrapper", f"{SONNET}-20250929", CALL, "anthropic")
    routes.expect(1.05)
    routes.set_prices({"cache_read_tokens": 0.2}, effective=effective)
    routes.expect(1.05)
    for route in SDK_ROUTES:
        routes.call(route, f"{SONNET}-20250929", CALL, "anthropic")
    routes.expect(3 * 1.05)


@pytest.mark.parametrize("effective", [None, PAST])
def test_own_cache_price_keeps_the_tier_of_the_rest(routes, effective):
    routes.import_prices("openai")
    usage = TokenUsage(500_000, 100_000)
    routes.call("wrapper", "gpt-6.1-sol", usage, service_tier="priority")
    routes.expect(7)
    routes.set_prices({"gpt-6.1-sol": {"cache_read_tokens": 0.05}}, effective=effective)
    routes.expect(7)
    for route in SDK_ROUTES:
        routes.call(route, "gpt-6.1-sol", usage, service_tier="priority")
    routes.expect(3 * 7)


def test_request_price_leaves_a_dated_name_on_its_list(routes):
    model = "claude-opus-4-5-20251101"
    routes.import_prices("anthropic")
    routes.set_prices({model: {"requests": 0}})
    for route in SDK_ROUTES:
        routes.call(route, model, CALL, "anthropic")
    routes.expect(2 * 1.75)
    routes.set_prices({model: {"cache_read_tokens": 0.1}})
    routes.expect(2 * 1.75)
    routes.call("wrapper", model, CALL, "anthropic")
    routes.expect(3 * 1.75)


def test_list_wins_over_a_general_price_under_every_name(routes):
    routes.import_prices("openai")
    routes.set_prices({"input_tokens": 1, "output_tokens": 5})
    for route in SDK_ROUTES:
        for model in ("gpt-6.1-sol", "gpt-6.1-sol-2026-09-29"):
            routes.call(route, model, TokenUsage(100_000, 100_000))
    routes.expect(4 * 1.2)


def test_tokens_with_an_own_price_count_toward_the_length_of_the_prompt(routes):
    routes.import_prices("anthropic")
    routes.set_prices({SONNET: {"cache_read_tokens": 0.1}}, discounts={routes.team.name: "50%"})
    for route in ROUTES:
        routes.call(route, f"{SONNET}-20250929", TokenUsage(10_000, 1_000, 240_000), "anthropic")
    routes.expect(3 * ((0.06 + 0.0225) / 2 + 0.024))


def test_unpriced_write_for_an_hour_costs_twice_the_input(routes):
    model = "claude-haiku-4-5"
    own = {"input_tokens": 3, "output_tokens": 15, "cache_write_tokens": 3.75}
    routes.set_prices({model: own | {"cache_read_tokens": 0.3}})
    for route in ROUTES:
        routes.call(route, model, TokenUsage(cache_write_1h=100_000), "anthropic")
    routes.expect(3 * 0.6)
    routes.call("wrapper", model, TokenUsage(cache_write=100_000), "anthropic")
    routes.expect(3 * 0.6 + 0.375)


@pytest.mark.parametrize("model", ["gpt-image-1.5", "chatgpt-image-latest", "gpt-image-1"])
def test_streamed_image_costs_what_a_whole_one_does(routes, provider, model):
    routes.import_prices("openai")
    routes.team.serve(allowed=("/v1/images/*",))
    usage = {"input_tokens": 50, "output_tokens": 6_240}
    listed = calc_price(
        Usage(**usage, output_image_tokens=6_240), model, provider_id="openai"
    ).total_price
    provider.script = lambda: stream_reply([{"type": "image_generation.completed", "usage": usage}])
    for route in SDK_ROUTES:
        list(routes.client(route).images.generate(model=model, prompt="A cat", stream=True))
    routes.expect(2 * float(listed))


def test_decision_has_the_price_of_its_own_list(routes, provider):
    routes.import_prices("openai")
    usage = {"input_tokens": 100_000, "output_tokens": 20_000}
    provider.script = lambda: json_reply({"model": "gpt-6-luna", "answers": [], "usage": usage})
    for route in SDK_ROUTES:
        routes.client(route).decisions.create(model="gpt-6-luna", input="Hi", questions=[])
    routes.expect(2 * 0.01)


@pytest.mark.parametrize(
    ("source", "model"), [("openai", "ft:gpt-4o-2024-08-06:acme::a1"), ("google", "gemma-3")]
)
def test_model_without_a_flat_price_has_its_list_price(routes, source, model):
    routes.import_prices(source)
    for route in reversed(ROUTES):
        routes.call(route, model, CALL)
    usage = Usage(input_tokens=CALL.input, output_tokens=CALL.output)
    routes.expect(3 * float(calc_price(usage, model, provider_id=source).total_price))


@pytest.mark.parametrize("source", ["openai", "anthropic", "google"])
@pytest.mark.parametrize("share", SHARES)
def test_listed_models_cost_the_librarys_price_less_the_discount(routes, manager, source, share):
    routes.import_prices(source)
    manager.update_prices(discounts={routes.team.name: "15%"})
    names = list(list_prices(source, [], SystemClock().wall_ms()).by_model)[share]
    clients = {route: routes.client(route) for route in SDK_ROUTES}
    expected = dict.fromkeys(names, 0.0)
    for usage in (TokenUsage(20_000, 3_000, 8_000, 4_000), TokenUsage(300_000, 3_000)):
        routes.reply(usage)
        counts = Usage(
            input_tokens=usage.input + usage.cache_read + usage.cache_write,
            output_tokens=usage.output,
            cache_read_tokens=usage.cache_read,
            cache_write_tokens=usage.cache_write,
        )
        for name in names:
            for client in clients.values():
                create(client, model=name)
            routes.call("usage", name, usage)
            expected[name] += 0.85 * float(calc_price(counts, name, provider_id=source).total_price)
            if "-search-" in name:
                expected[name] += 0.85 * SEARCH_FEE
    eventually(routes.spent, pytest.approx(3 * sum(expected.values()), abs=1e-5))
    for route in ROUTES:
        eventually(lambda route=route: routes.by_model(route), pytest.approx(expected, abs=1e-6))
