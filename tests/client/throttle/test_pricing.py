"""List prices beside a model's own, and the names under which the cluster finds a listed model."""

import re

import pytest
from genai_prices import Usage, calc_price, data_snapshot

from raftalloc.api.v1.throttle_pb2 import Bill, CallPricing
from raftalloc.client.throttle.pricing.billable import Counts, Details, Part
from raftalloc.client.throttle.pricing.calls import price_call
from raftalloc.client.throttle.pricing.list_prices import list_prices
from raftalloc.client.throttle.pricing.loader import loader
from raftalloc.core.model.accounting.call_prices import CallPrices
from raftalloc.core.model.accounting.costs import NAMES, TokenPrice
from raftalloc.core.model.accounting.model_names import to_model_id
from raftalloc.runtime.system import SystemClock

WITHOUT_FLAT_PRICE = ("gemma-3", "ft:gpt-4o-mini-2024-07-18:acme", "ft:gpt-4o-2024-08-06:acme")


def price(source, model, own, counts, **details):
    loader.block()
    pricing = CallPricing(rest_provider=source, own_dimensions=[f"{each}_tokens" for each in own])
    return price_call(counts, Details(**details), model, pricing, is_exact=True)


def test_media_keep_their_price_at_the_length_of_the_whole_prompt():
    units = {"input_audio_tokens": 5_000, "cache_audio_read_tokens": 2_000}
    whole = Usage(input_tokens=250_000, cache_read_tokens=240_000, output_tokens=900, **units)
    reads = Usage(
        input_tokens=240_000,
        cache_read_tokens=240_000,
        input_audio_tokens=2_000,
        cache_audio_read_tokens=2_000,
    )
    for model in ("gemini-2.5-flash", "gemini-2.5-pro"):
        usage = price("google", model, ["cache_read"], Counts(10_000, 900, 240_000), units=units)
        rest = calc_price(whole, model).total_price - calc_price(reads, model).total_price
        assert (usage.cost_nanos, usage.own) == (round(rest * 10**9), Counts(0, 0, 240_000))


def test_fees_are_charged_beside_own_prices_for_all_tokens():
    usage = price("openai", "gpt-5", ["input", "output"], Counts(9, 9), units={"web_searches": 2})
    assert (usage.cost_nanos, usage.own, usage.estimated) == (20_000_000, Counts(9, 9), False)


def test_own_price_does_not_cover_another_models_tokens():
    parts = [Part("claude-opus-4-6", Counts(0, 1_000), {})]
    usage = price("anthropic", "claude-haiku-4-5", ["output"], Counts(0, 1_500), parts=parts)
    assert (usage.cost_nanos, usage.own, usage.estimated) == (25_000_000, Counts(0, 500), True)


@pytest.mark.parametrize(
    ("general", "is_exact", "cost_nanos"),
    [(1, True, None), (1, False, 30_000), (0, True, 30_000)],
    ids=["general price", "estimate", "no price"],
)
def test_unlisted_model_takes_the_general_price_before_a_stand_in(general, is_exact, cost_nanos):
    loader.block()
    prices = Bill(input_tokens=general, output_tokens=general)
    pricing = CallPricing(list_provider="openrouter", prices=prices)
    usage = price_call(Counts(1, 1), Details(), "acme/unlisted", pricing, is_exact=is_exact)
    assert usage.cost_nanos == cost_nanos


def spellings(name):
    compact = re.sub(r"-(20\d\d)-(\d\d)-(\d\d)", r"-\1\2\3", name)
    suffixed = (name + each for each in ("-2026-09-29", "-20260929", "-latest", "@001", "[1m]"))
    prefixed = (each + name for each in ("models/", "publishers/google/models/", "vendor/", "ft:"))
    return name, name.upper(), compact, *suffixed, *prefixed


@pytest.mark.parametrize("source", ["openai", "anthropic", "google"])
@pytest.mark.parametrize("step", [20, pytest.param(1, marks=pytest.mark.heavy)])
def test_own_price_applies_under_exactly_the_names_of_its_model(source, step):
    providers = data_snapshot.get_snapshot().providers
    provider = data_snapshot.find_provider_by_id(providers, source)
    found = list_prices(source, [], SystemClock().wall_ms())

    def resolve(name):
        model = provider.find_model(to_model_id(name), all_providers=providers)
        return model and model.id

    # Each model has a price of its own, under the last of its names.
    names = [*found.by_model, *(each for each in WITHOUT_FLAT_PRICE if resolve(each))]
    priced = {resolve(name): name for name in names}
    amounts = {model: number for number, model in enumerate(priced, 1)}
    entries = [
        *(TokenPrice("api", NAMES, 0, each, pattern=text) for each, text in found.patterns.items()),
        *(
            TokenPrice("api", "input_tokens", amounts[each] * 10**6, priced[each])
            for each in priced
        ),
    ]
    prices = CallPrices(entries, 0, has_list_currency=True)
    by_amount = {amount: model for model, amount in amounts.items()}
    wrong = {}
    for name in (each for listed in names[::-step] for each in spellings(listed)):
        actual = by_amount.get(prices.of_model("api", name).stated.get("input_tokens"))
        if actual != (expected := resolve(name)):
            wrong[name] = actual, expected
    assert not wrong
