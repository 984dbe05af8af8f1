"""`raftalloc price import`, checked against genai-prices' own calculator."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from genai_prices import Usage, calc_price

import raftalloc.client.throttle.pricing
from raftalloc import TokenUsage
from tests.integrations.llm.support import eventually


def stored_rates(replica):
    """Return the flat copy too, which listings hide."""
    return replica.run(replica.asynchronous.client.analytics.get_prices()).prices.token_rates


def bill_a_million(replica, limit, model, **options):
    """Use a million input tokens, and return the bill of all calls."""
    replica.set_rate_limit(limit, requests="600/min")
    limiter = replica.rate_limiter(limit, agent_id=f"caller_{len(options)}")
    limiter.acquire(model=model).settle(usage=TokenUsage(input=1_000_000, **options))
    return replica.analyze_cost().total


def prices(replica, model):
    rates = stored_rates(replica)
    return {each.dimension: each.micros_per_million / 1e6 for each in rates if each.model == model}


@pytest.mark.slow
def test_imported_prices_give_the_calculators_cost(cli, replica):
    cli("price set cpu=1")
    cli("price import openai")
    cli("price import claude claude-sonnet-4-5-20250929 --provider anthropic")
    counts = {"output_tokens": 700, "cache_read_tokens": 5000, "cache_write_tokens": 3000}
    for model in ("gpt-4o", "gpt-4o-2024-08-06", "gpt-4", "claude-sonnet-4-5-20250929"):
        price = prices(replica, model)
        cost = sum(count * price[key] for key, count in (counts | {"input_tokens": 100}).items())
        expected = calc_price(Usage(input_tokens=8100, **counts), model).total_price
        assert cost / 1e6 == pytest.approx(float(expected))
    stored = replica.get_prices()
    assert (len(stored.rates), stored.currency) == (1, "USD")


@pytest.mark.slow
def test_an_imported_embedding_price_satisfies_a_cost_budget(cli, replica):
    model, usage = "text-embedding-3-small", TokenUsage(input=1_000_000)
    cli(f"price import openai {model}")
    cli("limit set openai requests=600/min")
    cli("quota set research --budget cost=5/30d")
    limiter = replica.rate_limiter("openai", agent_id="research_1")
    limiter.acquire(model=model, usage=usage).settle(usage=usage)
    expected = pytest.approx(prices(replica, model)["input_tokens"])
    eventually(lambda: replica.get_quota_usage("research").budgets[0].spent, expected)


@pytest.mark.slow
def test_an_effective_date_imports_the_price_of_that_date_if_it_changed(cli, replica):
    for date in ("2025-05-01", "2025-07-01", "2025-08-01"):
        cli(f"price import openai o3 --effective {date}")
    rates = [each for each in stored_rates(replica) if each.dimension == "input_tokens"]
    earlier, later = sorted(rates, key=lambda each: each.effective_ms)
    assert earlier.micros_per_million > later.micros_per_million


def test_unknown_names_and_another_currency_change_nothing(cli, replica):
    assert "--provider" in cli("price import my-limit", exit_code=2).output
    assert "no-such-model" in cli("price import openai gpt-4o no-such-model", exit_code=2).output
    cli("price set --currency EUR")
    assert "USD" in cli("price import openai gpt-4o", exit_code=2).output
    assert not replica.get_prices().token_rates


@pytest.mark.slow
def test_a_large_provider_takes_one_entry(cli, replica):
    cli("price import openrouter")
    assert [(each.dimension, each.source) for each in replica.get_prices().token_rates] == [
        ("list", "openrouter")
    ]
    cli("price delete openrouter:list")
    assert not replica.get_prices().token_rates


def test_an_import_keeps_a_price_that_was_set_unless_it_names_the_model(cli, replica):
    cli("price set groq:input_tokens=7 --model llama-3.1-8b-instant")
    assert "llama-3.1-8b-instant" in cli("price import groq").output
    assert bill_a_million(replica, "groq", "llama-3.1-8b-instant") == pytest.approx(7)
    assert len(cli("price list").output.splitlines()) < 6
    cli("price import groq llama-3.1-8b-instant")
    assert 7 < bill_a_million(replica, "groq", "llama-3.1-8b-instant") < 8


@pytest.mark.slow
@pytest.mark.parametrize("words", ["openai", "openai gpt-4o chat=gpt-4o"])
def test_an_import_is_one_object_that_pruning_leaves_alone(cli, replica, words):
    cli(f"price import {words}")
    assert bill_a_million(replica, "openai", "gpt-4o") == pytest.approx(2.5)
    exported = cli("export config").stdout
    assert len(exported.splitlines()) < 60
    Path("export.yaml").write_text(exported)
    cli("diff --all --prune --exit-code export.yaml")
    Path("setup.yaml").write_text("prices: {rates: {cpu: 0.04}}")
    assert "1 change made" in cli("apply --all --prune setup.yaml").stdout
    assert bill_a_million(replica, "openai", "gpt-4o") == pytest.approx(5)
    cli("price delete --imported")
    assert not replica.get_prices().token_rates
    assert bill_a_million(replica, "openai", "gpt-4o") == pytest.approx(5)
    cli("apply --all export.yaml")
    assert bill_a_million(replica, "openai", "gpt-4o", cost_nanos=10**9) == pytest.approx(6)


def test_a_deployment_borrows_prices(cli, replica):
    cli("price import azure prod-chat=gpt-4o")
    assert prices(replica, "prod-chat")["input_tokens"] == 2.5
    assert {each.source for each in replica.get_prices().token_rates} == {"azure:gpt-4o"}


def test_a_missing_extra_names_the_install_command(cli, monkeypatch):
    monkeypatch.setitem(sys.modules, "genai_prices", None)
    monkeypatch.delitem(sys.modules, "raftalloc.client.throttle.pricing.list_prices", raising=False)
    monkeypatch.delattr(raftalloc.client.throttle.pricing, "list_prices", raising=False)
    assert "raftalloc[llm]" in cli("price import openai", exit_code=2).output


@pytest.mark.slow
def test_a_team_key_takes_one_command_and_its_spending_can_be_corrected(cli, replica):
    cli("auth token create research --budget cost=500/month --ttl 90d")
    assert "research" in cli("auth list").output
    cli("quota adjust research cost=32.5 --reason 'a batch job'")
    cli("quota adjust research cost=-2 --reason refund")
    assert "30.5" in cli("quota list").output
    assert "a batch job" in cli("audit log --kind budget --json").output
    assert "reason" in cli("quota adjust research cost=-2 --reason ' '", exit_code=2).output


@pytest.mark.slow
def test_simultaneous_price_changes_are_all_kept(replica):
    names = [f"provider{number}" for number in range(8)]
    with ThreadPoolExecutor(len(names)) as pool:
        list(pool.map(lambda name: replica.update_prices(token_rates={name: {"tokens": 1}}), names))
    assert {each.provider for each in replica.get_prices().token_rates} >= set(names)


@pytest.mark.slow
def test_a_file_with_a_new_list_advises_the_import_that_prices_every_call(cli, replica):
    Path("setup.yaml").write_text("prices: {currency: USD, token_rates: {chat: {list: openai}}}")
    command = "price import chat --provider openai"
    assert f"`raftalloc {command}`" in " ".join(cli("apply --all setup.yaml").stderr.split())
    cli(command)
    assert bill_a_million(replica, "chat", "gpt-4o") == pytest.approx(2.5)
    assert "price import" not in cli("diff --all --exit-code setup.yaml").stderr
