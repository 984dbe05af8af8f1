"""The providers' SDKs, set up as the guide says, through the proxy to the mock provider."""

import base64
import contextlib
import importlib
import json
import os
import struct
import zlib
from pathlib import Path
from urllib.parse import unquote

import boto3
import botocore.config
import botocore.exceptions
import httpx
import pytest
from google import genai

from raftalloc.errors import Overloaded, RateLimited
from raftalloc.integrations.llm import rate_limited
from raftalloc.integrations.proxy.accounts import Account
from raftalloc.security.https import HttpsCertificate
from tests.integrations.llm.support import NO_ROOTS, base_url, create
from tools.support.certificates import Authority
from tools.support.mock_provider.replies import Reply, json_reply, stream_reply

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NOVA = "us.amazon.nova-micro-v1:0"
NOVA_COST = (4000 * 0.035 + 900 * 0.14) / 1e6
ARN = "arn:aws:bedrock:us-east-1:123456789012:"
MESSAGES = [{"role": "user", "content": [{"text": "Hi"}]}]
METADATA = {
    "usage": {"inputTokens": 4000, "outputTokens": 900, "totalTokens": 4900},
    "metrics": {"latencyMs": 1},
}
ANSWER = {"role": "assistant", "content": [{"text": "Hello"}]}
CONVERSED = {"output": {"message": ANSWER}, **METADATA}
CONVERSE_EVENTS = {
    "messageStart": {"role": "assistant"},
    "contentBlockDelta": {"contentBlockIndex": 0, "delta": {"text": "Hello"}},
    "messageStop": {"stopReason": "end_turn"},
    "metadata": METADATA,
}
FLASH = {"model": "gemini-2.5-flash", "contents": "Hi"}
FLASH_COST = (4000 * 0.3 + 900 * 2.5) / 1e6
CANDIDATE = {"content": {"role": "model", "parts": [{"text": "Hello"}]}}
GENERATED = {
    "candidates": [CANDIDATE | {"finishReason": "STOP"}],
    "usageMetadata": {"promptTokenCount": 4000, "candidatesTokenCount": 900},
}
STALLS = [Overloaded("busy"), RateLimited("RATE_LIMITED", "no turn")]
# The proxy sets these for its own connection, and boto3 counts its retries in the last two.
PER_CONNECTION = {"accept-encoding", "connection", "amz-sdk-invocation-id", "amz-sdk-request"}


def aws_frame(kind, event):
    fields = {b":message-type": b"event", b":event-type": kind.encode()}
    headers = b"".join(
        bytes([len(name)]) + name + struct.pack(">BH", 7, len(value)) + value
        for name, value in fields.items()
    )
    payload = json.dumps(event).encode()
    frame = struct.pack(">II", 16 + len(headers) + len(payload), len(headers))
    frame += struct.pack(">I", zlib.crc32(frame)) + headers + payload
    return frame + struct.pack(">I", zlib.crc32(frame))


def use_list_prices(team, manager, source, **models):
    manager.set_prices({}, token_rates={team.name: {"list": source, **models}}, currency="USD")
    team.set_quota(budgets={"cost": "1/30d"})


def fail_once(monkeypatch, errors):
    """Make the proxy's next calls fail with these errors, one each."""
    pending, verify = list(errors), Account.verify

    async def fail_or_verify(account):
        if pending:
            raise pending.pop()
        await verify(account)

    monkeypatch.setattr(Account, "verify", fail_or_verify)


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("tls"), "test").replica("proxy")


@pytest.fixture(autouse=True)
def _isolate(monkeypatch):
    """Keep the SDKs away from the developer's settings, and from any host but the proxy."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "GOOGLE_", "GEMINI_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "unused")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "unused")


@pytest.fixture
def bedrock(request, team, manager, provider, tls, monkeypatch):
    use_list_prices(team, manager, "aws")
    certificate = HttpsCertificate(Path(tls.certificate), Path(tls.key))
    team.serve(certificate=certificate, **getattr(request, "param", {}))
    provider.script = lambda: json_reply(CONVERSED)
    monkeypatch.setenv("AWS_BEARER_TOKEN_BEDROCK", team.token.secret)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tls.ca))
    client = boto3.Session().client(
        "bedrock-runtime",
        endpoint_url=team.url.replace("http:", "https:"),
        region_name="us-east-1",
        # This mode retries by an error's type, where the default also goes by its status.
        config=botocore.config.Config(retries={"mode": "standard"}),
    )
    with contextlib.closing(client):
        yield client


@pytest.fixture
def gemini(request, team, manager, provider):
    use_list_prices(team, manager, "google")
    provider.script = lambda: json_reply(GENERATED)
    options = {
        "base_url": team.url,
        "retry_options": {"attempts": 3, "initial_delay": 0.001, "max_delay": 0.001},
        "client_args": {"verify": NO_ROOTS},
        "async_client_args": {"verify": NO_ROOTS, "ssl": NO_ROOTS},
    }
    key = team.token.secret
    with httpx.Client(verify=NO_ROOTS) as http:
        if getattr(request, "param", "") == "wrapper":
            limiter = manager.rate_limiter(team.name, agent_type=team.name)
            options |= {"base_url": provider.url, "httpx_client": rate_limited(http, limiter)}
            key = provider.key
        with genai.Client(api_key=key, http_options=options) as client:
            yield client


def test_boto3_is_billed_for_a_model_id_an_arn_and_a_stream(bedrock, team, manager, provider):
    profile = f"{ARN}application-inference-profile/a1b2c3d4e5f6"
    use_list_prices(team, manager, "aws", **{profile: {"input_tokens": f"1 from aws:{NOVA}"}})
    for model in NOVA, f"{ARN}inference-profile/{NOVA}", profile:
        assert bedrock.converse(modelId=model, messages=MESSAGES)["output"] == CONVERSED["output"]
    frames = [aws_frame(*each) for each in CONVERSE_EVENTS.items()]
    provider.script = lambda: Reply(
        200, frames, {"content-type": "application/vnd.amazon.eventstream"}
    )
    events = bedrock.converse_stream(modelId=NOVA, messages=MESSAGES)["stream"]
    assert list(events) == [{kind: event} for kind, event in CONVERSE_EVENTS.items()]
    team.expect_cost(4 * NOVA_COST)


def test_a_price_that_names_an_arn_applies(bedrock, team, manager):
    profile = f"{ARN}inference-profile/{NOVA}"
    use_list_prices(team, manager, "aws", **{profile: {"input_tokens": 2, "output_tokens": 10}})
    bedrock.converse(modelId=profile, messages=MESSAGES)
    team.expect_cost((4000 * 2 + 900 * 10) / 1e6)


@pytest.mark.parametrize("bedrock", [{"wait": 7200}], indirect=True)
def test_boto3_is_throttled_before_its_read_timeout(bedrock, team):
    bedrock.meta.events.register_first("needs-retry.bedrock-runtime", lambda **_: False)
    team.set_limit(requests="1/hour")
    bedrock.converse(modelId=NOVA, messages=MESSAGES)
    with pytest.raises(bedrock.exceptions.ThrottlingException, match="RATE_LIMITED"):
        bedrock.converse(modelId=NOVA, messages=MESSAGES)


def test_boto3_shows_a_spent_budget_and_does_not_retry(bedrock, team, manager):
    manager.adjust_spending(team.name, "cost", 1, reason="spent")
    for call in bedrock.converse, bedrock.converse_stream:
        with pytest.raises(botocore.exceptions.ClientError) as caught:
            call(modelId=NOVA, messages=MESSAGES)
        response = caught.value.response
        assert response["Error"]["Code"] == "BUDGET_EXCEEDED"
        assert f"quota {team.name}" in response["Error"]["Message"]
        assert response["ResponseMetadata"]["RetryAttempts"] == 0


def test_boto3_retries_a_stall(bedrock, monkeypatch):
    fail_once(monkeypatch, STALLS)
    response = bedrock.converse(modelId=NOVA, messages=MESSAGES)
    assert response["ResponseMetadata"]["RetryAttempts"] == len(STALLS)


def test_google_genai_is_billed_for_a_call_and_a_stream(gemini, team, provider):
    assert gemini.models.generate_content(**FLASH).text == "Hello"
    provider.script = lambda: stream_reply([{"candidates": [CANDIDATE]}, GENERATED])
    assert [each.text for each in gemini.models.generate_content_stream(**FLASH)] == ["Hello"] * 2
    team.expect_cost(2 * FLASH_COST)


def test_google_genai_shows_a_spent_budget_and_does_not_retry(gemini, team, manager):
    manager.adjust_spending(team.name, "cost", 1, reason="spent")
    for call in gemini.models.generate_content, gemini.models.generate_content_stream:
        with pytest.raises(genai.errors.ClientError) as caught:
            list(call(**FLASH))
        assert caught.value.status == "FAILED_PRECONDITION"
        assert caught.value.message.startswith("raftalloc BUDGET_EXCEEDED: ")
    assert team.server.sample().responses[team.name, 400, "BUDGET_EXCEEDED"] == 2


def test_google_genai_retries_a_stall(gemini, monkeypatch):
    fail_once(monkeypatch, STALLS)
    assert gemini.models.generate_content(**FLASH).text == "Hello"


def test_boto3_is_billed_for_invoking_a_model(bedrock, team, provider):
    call = {"modelId": NOVA, "body": json.dumps({"messages": MESSAGES})}
    assert json.load(bedrock.invoke_model(**call)["body"]) == CONVERSED
    last = {"amazon-bedrock-invocationMetrics": {"inputTokenCount": 4000, "outputTokenCount": 900}}
    chunks = [json.dumps(each).encode() for each in ({"generation": "Hello"}, last)]
    frames = [aws_frame("chunk", {"bytes": base64.b64encode(each).decode()}) for each in chunks]
    provider.script = lambda: Reply(
        200, frames, {"content-type": "application/vnd.amazon.eventstream"}
    )
    events = bedrock.invoke_model_with_response_stream(**call)["body"]
    assert [each["chunk"]["bytes"] for each in events] == chunks
    team.expect_cost(2 * NOVA_COST)


@pytest.mark.parametrize("gemini", ["proxy", "wrapper"], indirect=True)
def test_google_genais_quickstart_is_billed_until_the_budget_is_spent(
    gemini, team, manager, provider
):
    call = {"model": FLASH["model"], "input": "Hi"}
    text = {"type": "text", "text": "Hello"}
    usage = {"total_input_tokens": 4000, "total_output_tokens": 600, "total_thought_tokens": 300}
    done = {"id": "v1_1", "status": "completed", "usage": usage | {"total_tokens": 4900}}
    provider.script = lambda: json_reply(
        done | {"steps": [{"type": "model_output", "content": [text]}]}
    )
    assert gemini.interactions.create(**call).output_text == "Hello"
    events = [
        {
            "event_type": "interaction.created",
            "interaction": {"id": "v1_1", "status": "in_progress"},
        },
        {"event_type": "step.delta", "index": 0, "delta": text},
        {"event_type": "interaction.completed", "interaction": done},
    ]
    provider.script = lambda: stream_reply([*events, "[DONE]"])
    stream = gemini.interactions.create(**call, previous_interaction_id="v1_1", stream=True)
    assert [each.event_type for each in stream] == [each["event_type"] for each in events]
    team.expect_cost(2 * FLASH_COST)
    manager.adjust_spending(team.name, "cost", 1, reason="spent")
    with pytest.raises(Exception, match="BUDGET_EXCEEDED"):
        gemini.interactions.create(model="gemini-3.5-flash", input="Hi")


@pytest.mark.parametrize("gemini", ["wrapper"], indirect=True)
def test_a_background_interaction_is_billed_when_it_is_retrieved(
    gemini, team, provider, monkeypatch
):
    provider.script = lambda: json_reply({"id": "v1_1", "status": "in_progress"})
    started = gemini.interactions.create(model=FLASH["model"], input="Hi", background=True)
    usage = {"total_input_tokens": 4000, "total_output_tokens": 900}
    done = httpx.Response(200, json={"id": "v1_1", "status": "completed", "usage": usage})
    # The mock provider does not store interactions.
    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", lambda *_: done)
    gemini.interactions.get(started.id)
    team.expect_cost(FLASH_COST)


def changed_headers(provider, call, direct, proxied):
    """Make a call with both clients. Check the target and body, and return the headers that differ."""
    call(direct)
    target, headers, body = provider.last_request
    call(proxied)
    proxied_target, proxied_headers, proxied_body = provider.last_request
    assert unquote(proxied_target) == unquote(target)
    assert proxied_body == body
    changed = {name.lower() for name in headers if proxied_headers[name] != headers[name]}
    return changed - PER_CONNECTION


@pytest.mark.parametrize("operation", ["InvokeModel", "InvokeModelWithResponseStream"])
def test_boto3_loses_only_the_header_that_chooses_the_payer(bedrock, provider, operation):
    shape = bedrock.meta.service_model.operation_model(operation).input_shape
    arguments = {
        name: member.enum[0] if member.enum else "abc123" * 5
        for name, member in shape.members.items()
        if member.serialization.get("location") == "header"
    }
    assert {"guardrailIdentifier", "guardrailVersion", "trace", "serviceTier"} <= arguments.keys()
    arguments |= {"modelId": NOVA, "contentType": "application/json", "body": "{}"}
    sent = []
    bedrock.meta.events.register("before-send", lambda request, **_: sent.append(request))
    getattr(bedrock, botocore.xform_name(operation))(**arguments)["body"].close()
    _, received, body = provider.last_request
    direct = httpx.Headers(dict(sent[0].headers))
    changed = {name for name in direct if received[name] != direct[name]}
    assert changed - PER_CONNECTION == {"authorization", "x-amzn-bedrock-projectidentifier"}
    assert "x-amzn-bedrock-projectidentifier" not in received
    assert body == b"{}"


@pytest.mark.parametrize(
    ("name", "settings", "arguments", "dropped"),
    [
        (
            "openai",
            {"organization": "o", "project": "p"},
            {},
            {"openai-organization", "openai-project"},
        ),
        (
            "anthropic",
            {},
            {"workspace_id": "w", "user_profile_id": "u"},
            {"anthropic-workspace-id"},
        ),
    ],
)
def test_sdk_loses_only_the_headers_that_choose_the_payer(
    team, provider, name, settings, arguments, dropped
):
    sdk = importlib.import_module(name)
    proxied = team.client(sdk, **settings)
    direct = proxied.with_options(base_url=base_url(sdk, provider.url), api_key=provider.key)
    changed = changed_headers(provider, lambda each: create(each, **arguments), direct, proxied)
    assert changed == dropped


def test_google_genai_loses_only_the_header_that_chooses_the_payer(gemini, provider):
    headers = {"x-goog-user-project": "other"}
    config = {"http_options": {"headers": headers, "timeout": 90_000}}

    def generate(client):
        client.models.generate_content(**FLASH, config=config)

    def interact(client):
        provider.script = lambda: json_reply({"id": "v1_1", "status": "completed"})
        client.interactions.create(model=FLASH["model"], input="Hi", extra_headers=headers)

    with genai.Client(api_key=provider.key, http_options={"base_url": provider.url}) as direct:
        for call in generate, interact:
            assert changed_headers(provider, call, direct, gemini) == set(headers)


def test_google_genai_raises_a_long_delay_instead_of_sleeping(gemini, team):
    team.set_limit(requests="1/day")
    gemini.models.generate_content(**FLASH)
    with pytest.raises(Exception, match=r"Please retry in 86\d{3}s"):
        gemini.interactions.create(model=FLASH["model"], input="Hi")


@pytest.mark.parametrize(("tier", "estimated"), [("default", 0), ("priority", NOVA_COST)])
def test_the_tier_of_an_invoked_model_is_billed_as_for_converse(
    bedrock, team, provider, tier, estimated
):
    provider.script = lambda: json_reply(CONVERSED | {"serviceTier": {"type": tier}})
    bedrock.converse(modelId=NOVA, messages=MESSAGES)
    provider.script = lambda: json_reply(CONVERSED, 200, {"X-Amzn-Bedrock-Service-Tier": tier})
    bedrock.invoke_model(modelId=NOVA, body=json.dumps({"messages": MESSAGES}))["body"].read()
    team.expect_cost(2 * (NOVA_COST - estimated), 2 * estimated)
