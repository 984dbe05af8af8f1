"""The provider's key goes in the header that its API needs. No request is sent."""

import pytest
from yarl import URL

from raftalloc.integrations.proxy.headers import find_credential, to_upstream
from raftalloc.integrations.proxy.upstreams import Purpose, Route, Upstream

TOKEN = "t" * 40
BEARER, X_API, GOOGLE, AZURE = "authorization", "x-api-key", "x-goog-api-key", "api-key"
GEMINI_HOST = "generativelanguage.googleapis.com"
GENERATE = "/v1beta/models/gemini-2.5-flash:generateContent"
CHAT = "/v1/chat/completions"
VERTEX = "/v1/projects/p/locations/l/publishers/google/models/m:generateContent"


def key_headers(host, path, used, key="key", scheme="Bearer ", **options):
    upstream = Upstream("api", URL.build(scheme="https", host=host), key=key, **options)
    headers = {used: (scheme if used == BEARER else "") + TOKEN}
    route = Route(upstream, upstream.url, path, Purpose.MODEL)
    sent = to_upstream(headers, route, find_credential(headers))
    return {name: value for name, value in sent if key in value}


@pytest.mark.parametrize(
    ("host", "path", "key", "needed"),
    [
        (GEMINI_HOST, GENERATE, "key", GOOGLE),
        (GEMINI_HOST, "/v1/models", "key", GOOGLE),
        ("gateway.test", GENERATE, "key", GOOGLE),
        ("aiplatform.googleapis.com", VERTEX, "key", GOOGLE),
        (GEMINI_HOST, "/v1beta/openai/chat/completions", "key", BEARER),
        (GEMINI_HOST, "/v1beta/openai/models", "key", BEARER),
        ("aiplatform.googleapis.com", VERTEX, "ya29.key", BEARER),
        ("api.openai.com", CHAT, "key", BEARER),
        ("openrouter.ai", "/api/v1/messages", "key", BEARER),
        ("api.anthropic.com", "/v1/messages", "key", X_API),
        ("api.anthropic.com", "/v1/messages", "sk-ant-oat01-key", BEARER),
        ("api.anthropic.com", CHAT, "key", BEARER),
        ("a.openai.azure.com", "/openai/deployments/d/chat/completions", "key", AZURE),
        ("a.openai.azure.com", "/openai/v1/responses", "eyJkey", BEARER),
        ("bedrock-runtime.us-east-1.amazonaws.com", "/model/m/converse", "key", BEARER),
    ],
)
def test_known_api_gets_its_own_header_whichever_had_the_token(host, path, key, needed):
    for used in (BEARER, X_API, GOOGLE, AZURE):
        expected = f"Bearer {key}" if needed == BEARER else key
        assert key_headers(host, path, used, key) == {needed: expected}


@pytest.mark.parametrize(
    ("path", "used", "sent"),
    [
        (CHAT, BEARER, [BEARER]),
        (CHAT, X_API, [X_API, BEARER]),
        ("/v1/messages", X_API, [X_API]),
        ("/v1/messages", BEARER, [BEARER]),
        (GENERATE, GOOGLE, [GOOGLE]),
        ("/openai/v1/responses", AZURE, [AZURE]),
        ("/openai/deployments/d/chat/completions", BEARER, [BEARER]),
    ],
)
def test_unknown_host_also_gets_the_header_of_the_caller(path, used, sent):
    assert list(key_headers("gateway.test", path, used)) == sent


@pytest.mark.parametrize(
    ("path", "used", "sent"),
    [
        ("/anthropic/v1/messages", AZURE, X_API),
        ("/anthropic/v1/messages", BEARER, BEARER),
        ("/models/chat/completions", AZURE, AZURE),
        ("/models/chat/completions", BEARER, BEARER),
    ],
)
def test_foundry_gets_a_bearer_token_or_the_header_of_its_api(path, used, sent):
    assert list(key_headers("a.services.ai.azure.com", path, used)) == [sent]


def test_option_and_other_apis_keep_their_header():
    assert key_headers(GEMINI_HOST, GENERATE, GOOGLE, key_header=BEARER) == {BEARER: "Bearer key"}
    other = key_headers("chat.test", "/messages", BEARER, scheme="Bot ", is_llm=False)
    assert other == {BEARER: "Bot key"}
    assert key_headers("api.openai.com", CHAT, BEARER, scheme="") == {BEARER: "Bearer key"}
