"""Spend that a budget cannot count exactly is estimated, marked and logged once."""

import asyncio
import itertools
import os
import subprocess
import sys
from unittest.mock import Mock

import httpx
import openai
import pytest
from google import genai

from raftalloc import SyncResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.integrations.llm import rate_limited
from tests.doc_examples import ROOT, find_example
from tests.integrations.llm.support import NO_ROOTS, eventually, expect_cost, money
from tools.support.mock_provider.replies import json_reply
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

RESEARCH_USAGE = {"input_tokens": 100_000, "output_tokens": 30_000}
RESEARCH_COST = 2.2
HOLD = 3e-6 + 32_768 * 15e-6
ESTIMATE = 3e-6 + 1_024 * 15e-6
GENERATED = {
    "candidates": [{"content": {"parts": [{"text": "Hello"}]}, "finishReason": "STOP"}],
    "usageMetadata": {"promptTokenCount": 4000, "candidatesTokenCount": 900},
}
FLASH_COST = (4000 * 0.3 + 900 * 2.5) / 1e6


def use_list_prices(team, source, budget=5, **prices):
    rates = {team.name: {"list": source, **prices}}
    team.manager.set_prices({}, token_rates=rates, currency="USD")
    team.set_quota(budgets={"cost": f"{budget}/30d"})


def warnings(caplog):
    return [each.message for each in caplog.records if each.name.startswith("raftalloc.integ")]


def expect_budget(team, spent, committed):
    def read():
        (budget,) = team.manager.get_quota_usage(team.name).budgets
        assert budget.available == pytest.approx(max(budget.left - budget.committed, 0))
        return budget.spent, budget.committed

    eventually(read, pytest.approx((float(spent), committed), abs=1e-5))


def serve_research(provider):
    numbers = itertools.count()
    done = {"status": "completed", "usage": RESEARCH_USAGE}
    provider.script = lambda: json_reply({"id": f"resp_{next(numbers)}", "status": "queued"})
    provider.retrieve = lambda path: json_reply(done | {"id": path.rpartition("/")[2]})


def start_research(client):
    return client.responses.create(model="o3-deep-research", input="Why?", background=True).id


def test_jobs_that_are_collected_in_turn_stop_within_one_job_of_the_budget(team, provider):
    use_list_prices(team, "openai")
    serve_research(provider)
    client = team.client(openai)
    for _ in range(2):
        client.responses.retrieve(start_research(client))
    with pytest.raises(openai.BadRequestError, match="BUDGET_EXCEEDED"):
        start_research(client)
    expect_cost(team, 2 * RESEARCH_COST)


def test_jobs_that_start_together_are_billed_once_and_teach_the_next_estimate(team, provider):
    use_list_prices(team, "openai", budget=100)
    serve_research(provider)
    client = team.client(openai)
    for job_id in [start_research(client) for _ in range(5)] * 2:
        client.responses.retrieve(job_id)
    start_research(client)
    # The last job holds the input of the others, and twice their output.
    eventually(lambda: team.cost().estimated > 0 and team.cost().total > 5 * RESEARCH_COST)
    estimate = team.cost().estimated
    expect_cost(team, 5 * RESEARCH_COST, estimated=estimate)
    hold = RESEARCH_COST + 30_000 * 40e-6
    expect_budget(team, 5 * RESEARCH_COST + estimate, committed=hold - estimate)


def test_jobs_are_billed_their_estimate_and_commit_their_hold_until_retrieved(team, provider):
    team.set_quota(budgets={"cost": "1.2/30d"})
    client = team.client(openai)
    job = {"model": "mock", "input": "Why?", "background": True}
    ids = [client.responses.create(**job).id for _ in range(3)]
    with pytest.raises(openai.BadRequestError, match=r"BUDGET_EXCEEDED.*committed"):
        client.responses.create(**job)
    expect_cost(team, 0, estimated=3 * ESTIMATE)
    expect_budget(team, 3 * ESTIMATE, committed=3 * (HOLD - ESTIMATE))
    for job_id in ids:
        client.responses.retrieve(job_id)
    expect_cost(team, provider.bill())
    expect_budget(team, provider.bill(), committed=0)


def test_job_that_is_cancelled_without_usage_gives_up_its_hold(team, provider):
    team.set_quota(budgets={"cost": "1.2/30d"})
    client = team.client(openai)
    job = client.responses.create(model="mock", input="Why?", background=True)
    provider.retrieve = lambda _: json_reply({"id": job.id, "status": "in_progress"})
    client.responses.retrieve(job.id)
    expect_budget(team, ESTIMATE, committed=HOLD - ESTIMATE)
    provider.script = lambda: json_reply({"id": job.id, "status": "cancelled"})
    client.responses.cancel(job.id, extra_body={"id": job.id})
    expect_budget(team, ESTIMATE, committed=0)


def test_background_jobs_do_not_raise_the_estimate_of_other_calls(team, provider):
    use_list_prices(team, "openai", budget=3)
    serve_research(provider)
    client = team.client(openai)
    client.responses.retrieve(start_research(client))
    assert client.responses.create(model="o3-deep-research", input="Hi").id


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/agents/sessions", {"agent_id": "agent_1"}),
        ("/v1/batches", {"input_file_id": "file_1"}),
        ("/v1/audio/speech", {"model": "tts-1", "input": "Hello", "voice": "alloy"}),
        ("/v1/videos", {"model": "sora-2", "prompt": "A cat"}),
        ("/v1/fine_tuning/jobs", {"model": "gpt-4o-mini", "training_file": "file_1"}),
    ],
)
@pytest.mark.parametrize("is_listed", [True, False], ids=["list", "flat"])
def test_unmetered_calls_at_a_price_of_zero_are_not_called_exact(
    team, provider, caplog, path, body, is_listed
):
    use_list_prices(team, "openai", requests=0)
    if not is_listed:
        prices = {"input_tokens": 3, "output_tokens": 15, "requests": 0}
        team.manager.set_prices({}, token_rates={team.name: prices})
    provider.script = lambda: json_reply({"id": "job_1"})
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    with rate_limited(httpx.Client(verify=NO_ROOTS), limiter) as client:
        for _ in range(3):
            assert client.post(provider.url + path, json=body).is_success
    eventually(
        lambda: [(each.detail, each.amount) for each in team.cost().unpriced], [("unmetered", 3)]
    )
    assert len(warnings(caplog)) == 1


def test_unmetered_call_that_was_not_sent_is_free(team):
    attempts = Mock(side_effect=[httpx.ConnectError("refused"), httpx.Response(200, json={})])
    use_list_prices(team, "openai", requests=0)
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    client = rate_limited(httpx.Client(transport=httpx.MockTransport(attempts)), limiter)
    with pytest.raises(httpx.ConnectError):
        client.post("http://provider.test/v1/batches", json={})
    client.post("http://provider.test/v1/batches", json={})
    eventually(lambda: [each.amount for each in team.cost().unpriced], [1])


def test_api_that_is_priced_only_by_the_request_stays_exact(team, provider, caplog):
    team.manager.set_prices({}, token_rates={team.name: {"requests": 5_000}})
    team.set_quota(budgets={"cost": "5/30d"})
    provider.script = lambda: json_reply({"results": []})
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    with rate_limited(httpx.Client(verify=NO_ROOTS), limiter) as client:
        client.post(f"{provider.url}/search", json={"query": "raft"})
    expect_cost(team, 0.005)
    assert not warnings(caplog)


def test_remedy_for_a_tools_fee_says_what_else_it_admits(team):
    use_list_prices(team, "openai")
    tools = [{"type": "code_interpreter", "container": {"type": "auto"}}]
    with pytest.raises(openai.BadRequestError, match="also admits batches"):
        team.client(openai).responses.create(model="gpt-4o", input="Hi", tools=tools)


@pytest.mark.parametrize(
    "model",
    [
        "gemini-2.5-flash",
        "projects/p/locations/us-central1/publishers/google/models/gemini-2.5-flash",
    ],
)
def test_gemini_can_create_a_cache_under_a_cost_budget(team, provider, model):
    use_list_prices(team, "google")
    created = {"name": "cachedContents/1", "usageMetadata": {"totalTokenCount": 50_000}}
    provider.script = lambda: json_reply(created)
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    with rate_limited(httpx.Client(verify=NO_ROOTS), limiter) as http:
        if "/" in model:  # The SDK's Vertex AI mode would look for credentials.
            body = {"model": model, "contents": [{"parts": [{"text": "abc " * 50_000}]}]}
            http.post(f"{provider.url}/v1/cachedContents", json=body).raise_for_status()
        else:
            options = {"base_url": provider.url, "httpx_client": http}
            client = genai.Client(api_key="unused", http_options=options)
            client.caches.create(model=model, config={"contents": "abc " * 50_000})
    eventually(lambda: team.cost().total, pytest.approx(50_000 * 0.3e-6, rel=0.2))


@pytest.mark.cluster
def test_guides_google_example_bills_its_sync_and_async_calls(provider, tmp_path):
    provider.script = lambda: json_reply(GENERATED)
    example = find_example(ROOT / "docs/guides/llm.md", "python", "genai.Client")
    cluster = LocalCluster.create(tmp_path / "local", replicas=1, any_ports=True)
    cluster.start()
    try:
        with SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as admin:
            admin.set_rate_limit("google", requests="600/min")
            admin.set_prices({}, token_rates={"google": {"list": "google"}}, currency="USD")
            admin.set_quota("research", {}, budgets={"cost": "5/30d"})
            variables = {
                "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
                "RAFTALLOC_TLS_DIRECTORY": str(tmp_path / "local/certs"),
                "GEMINI_API_KEY": "unused",
                "GOOGLE_GEMINI_BASE_URL": provider.url,
            }
            command = [sys.executable, "-c", example]
            output = subprocess.check_output(command, env=os.environ | variables, text=True)
            assert output.split() == ["Hello", "Hello"]
            eventually(lambda: admin.analyze_cost().total, money(2 * FLASH_COST))
    finally:
        asyncio.run(cluster.stop())
