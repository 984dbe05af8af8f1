"""Real clients through the proxy: their bills, waits and rejections."""

import gzip
import http.client
import itertools
import json
import os
import subprocess
import threading
from pathlib import Path

import anthropic
import openai
import pytest

from raftalloc.integrations.proxy import relay
from tests.integrations.llm.support import PROMPT, cached, create, eventually, user, words
from tests.marks import skip_or_fail
from tools.support.mock_provider.account import PRICES
from tools.support.mock_provider.replies import Reply, error_reply, json_reply, stream_reply
from tools.support.mock_provider.server import REPLY
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
each_sdk = pytest.mark.parametrize("sdk", [openai, anthropic])
STREAM = PROMPT | {"stream": True}
DELTA = {"choices": [{"delta": {"content": words(10)}}]}


def output_of(*command, **options):
    return subprocess.check_output(command, text=True, timeout=WAIT_TIMEOUT_S, **options)


def test_cost_report_equals_the_bill_of_the_python_sdks(team, provider):
    team.set_limit(breaker=False, adaptive=False)
    team.set_quota(budgets={"cost": "500/30d"})
    faults = itertools.cycle([0, 529, 0, 0, 429, 0, 0, 0])
    provider.script = lambda: (
        (status := next(faults)) and error_reply(status, {"retry-after-ms": "1"})
    )
    names = {"X-Raftalloc-Workflow": "audit", "X-Raftalloc-Agent": "reader"}
    gpt, claude, document = (
        team.client(),
        team.client(anthropic, default_headers=names),
        words(40_000),
    )
    assert create(gpt, messages=user(document)).choices[0].message.content == REPLY
    chunks = create(gpt, messages=user(document), stream=True)
    assert "".join(each.choices[0].delta.content or "" for each in chunks) == REPLY
    assert list(create(gpt, stream=True, stream_options={"include_usage": True}))[-1].usage
    first = gpt.responses.create(model="mock", input=document)
    list(gpt.responses.create(model="mock", input="on", previous_response_id=first.id, stream=True))
    gpt.embeddings.create(model="mock", input=document)
    message = PROMPT | {"model": "mock-mini", "system": cached(document)}
    with claude.messages.stream(**message) as stream:
        assert stream.get_final_text() == REPLY
    assert claude.messages.create(**message).usage.cache_read_input_tokens == 40_000
    assert provider.statuses.keys() == {200, 429, 529}

    team.expect_cost(provider.bill())
    bills = [pytest.approx(float(provider.bill(model)), abs=1e-6) for model in PRICES]
    for by, groups in ("workflow", ["(none)", "audit"]), ("agent", [team.name, "reader"]):
        costs = {each.group: each.api for each in team.cost(by).groups}
        assert costs == dict(zip(groups, bills, strict=True))


def test_node_sdk_needs_only_the_url_and_key(team, provider, program):
    node = program("node")
    if subprocess.call([node, "-e", "require.resolve('openai')"], stderr=subprocess.DEVNULL):
        skip_or_fail("the npm package openai is not on NODE_PATH; see .ci/install.sh")
    team.set_quota(budgets={"cost": "1/30d"})
    variables = {"OPENAI_BASE_URL": f"{team.url}/v1", "OPENAI_API_KEY": team.token.secret}
    output = output_of(node, Path(__file__).with_name("agent.cjs"), env=os.environ | variables)
    assert output.splitlines() == [REPLY, REPLY, REPLY, "BadRequestError BUDGET_EXCEEDED"]
    team.expect_cost(provider.bill())
    assert team.server.sample().responses[team.name, 400, "BUDGET_EXCEEDED"] == 1


def test_curl_is_billed_in_every_framing(team, provider, program):
    curl = [program("curl"), "-sS", "--noproxy", "*", "-d@-", f"{team.url}/v1/chat/completions"]
    curl += ["-H", f"Authorization: Bearer {team.token.secret}", "--expect100-timeout", "600"]
    framings = (
        "--compressed",
        "--http1.0",
        "--http2",
        "-HTransfer-Encoding: chunked",
        "-HExpect: 100-continue",
    )
    for framing in framings:
        assert REPLY in output_of(*curl, framing, input=json.dumps(PROMPT)), framing
        assert output_of(*curl, framing, input=json.dumps(STREAM)).endswith("}\n\ndata: [DONE]\n\n")
    team.expect_cost(provider.bill())


def test_a_provider_without_the_usage_option_still_streams(team, provider):
    rejection = {"detail": "Extra inputs are not permitted"}
    provider.script = lambda: (
        b"stream_options" in provider.last_request[2] and json_reply(rejection, 422)
    )
    provider.text = words(100)
    for _ in range(2):
        assert team.call(body=STREAM).text.count("abc") == 100
    assert provider.statuses == {422: 1, 200: 2}
    team.expect_cost(0, estimated=2 * (6 * 3e-6 + 100 * 15e-6))


def test_a_stream_that_is_rejected_for_another_cause_is_sent_once(team, provider):
    provider.script = lambda: json_reply({"error": {"code": "context_length_exceeded"}}, 400)
    assert "context_length_exceeded" in team.call(body=STREAM).text
    assert provider.statuses == {400: 1}


@pytest.mark.parametrize("leaves", [True, False], ids=["disconnects", "stops-reading"])
def test_an_abandoned_stream_is_cancelled_upstream_and_settled(leaves, team, provider, monkeypatch):
    cancelled = threading.Event()

    def chunks():
        try:
            yield from stream_reply([DELTA]).chunks
            provider.resume.wait()
            yield from itertools.repeat(b": %s\n\n" % (b"." * 50_000))
        finally:
            cancelled.set()

    provider.script = lambda: Reply(200, chunks(), {"content-type": "text/event-stream"})
    connection = team.send(body=STREAM)
    assert b"abc" in connection.getresponse().readline()
    if leaves:
        connection.close()
        eventually(lambda: team.gateway.calls.used, 0)
    monkeypatch.setattr(relay, "STALL_SECONDS", 0.05)
    provider.resume.set()
    assert cancelled.wait(WAIT_TIMEOUT_S)
    team.expect_cost(0, estimated=6 * 3e-6 + 10 * 15e-6)


def test_a_disconnect_from_a_keyless_upstream_costs_at_most_the_estimate(
    team, provider, monkeypatch
):
    provider.key = ""
    team.serve()
    monkeypatch.setattr("raftalloc.integrations.llm.call.TOKENS_PER_SECOND", 10**9)
    provider.script = lambda: provider.resume.wait() and None
    connection = team.send(body=PROMPT | {"n": 3})
    eventually(lambda: len(provider.paths), 1)
    connection.close()
    team.expect_cost(0, estimated=6 * 3e-6 + 600 * 15e-6)


def test_a_stream_that_breaks_upstream_does_not_look_complete(team, provider):
    def events():
        yield DELTA
        provider.resume.wait()
        raise ConnectionResetError

    provider.script = lambda: stream_reply(events())
    response = team.send(body=STREAM).getresponse()
    provider.resume.set()
    with pytest.raises((http.client.IncompleteRead, ConnectionError)):
        response.read()


def test_a_gzipped_request_is_decoded_and_billed(team, provider):
    content = json.dumps(PROMPT | {"messages": user(words(40_000))}).encode()
    compressed = gzip.compress(content)
    for body in compressed, iter([compressed[:5], compressed[5:-3], compressed[-3:]]):
        assert team.call(body=body, content_encoding="gzip").status == 200
        assert provider.last_request[2] == content
        assert provider.last_request[1]["content-encoding"] is None
    assert team.call("/v1/models", None, "GET", content_encoding="gzip").status == 200
    team.expect_cost(provider.bill())


def test_another_apis_compressed_body_is_passed_on(team, provider):
    team.serve(is_llm=False)
    team.call(body=b"opaque", content_encoding="gzip")
    assert provider.last_request[2] == b"opaque"
    assert provider.last_request[1]["content-encoding"] == "gzip"


def test_calls_that_cannot_be_metered_are_not_sent(team, provider):
    compressed = gzip.compress(json.dumps(PROMPT).encode())
    assert team.call(body=compressed, content_encoding="zstd").status == 415
    assert team.call(body=compressed).status == 400
    assert team.call("/v1/responses", PROMPT | {"background": True}).status == 400
    assert team.call("/v1/models/../files", None, "GET").status == 400
    for path in "/v1/models", "/v1/responses":
        assert team.call(path, None, "GET", upgrade="websocket", connection="upgrade").status == 426
    with pytest.raises(anthropic.PermissionDeniedError, match="--allow"):
        team.client(anthropic).messages.batches.create(requests=[])
    assert provider.last_request is None


@each_sdk
def test_a_spent_budget_is_shown_and_not_retried(sdk, team, provider):
    team.set_quota(budgets={f"tokens.{team.name}": "100/30d"})
    with pytest.raises(sdk.BadRequestError, match=r"BUDGET_EXCEEDED.*max_tokens=200") as caught:
        create(team.client(sdk))
    assert caught.value.request.headers["x-stainless-retry-count"] == "0"
    assert provider.last_request is None
    assert [each.id for each in team.client(sdk).models.list()] == list(PRICES)
    assert json.loads(team.call("/v1/messages/count_tokens").text) == {"input_tokens": 3}


@each_sdk
def test_a_timeout_is_a_429_with_a_delay(sdk, team):
    team.set_limit(requests="1/hour")
    team.serve(wait=7200)  # The SDK's own timeout is shorter.
    create(client := team.client(sdk))
    with pytest.raises(sdk.RateLimitError, match="RATE_LIMITED") as caught:
        create(client)
    assert 3000 < int(caught.value.response.headers["retry-after"]) <= 3600


def test_waiting_calls_go_by_priority(team, provider, manager):
    team.set_limit(concurrency=1)
    provider.script = lambda: provider.resume.wait() and None
    calls = [team.send()]
    eventually(lambda: len(provider.paths), 1)
    for priority in "low", "high", "medium":
        calls.append(team.send(f"/v1/messages?{priority}", x_raftalloc_priority=priority))
        eventually(lambda: manager.get_rate_limit(team.name).waiters, len(calls) - 1)
    provider.resume.set()
    assert [each.getresponse().status for each in calls] == [200] * 4
    assert [each.partition("?")[2] for each in provider.paths[1:]] == ["high", "medium", "low"]


def test_a_providers_billing_error_blocks_the_limit(team, provider):
    provider.script = lambda: error_reply(429, code="insufficient_quota", message="No credit.")
    for message in "No credit", "PROVIDER_BLOCKED":
        with pytest.raises(openai.RateLimitError, match=message):
            create(team.client())
    assert provider.statuses == {429: 1}


@pytest.mark.parametrize("upstream", [{"is_llm": False}, {"allowed": ("/search/*",)}])
def test_other_calls_cost_one_request_each(upstream, team, provider, manager):
    kind = f"api_quota.{team.name}"
    manager.register_node(team.name, {kind: "600/min"}, provider=True)
    team.set_quota(budgets={kind: "3/30d"})
    team.serve(**upstream)
    provider.script = lambda: json_reply({"hits": []})
    assert team.call("/search/a%2Fb?q=%7E+%26", None, "GET").status == 404
    assert provider.last_request[0] == "/search/a%2Fb?q=%7E+%26"
    assert [team.call(f"/search/{end}", {}).status for end in ("cancel", "x", "x")] == [
        200,
        200,
        400,
    ]


def test_another_api_is_priced_by_requests_alone(team, manager):
    manager.set_prices({}, token_rates={})
    team.set_quota(budgets={"cost": "1/30d"})
    team.serve(is_llm=False)
    assert f"price set {team.name}:requests=PRICE" in team.call().text
    manager.update_prices(token_rates={team.name: {"requests": 5000, "input_tokens": 5000}})
    assert team.call().status == 200
    team.expect_cost(0.005)


def test_call_without_a_quota_is_rejected_if_the_cluster_requires_one(team, manager, provider):
    manager.bind_role("unscoped", "agent")
    token = manager.issue_token("unscoped").secret
    manager.set_quota("default", {}, refuse_unknown=True)
    try:
        response = team.call(authorization=f"Bearer {token}")
        assert team.call().status == 200
    finally:
        manager.set_quota("default", {}, refuse_unknown=False)
    assert "UNKNOWN_QUOTA" in response.text
    assert response.status == 400
    assert provider.statuses == {200: 1}


def test_call_without_usage_is_exact_only_at_its_models_own_request_price(team, manager, provider):
    prices = {"requests": 0, "gpt-4o": {"input_tokens": 5}, "tts-1": {"requests": 20_000}}
    manager.set_prices({}, token_rates={team.name: prices})
    team.serve(allowed=("/v1/*",))
    provider.script = lambda: json_reply({})
    assert team.call("/v1/audio/speech", {"model": "tts-1", "input": "Hi"}).status == 200
    assert team.call("/v1/videos", {"model": "sora-2", "prompt": "A cat"}).status == 200
    eventually(
        lambda: [(each.model, each.detail, each.amount) for each in team.cost().unpriced],
        [("sora-2", "unmetered", 1)],
    )
    team.expect_cost(0.02)
    assert {each.dimension for each in team.cost().api_usage} == {"requests"}


def test_conversation_keeps_its_size_when_another_quota_continues_it(team, manager, provider):
    other = f"{team.name}-support"
    manager.set_quota(other, {}, parent=team.name)
    manager.set_prices({}, token_rates={team.name: {"input_tokens": 5, "output_tokens": 0}})
    stored = {"id": "resp_1", "object": "response", "status": "completed"}
    body = {"model": "mock", "input": "Hi"}
    usage = {"input_tokens": 100_000, "output_tokens": 0}
    provider.script = lambda: json_reply(stored | {"usage": usage})
    assert team.call("/v1/responses", body).status == 200
    provider.script = lambda: json_reply(stored | {"id": "resp_2"})
    body["previous_response_id"] = "resp_1"
    assert team.call("/v1/responses", body, x_raftalloc_quota=other).status == 200
    eventually(lambda: team.cost().estimated, pytest.approx(0.5, abs=0.001))
