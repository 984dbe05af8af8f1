"""The wrapper sends no request that can run a model which its quota does not allow."""

import importlib
import time

import httpx
import pytest

from raftalloc import SyncRateLimiter
from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.throttle import driver
from raftalloc.client.throttle.state import LimiterState
from raftalloc.integrations.llm import Tokens, allowed_models, meter, rate_limited
from raftalloc.integrations.llm.call import NetworkErrors
from tests.integrations.llm.support import NO_ROOTS, PROMPT, create, expect_cost

CHAT = "/v1/chat/completions"
UNKNOWN = ("",)
HI = {"input": "Hi"}
AZURE = "/openai/deployments/{}/chat/completions"


@pytest.mark.parametrize(
    ("path", "body", "models"),
    [
        (CHAT, PROMPT | {"models": ["b", "c"]}, ("mock", "b", "c")),
        (CHAT, {"models": ["b"], "messages": []}, ("b",)),
        ("/v1/messages", PROMPT | {"fallbacks": [{"model": "b"}]}, ("mock", "b")),
        ("/v1/messages", PROMPT | {"fallbacks": "default"}, ("mock", "")),
        ("/v1/messages", PROMPT | {"tools": [{"type": "advisor_20260301", "model": "b"}]}, ("mock", "b")),
        (CHAT, PROMPT | {"tools": [{"type": "openrouter:advisor", "parameters": {"model": "b"}}]}, ("mock", "b")),
        (CHAT, PROMPT | {"tools": [{"type": "function", "parameters": {"model": "b"}}]}, ("mock",)),
        ("/v1/responses", PROMPT | {"tools": [{"type": "image_generation", "model": "b"}]}, ("mock", "b")),
        ("/v1/responses", PROMPT | {"tools": [{"type": "image_generation"}]}, ("mock", "")),
        (AZURE.format("prod"), PROMPT, ("prod",)),
        ("/v1beta/models/gemini:generateContent", {"model": "b", "contents": []}, ("gemini",)),
        ("/v1/embeddings", HI | {"model": "small"}, ("small",)),
        ("/v1/embeddings", HI, UNKNOWN),
        ("/v1/responses", {"prompt": {"id": "stored"}}, UNKNOWN),
        ("/v1/batches", {"input_file_id": "f", "model": "mock"}, UNKNOWN),
        ("/v1/messages/batches", {"requests": []}, UNKNOWN),
        ("/v1beta/models/gemini:batchGenerateContent", {}, UNKNOWN),
        ("/v1/threads/t/runs", {"assistant_id": "a"}, UNKNOWN),
        ("/v1/images/generations", {"prompt": "a cat"}, UNKNOWN),
        (CHAT, PROMPT | {"models": ["b"] * 100}, UNKNOWN),
        ("/v1/files", {}, ()),
        ("/v1/moderations", HI, ()),
        ("/search", {"query": "x", "models": ["sedan"]}, ()),
        ("/channels/1/messages", {"content": "Hi"}, ()),
        ("/payroll/batches", {}, ()),
        ("/v1/cars", {"model": "Civic"}, ()),
        ("/v1/messages", {"to": "1", "text": "Hi"}, ()),
        ("/repos/o/r/deployments/1/statuses", {"state": "success"}, ()),
        ("/v2/rerank", {"model": "b", "query": "x"}, ("b",)),
        ("/gateway/v1/audio/transcriptions", {"model": "b"}, ("b",)),
    ],
)  # fmt: skip
def test_plan_has_every_model_of_a_request(path, body, models):
    assert meter.Meter(NetworkErrors()).plan_body(path, body, "example.com").models == models


def test_any_paid_call_to_a_provider_without_a_model_is_marked():
    plan = meter.Meter(NetworkErrors()).plan_body("/v1/sessions", {}, "api.anthropic.com")
    assert plan.models == UNKNOWN


def test_upload_keeps_its_model_under_a_custom_estimator():
    own = meter.Meter(NetworkErrors(), estimate=lambda _path, _body: Tokens(1, 1))
    assert own.plan("POST", "/v1/audio/transcriptions", {"model": "a"}).models == ("a",)


@pytest.fixture
def http(team):
    limiter = team.manager.rate_limiter(team.name, agent_type=team.name)
    with rate_limited(httpx.Client(base_url=team.url, verify=NO_ROOTS), limiter) as client:
        yield client


@pytest.mark.slow
@pytest.mark.parametrize("name", ["openai", "anthropic"])
def test_sdk_gets_403_and_the_provider_no_call(team, provider, name):
    sdk = importlib.import_module(name)
    team.set_quota(models="mock*,other", budgets={"cost": "100/month"})
    client = team.client(sdk)
    for options in ({"model": "dear"}, {"extra_body": {"models": ["mock", "dear"]}}):
        with pytest.raises(sdk.PermissionDeniedError, match=r"MODEL_NOT_ALLOWED.*mock\*, other"):
            create(client, **options)
    assert provider.paths == []
    expect_cost(team, 0)
    create(client)
    assert len(provider.paths) == 1


@pytest.mark.parametrize("body", [PROMPT | {"model": "dear"}, PROMPT | {"models": ["dear"]}])
def test_change_of_the_list_reaches_a_busy_client(team, http, provider, body):
    for models, status in (("any", 200), ("mock", 403), ("mock,dear", 200)):
        team.set_quota(models=models)
        deadline = time.perf_counter() + 5
        while http.post(CHAT, json=body).status_code != status:
            assert time.perf_counter() < deadline
            time.sleep(0.02)
        calls = len(provider.paths)
        assert {http.post(CHAT, json=body).status_code for _ in range(5)} == {status}
        assert len(provider.paths) - calls == (5 if status == 200 else 0)


def test_calls_that_run_no_model_pass_and_a_batch_does_not(team, http, provider):
    team.set_quota(models="other")
    http.get("/v1/models")
    http.post("/v1/messages/count_tokens", json=PROMPT)
    assert http.post("/search", json={"query": "x"}).status_code != 403
    assert provider.paths[-2:] == ["/v1/messages/count_tokens", "/search"]
    assert http.post("/v1/batches", json={"input_file_id": "f"}).status_code == 403
    assert provider.paths[-1] == "/search"


def test_other_api_is_not_refused_for_a_field_called_model(team, http, provider):
    team.set_quota(models="other")
    for path in ("/v1/cars", "/repos/o/r/deployments/1/statuses"):
        http.post(path, json={"model": "Civic"})
        assert provider.paths[-1:] == [path]


@pytest.mark.slow
def test_batch_is_refused_behind_the_prefix_of_a_gateway(team, provider):
    sdk = importlib.import_module("anthropic")
    team.set_quota(models="mock")
    team.url += "/gateway"
    with pytest.raises(sdk.PermissionDeniedError, match="MODEL_NOT_ALLOWED"):
        team.client(sdk).messages.batches.create(requests=[])
    assert provider.paths == []


def test_deployment_decides_under_a_list(team, http):
    assert http.post(AZURE.format("prod"), json=PROMPT).status_code == 200
    team.set_quota(models="prod")
    time.sleep(1)  # The cached permits expire.
    assert http.post(AZURE.format("prod"), json=PROMPT).status_code == 200
    assert http.post(AZURE.format("dear"), json=PROMPT | {"model": "prod"}).status_code == 403


def test_call_without_a_list_is_not_checked(http, monkeypatch):
    monkeypatch.delattr(allowed_models, "find_rejection")
    monkeypatch.delattr(meter, "find_rejection")
    assert http.post(CHAT, json=PROMPT | {"models": ["dear"]}).status_code == 200


def test_cluster_records_the_refusal_of_a_model(team, http):
    team.set_quota(models="mock")
    assert http.post(CHAT, json=PROMPT | {"model": "dear"}).status_code == 403
    request = analytics_pb2.BottlenecksRequest(quota=team.name)
    (found,) = team.manager.run(
        team.manager.asynchronous.client.analytics.bottlenecks(request)
    ).bottlenecks
    assert found.description == f"model dear is not on the list of quota {team.name}"


@pytest.mark.parametrize(("is_in_outage", "asked"), [(False, ["dear", "rare"]), (True, [])])
def test_repeated_refusals_do_not_wait_for_the_cluster(
    team, http, monkeypatch, is_in_outage, asked
):
    team.set_quota(models="mock")
    acquire, models = SyncRateLimiter.acquire, []

    def record(limiter, **arguments):
        models.append(arguments["model"])
        return acquire(limiter, **arguments)

    monkeypatch.setattr(SyncRateLimiter, "acquire", record)
    monkeypatch.setattr(driver, "RECHECK_S", 3600)
    monkeypatch.setattr(LimiterState, "is_in_outage", is_in_outage)
    for model in ("dear", "rare") * 3:
        assert http.post(CHAT, json=PROMPT | {"model": model}).status_code == 403
    assert models == asked
