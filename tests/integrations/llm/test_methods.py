"""Every method counts against the request rate, and a spent budget leaves earlier work in reach."""

import asyncio

import httpx2
import openai
import pytest

from raftalloc.integrations.llm import rate_limited
from tests.integrations.llm.support import create, eventually, expect_cost, resolve
from tools.support.mock_provider.replies import json_reply

pytestmark = pytest.mark.slow
ANSWERS = httpx2.MockTransport(lambda _: httpx2.Response(200, json={}))


def wrapped(team, kind=httpx2.Client, **options):
    manager = team.manager if kind is httpx2.Client else team.manager.asynchronous
    limiter = manager.rate_limiter(team.name, agent_type=team.name)
    return rate_limited(kind(transport=ANSWERS, base_url="http://api.test", **options), limiter)


@pytest.mark.parametrize("kind", [httpx2.Client, httpx2.AsyncClient])
@pytest.mark.parametrize("path", ["/search", "/v1/files/f1"])
def test_the_sixth_request_of_any_method_is_refused(team, kind, path):
    async def statuses():
        client = wrapped(team, kind, timeout=3)
        methods = ("GET", "PUT", "PATCH", "DELETE", "HEAD", "GET")
        return [(await resolve(client.request(each, path))).status_code for each in methods]

    team.set_limit(requests="5/day")
    assert asyncio.run(statuses()) == [200] * 5 + [429]


def test_a_request_price_applies_to_reads_except_those_of_llm_data(team):
    team.manager.set_prices({}, token_rates={team.name: {"requests": 1_000_000}})
    team.set_quota(budgets={"cost": "2/30d"})
    client = wrapped(team)
    for path in ("/v1/videos/v1", "/v1/models", "/search", "/search"):
        assert client.get(path).is_success
    expect_cost(team, 2)
    assert "BUDGET_EXCEEDED" in client.get("/search").text


def test_an_unpriced_api_is_told_to_set_a_request_price(team):
    team.manager.set_prices({"cpu": 1})
    team.set_quota(budgets={"cost": "2/30d"})
    assert f"price set {team.name}:requests=PRICE" in wrapped(team).get("/search").text


def test_earlier_work_stays_in_reach_when_the_budget_is_spent(team, provider):
    team.set_quota(budgets={f"api_quota.{team.name}": "1/30d"})
    client = team.client(openai)
    job = client.responses.create(model="mock", input="go", background=True)
    eventually(lambda: team.cost().total > 0)
    with pytest.raises(openai.BadRequestError, match="BUDGET_EXCEEDED"):
        create(client)
    assert client.models.list().data
    assert client.responses.retrieve(job.id).status == "completed"
    provider.script = lambda: json_reply({"id": job.id, "status": "cancelled"})
    assert client.responses.cancel(job.id, extra_body={"id": job.id}).status == "cancelled"
    provider.retrieve = lambda _: json_reply({"id": "batch_1"})
    assert client.batches.retrieve("batch_1").id == "batch_1"


def test_llm_data_needs_no_limiter_for_the_empty_model():
    with rate_limited(httpx2.Client(transport=ANSWERS), {}.__getitem__) as client:
        assert client.get("http://api.test/v1/files").is_success
