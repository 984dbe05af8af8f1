"""Cost reports and budgets, through the real SDKs, against the mock provider's own bill."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import anthropic
import openai
import pytest

from raftalloc.integrations.llm import call
from tests.integrations.llm.support import (
    AT_ONCE,
    cached,
    create,
    eventually,
    expect_cost,
    money,
    user,
    words,
)
from tools.support.mock_provider.account import PRICES
from tools.support.mock_provider.replies import error_reply, json_reply, stream_reply
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow
each_sdk = pytest.mark.parametrize("sdk", [openai, anthropic])
WITH_USAGE = {"stream": True, "stream_options": {"include_usage": True}}


def spent(team):
    (budget,) = team.manager.get_quota_usage(team.name).budgets
    return budget.spent, budget.committed


def test_the_report_and_the_budget_equal_the_providers_bill(team, provider):
    team.set_limit(breaker=False, adaptive=False)
    team.set_quota(budgets={"cost": "500/30d"})
    provider.text = "a long-winded reply " * 70
    faults = itertools.cycle([0, 529, 0, 0, 429, 500, 0, 0])
    provider.script = lambda: (status := next(faults)) and error_reply(status, AT_ONCE)
    by_workflow = {}
    for workflow, ttl in ("audit", "5m"), ("review", "1h"):
        gpt, claude = (team.client(sdk, workflow_id=workflow) for sdk in (openai, anthropic))
        before, document = provider.bill(), f"{workflow} " * 40_000
        for model in PRICES:
            chat = {"model": model, "messages": user(document), "max_tokens": 16_000}
            create(gpt, **chat)
            list(create(gpt, **chat, **WITH_USAGE))
            gpt.responses.create(model=model, input=document + "and more")
            list(gpt.responses.create(model=model, input="short", stream=True))
            gpt.embeddings.create(model=model, input=document)
            message = {"model": model, "system": cached(document, ttl=ttl), "max_tokens": 64_000}
            list(create(claude, **message, stream=True))
            create(claude, **message)
        by_workflow[workflow] = money(provider.bill() - before)
    assert provider.statuses.keys() == {200, 429, 500, 529}
    for kind in PRICES["mock"]:
        assert any(getattr(each, kind) for each in provider.generations.values()), kind

    expect_cost(team, exact := provider.bill())
    assert {each.group: each.api for each in team.cost("workflow").groups} == by_workflow
    assert {each.group: each.api for each in team.cost("model").groups} == {
        model: money(provider.bill(model)) for model in PRICES
    }
    eventually(lambda: spent(team), (money(exact), 0))

    # Without usage, the cost is marked. The estimate adds four tokens for the message's framing.
    provider.text = words(2000)
    signed = {"stream": True, "extra_headers": {"x-signature": "0"}}
    list(create(gpt, messages=user(words(10)), max_tokens=16_000, **signed))
    expect_cost(team, exact, estimated=float(provider.bill() - exact) + 4 * 3e-6)


def test_refused_calls_cost_nothing_and_leave_the_limit_free(team, provider):
    team.set_limit(tokens="100000/day")
    gpt, claude = team.client(openai), team.client(anthropic)
    provider.script = lambda: error_reply(529, AT_ONCE, type="overloaded_error")
    with pytest.raises(anthropic.APIStatusError):
        create(claude, max_tokens=64_000)
    provider.script = lambda: error_reply(400, message="bad role")
    for _ in range(7):
        with pytest.raises(openai.BadRequestError, match="bad role"):
            create(gpt, max_tokens=16_000)
    provider.script = lambda: None
    create(gpt, max_tokens=16_000)
    expect_cost(team, provider.bill())


def test_a_closed_stream_costs_what_it_showed(team):
    with create(team.client(anthropic), max_tokens=32_000, stream=True) as stream:
        next(stream)
    expect_cost(team, 0, estimated=3 * 3e-6 + 15e-6)


def test_usage_after_a_pause_replaces_the_estimate(team, provider, monkeypatch):
    def events():
        yield {"choices": [{"delta": {"content": "abc"}}]}
        provider.resume.wait()
        yield {"choices": [], "usage": {"prompt_tokens": 3, "completion_tokens": 9000}}
        yield "[DONE]"

    monkeypatch.setattr(call, "SWEEP_SECONDS", 0.01)
    team.set_limit(tokens="1/day", burst={"tokens": 10_000})
    provider.script = lambda: stream_reply(events())
    stream = create(team.client(openai), **WITH_USAGE)
    next(stream)
    eventually(lambda: team.cost().estimated > 0)
    provider.resume.set()
    list(stream)
    expect_cost(team, 3 * 3e-6 + 9000 * 15e-6)
    eventually(lambda: team.available("tokens"), 997)


@pytest.mark.parametrize("options", [{}, {"max_output_tokens": 120_000}], ids=["up", "down"])
def test_a_background_response_is_billed_once_when_retrieved(options, team, provider):
    team.set_quota(budgets={f"tokens.{team.name}": "1000000/30d"})
    provider.text = words(79_999)
    client = team.client(openai)
    queued = client.responses.create(model="mock", input="go", background=True, **options)
    eventually(lambda: team.cost().estimated > 0)
    for _ in range(3):
        assert client.responses.retrieve(queued.id).usage.total_tokens == 80_000
    expect_cost(team, provider.bill())
    eventually(lambda: spent(team), (80_000, 0))


def test_negative_usage_is_an_estimate_and_no_refund(team, provider):
    provider.script = lambda: json_reply({"usage": {"prompt_tokens": -9, "completion_tokens": -9}})
    create(team.client(openai))
    expect_cost(team, 0, estimated=6 * 3e-6 + 200 * 15e-6)


@each_sdk
def test_a_spent_request_budget_is_shown_and_not_retried(sdk, team, provider):
    kind = f"api_quota.{team.name}"
    team.manager.register_node(team.name, {kind: "600/min"}, provider=True)
    team.set_quota(budgets={kind: "10/30d"})
    client = team.client(sdk)
    for _ in range(10):
        create(client)
    with pytest.raises(sdk.BadRequestError, match=r"BUDGET_EXCEEDED.*\d{4}-\d\d-\d\d") as caught:
        create(client)
    assert caught.value.request.headers["x-stainless-retry-count"] == "0"
    assert provider.statuses == {200: 10}


def test_concurrent_underestimates_are_charged_in_full(team, provider):
    team.set_quota(budgets={f"tokens.{team.name}": "100000/30d"})
    client, barrier = team.client(openai), threading.Barrier(20, timeout=WAIT_TIMEOUT_S)

    def reply():
        barrier.wait()
        return json_reply({"usage": {"input_tokens": 50_000, "output_tokens": 100}})

    def underestimate(_=None):
        client.responses.create(model="mock", input="go on", max_output_tokens=100)

    provider.script = reply
    with ThreadPoolExecutor(20) as pool:
        list(pool.map(underestimate, range(20)))
    eventually(lambda: spent(team), (1_002_000, 0))
    with pytest.raises(openai.BadRequestError, match="BUDGET_EXCEEDED"):
        underestimate()


def test_a_budget_holds_the_full_estimate_and_needs_a_price(team, provider):
    team.set_quota(workflow_budgets={"cost": 1})
    client = team.client(anthropic, workflow_id="audit")
    with pytest.raises(anthropic.BadRequestError, match="BUDGET_EXCEEDED"):
        create(client, max_tokens=128_000)
    with pytest.raises(anthropic.BadRequestError, match=r"UNPRICED_MODEL.*price set.*--model new"):
        create(client, model="new")
    assert provider.paths == []
    provider.script = lambda: json_reply({"id": "store"})  # A call without a model needs no price.
    assert team.client(openai).vector_stores.create(name="notes").id == "store"
