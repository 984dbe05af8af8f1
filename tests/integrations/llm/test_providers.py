"""The table of provider rules: who is recognized, how tokens count, and what errors mean."""

import json

import pytest

from raftalloc import ErrorScope, TokenUsage
from raftalloc.client.throttle.pricing.list_prices import list_prices
from raftalloc.integrations.llm import providers
from raftalloc.integrations.llm.call import NetworkErrors
from raftalloc.integrations.llm.meter import Meter
from raftalloc.integrations.llm.outcomes import classify, rejects_key
from raftalloc.integrations.llm.providers import BEDROCK, GEMINI, OPENAI, find_provider
from tests.integrations.llm.support import words

CHAT = "/v1/chat/completions"
GENERATE = "/v1beta/models/gemini-2.5-flash:generateContent"
CONVERSE = "/model/us.amazon.nova-micro-v1:0/converse"
DEPLOYMENT = "/openai/deployments/prod/chat/completions"
BEDROCK_HOST = "bedrock-runtime.us-east-1.amazonaws.com"
FREE_MODELS_LIMIT = "Rate limit exceeded: free-models-per-min"


def plan(host, path, model="large", **options):
    body = {"model": model, "prompt": words(100), "max_tokens": 5000}
    return Meter(NetworkErrors(), **options).plan_body(path, body, host)


@pytest.mark.parametrize(
    ("host", "path", "name"),
    [
        ("api.openai.com", CHAT, "OPENAI"),
        ("eu.api.openai.com", "/v1/threads/1/messages", "OPENAI"),
        ("api.openai.com.example", CHAT, "OPENAI_COMPATIBLE"),
        ("team.openai.azure.com", "/models/chat/completions", "AZURE"),
        ("gateway", DEPLOYMENT, "AZURE"),
        ("api.anthropic.com", CHAT, "ANTHROPIC"),
        ("gateway", "/v1/publishers/anthropic/models/opus:rawPredict", "ANTHROPIC"),
        ("team.services.ai.azure.com", "/anthropic/v1/messages", "ANTHROPIC"),
        ("gateway", "/anthropic/v1/messages", "ANTHROPIC_COMPATIBLE"),
        ("generativelanguage.googleapis.com", "/v1/models", "GEMINI"),
        ("gateway", "/v1beta/openai/chat/completions", "GEMINI"),
        ("gateway", "/v1/models/gemini:streamGenerateContent", "GEMINI"),
        (BEDROCK_HOST, "/openai/v1/chat/completions", "BEDROCK"),
        ("gateway", "/model/arn:aws:bedrock:r:1:inference-profile/m/converse-stream", "BEDROCK"),
        ("openrouter.ai", "/api/v1/messages", "OPENROUTER"),
    ],
)
def test_a_provider_is_recognized_by_its_host_or_path(host, path, name):
    assert find_provider(host, path) is getattr(providers, name)


@pytest.mark.parametrize(
    ("host", "path", "options", "admitted", "settled"),
    [
        ("api.openai.com", CHAT, {}, 5100, 5000),
        ("gateway", CHAT, {}, 5100, 107),
        ("gateway", CHAT, {"count_max_tokens": True}, 5100, 5000),
        ("api.groq.com", f"/openai{CHAT}", {}, 5100, 107),
        ("team.openai.azure.com", f"/openai{CHAT}", {}, 5100, 5100),
        ("gateway", DEPLOYMENT, {}, 5100, 5100),
        ("api.anthropic.com", "/v1/messages", {}, 101, 77),
        ("api.anthropic.com", "/v1/messages", {"model": "claude-3-5-haiku"}, 101, 107),
        ("gateway", GENERATE, {}, 100, 100),
        ("gateway", GENERATE, {"count_max_tokens": True}, 5100, 5000),
        ("gateway", CONVERSE, {}, 5100, 77),
        ("gateway", CONVERSE, {"count_max_tokens": False}, 101, 77),
        ("openrouter.ai", CHAT, {}, 101, 107),
    ],
)
def test_tokens_count_as_the_provider_counts_them(host, path, options, admitted, settled):
    planned = plan(host, path, **options)
    assert planned.counting.on_admission(planned.estimate, 0).tokens == admitted
    usage = TokenUsage(input=70, cache_read=30, output=7)
    assert planned.counting.on_settlement(usage).tokens == settled


@pytest.mark.parametrize(
    ("model", "weight"),
    [
        ("anthropic.claude-3-7-sonnet-20250219-v1:0", 5),
        ("us.anthropic.claude-sonnet-4-20250514-v1:0", 5),
        ("arn:aws:bedrock:r:1:inference-profile/eu.anthropic.claude-haiku-4-5-20251001-v1:0", 5),
        ("global.anthropic.claude-opus-4-8-v1:0", 15),
        ("global.anthropic.claude-sonnet-5-v1:0", 10),
        ("global.anthropic.claude-opus-5-5", 10),
        ("global.openai.gpt-5.6-sol", 10),
        ("openai.gpt-oss-120b-1:0", 1),
    ],
)
def test_bedrock_applies_its_burndown_rate_only_to_generated_output(model, weight):
    planned = plan(BEDROCK_HOST, f"/model/{model}/converse", model="")
    assert planned.counting.on_admission(planned.estimate, 0).tokens == 5100
    assert planned.counting.on_settlement(TokenUsage(input=70, output=7)).tokens == 70 + 7 * weight


@pytest.mark.parametrize(
    ("host", "path", "model", "error", "scope"),
    [
        ("api.openai.com", CHAT, "large", {}, "MODEL"),
        ("api.openai.com", "/v1/files", "", {}, "LIMIT"),
        ("api.anthropic.com", "/v1/messages", "large", {}, "MODEL"),
        ("team.openai.azure.com", "/openai/v1/responses", "prod", {}, "MODEL"),
        ("gateway", "/v1/publishers/mistralai/models/large:rawPredict", "", {}, "MODEL"),
        (
            "gateway",
            CHAT,
            "a/large:free",
            {"metadata": {"raw": "a/large:free is limited"}},
            "MODEL",
        ),
        ("gateway", CHAT, "large", {"metadata": {"raw": "this key is limited"}}, "LIMIT"),
        ("gateway", "/v1/messages", "large", {}, "LIMIT"),
        ("team.services.ai.azure.com", "/anthropic/v1/messages", "prod", {}, "MODEL"),
        ("openrouter.ai", CHAT, "a/large:free", {"message": FREE_MODELS_LIMIT}, "LIMIT"),
        ("openrouter.ai", CHAT, "a/large:free", {"message": "Demand for a/large:free"}, "MODEL"),
        ("openrouter.ai", CHAT, "a/large:nitro", {"metadata": {"raw": "a/large is busy"}}, "MODEL"),
    ],
)
def test_a_429_covers_a_model_or_the_whole_limit(host, path, model, error, scope):
    planned = plan(host, path, model)
    feedback = classify(429, error, {}, planned.model, limits_per_model=planned.limits_per_model)
    assert feedback.scope is ErrorScope[scope]


@pytest.mark.parametrize(
    ("provider", "status", "body", "is_rejected"),
    [
        (OPENAI, 401, None, True),
        (OPENAI, 403, {"error": {"message": "Authentication failed for this model"}}, False),
        (GEMINI, 400, {"error": {"details": [{}, {"reason": "API_KEY_INVALID"}]}}, True),
        (GEMINI, 400, [{"error": {"message": "Please pass a valid API key"}}], True),
        (GEMINI, 403, {"error": {"message": "Your API key was reported as leaked."}}, True),
        (GEMINI, 400, {"error": {"message": "Unknown name 'API key not valid'"}}, False),
        (GEMINI, 403, {"error": {"message": "You do not have permission to read the File"}}, False),
        (GEMINI, 400, {"error": {"message": 5, "details": [1, {"reason": []}]}}, False),
        (BEDROCK, 403, {"Message": "Bearer Token has expired"}, True),
        (BEDROCK, 403, {"message": "The security token included in the request is invalid."}, True),
        (
            BEDROCK,
            403,
            {"message": "You don't have access to the model with the specified ID."},
            False,
        ),
        (
            BEDROCK,
            403,
            {"Message": "User: u is not authorized to perform: bedrock:InvokeModel"},
            False,
        ),
        (BEDROCK, 500, {"message": "Authentication failed"}, False),
        (BEDROCK, 403, "<html>", False),
    ],
)
def test_only_an_error_about_the_key_rejects_it(provider, status, body, is_rejected):
    assert rejects_key(provider, status, {}, json.dumps(body).encode()) is is_rejected


def test_bedrocks_error_type_can_reject_the_key():
    assert rejects_key(BEDROCK, 403, {"x-amzn-errortype": "InvalidClientTokenId:http://a/"}, b"")


@pytest.mark.parametrize(
    ("resource", "model"),
    [("inference-profile", "us.anthropic.claude-opus-5"), ("foundation-model", "openai.gpt-5.4")],
)
def test_an_arn_has_the_list_price_of_its_model(resource, model):
    arn = f"arn:aws:bedrock:us-east-1:123456789012:{resource}/{model}"
    prices = list_prices("aws", [arn, model], at_ms=1_800_000_000_000).by_model
    assert prices[arn] == prices[model]


def test_the_wrapper_bills_the_model_in_the_body_and_not_the_deployment():
    assert plan("team.openai.azure.com", DEPLOYMENT, "gpt-4o").model == "gpt-4o"
