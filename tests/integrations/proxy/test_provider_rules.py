"""Each provider's limits and errors, through the proxy."""

import pytest

from raftalloc.telemetry.proxy_metrics import ProxyMetrics
from tests.integrations.llm.support import PROMPT, eventually, words
from tools.support.mock_provider.replies import error_reply, json_reply

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

GENERATE = "/v1beta/models/{}:generateContent"
CONVERSE = "/model/{}/converse"
DENIED = {"x-amzn-errortype": "AccessDeniedException"}


@pytest.mark.parametrize(
    ("path", "error"),
    [
        ("/openai/deployments/{}/chat/completions", {"error": {"code": "429"}}),
        ("/api/v1/chat/completions", {"error": {"metadata": {"raw": "maker/busy is limited"}}}),
        (CONVERSE, {"message": "Too many requests, please wait before trying again."}),
        (GENERATE, {"error": {"code": 429, "status": "RESOURCE_EXHAUSTED"}}),
    ],
)
def test_one_models_429_pauses_only_that_model(team, manager, provider, path, error):
    def call(model):
        return team.call(path.format(model), PROMPT | {"model": f"maker/{model}"})

    team.serve(wait=30)
    provider.script = lambda: json_reply(error, 429, {"retry-after": "600"})
    assert call("busy").status == 429
    provider.script = lambda: json_reply({})
    assert "raftalloc RATE_LIMITED" in call("busy").text
    assert call("other").status == 200
    limit = manager.get_rate_limit(team.name)
    assert limit.rate_percent == 100
    assert [stop.rate_percent for stop in limit.stopped] == [50]


@pytest.mark.parametrize(
    ("path", "request_fields", "reply", "counted"),
    [
        (
            GENERATE,
            {"contents": [words(150)], "generationConfig": {"maxOutputTokens": 65_536}},
            {"usageMetadata": {"promptTokenCount": 150, "candidatesTokenCount": 50}},
            150,
        ),
        (
            CONVERSE,
            {"messages": [words(150)], "inferenceConfig": {"maxTokens": 32_000}},
            {"usage": {"inputTokens": 150, "outputTokens": 50}},
            200,
        ),
        (
            CONVERSE.format("us.anthropic.claude-sonnet-4-6"),
            {"messages": [words(150)], "inferenceConfig": {"maxTokens": 32_000}},
            {"usage": {"inputTokens": 150, "outputTokens": 50}},
            400,
        ),
        *(
            (
                "/v1/chat/completions",
                PROMPT | {"max_tokens": limit},
                {"usage": {"prompt_tokens": 20, "completion_tokens": 50}},
                70,
            )
            for limit in (8_192, -1)
        ),
    ],
)
def test_an_unused_output_limit_does_not_drain_the_token_rate(
    team, manager, provider, path, request_fields, reply, counted
):
    def available():
        buckets = manager.get_rate_limit(team.name).buckets
        return next(each.available for each in buckets if each.dimension == "tokens")

    team.set_limit(tokens="1/day", burst={"tokens": 200_000})
    provider.script = lambda: json_reply(reply)
    for _ in range(12):
        assert team.call(path.format("mock"), request_fields).status == 200
    eventually(available, 200_000 - 12 * counted)


@pytest.mark.parametrize(
    ("path", "reply"),
    [
        (GENERATE, error_reply(400, details=[{"reason": "API_KEY_INVALID"}])),
        ("/v1beta/models/{}:countTokens", error_reply(400, message="API key expired.")),
        (CONVERSE, json_reply({"Message": "Authentication failed: Please check."}, 403, DENIED)),
    ],
)
def test_a_rejected_key_is_a_502_that_the_alert_counts(team, provider, path, reply):
    provider.script = lambda: reply
    response = team.call(path.format("mock"))
    assert response.status == 502
    assert "UPSTREAM_UNAUTHENTICATED" in response.text
    metrics = ProxyMetrics([team.name], team.server.sample).render().decode()
    labels = f'code="UPSTREAM_UNAUTHENTICATED",status="502",upstream="{team.name}"'
    assert f"raftalloc_proxy_responses_total{{{labels}}} 1" in metrics


@pytest.mark.parametrize(
    ("path", "reply"),
    [
        (GENERATE, error_reply(400, message="You sent no contents.")),
        (CONVERSE, json_reply({"message": "You don't have access to the model."}, 403, DENIED)),
    ],
)
def test_an_error_about_the_request_or_the_model_reaches_the_caller(team, provider, path, reply):
    provider.script = lambda: reply
    response = team.call(path.format("mock"))
    assert response.status == reply.status
    assert '"You ' in response.text
