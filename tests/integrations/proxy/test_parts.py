"""Options, routes, bodies, filters and token checks, without a network."""

import asyncio
import gzip
import json
from unittest import mock
from urllib.parse import quote

import pytest

from raftalloc.api.v1.access_pb2 import WhoAmIResponse
from raftalloc.api.v1.quotas_pb2 import GetBalanceResponse
from raftalloc.errors import (
    InvalidRequest,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    RateLimited,
    Rejected,
    ReplicaFailed,
    Unavailable,
)
from raftalloc.integrations.llm.call import NetworkErrors
from raftalloc.integrations.llm.meter import Meter
from raftalloc.integrations.llm.stream_usage import UsageFilter
from raftalloc.integrations.proxy import accounts, bodies
from raftalloc.integrations.proxy.calls import Capacity
from raftalloc.integrations.proxy.compression import GzipDecoder
from raftalloc.integrations.proxy.errors import ProxyError, to_response
from raftalloc.integrations.proxy.filters import SecretFilter
from raftalloc.integrations.proxy.models.allowed import ModelLists
from raftalloc.integrations.proxy.options import parse_upstreams
from raftalloc.integrations.proxy.upstreams import Purpose, find_route

LLM = "llm=http://127.0.0.1:1/base/"
ARN = "arn:aws:bedrock:us-east-1:123456789012:"
UPSTREAMS = {"llm": parse_upstreams([LLM], allow=["llm=/extra/*"])[0]}


def inspect(body, path="/v1/completions"):
    content = body if isinstance(body, bytes) else json.dumps(body).encode()
    route = find_route(UPSTREAMS, "POST", f"/llm{path}")
    return bodies.inspect(route, "POST", content, Meter(NetworkErrors()))


@pytest.mark.parametrize(
    ("field", "word"),
    [
        *(
            ("api", f"a={url}")
            for url in ("", "secret", "ftp://h", "http://", "http://h:secret", "http://[")
        ),
        *(
            ("api", word)
            for word in ("a=http://u:secret@h", "a=http://h?secret", "a/b=http://h", LLM)
        ),
        *(("api_key_env", word) for word in ("llm=sk-secret", "secret", "secret=PATH")),
        ("api_key_header", "llm=Authorization: secret"),
        ("allow", "llm=v1/files"),
        ("allow_plaintext_key", "secret"),
    ],
)
def test_an_invalid_option_is_named_but_not_quoted(field, word):
    with pytest.raises(InvalidRequest) as caught:
        parse_upstreams([LLM], **{field: [word]})
    assert caught.value.field == field
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("field", ["llms", "api"])
def test_a_key_crosses_the_network_without_tls_only_where_that_is_allowed(field, monkeypatch):
    monkeypatch.setenv("KEY", "secret")
    words = {"llms": [], field: ["a=http://a.invalid", "b=http://b.invalid"]}
    words["api_key_env"] = ["a=KEY", "b=KEY"]
    with pytest.raises(InvalidRequest, match="--allow-plaintext-key a"):
        parse_upstreams(**words)
    with pytest.raises(InvalidRequest, match="--allow-plaintext-key b"):
        parse_upstreams(**words, allow_plaintext_key=["a"])
    allowed = parse_upstreams(**words, allow_plaintext_key=["a", "b"])
    assert [each.key for each in allowed] == ["secret", "secret"]


@pytest.mark.parametrize(
    "url", ["https://a.invalid", "http://localhost:1", "http://127.0.0.1:1", "http://[::1]:1"]
)
def test_https_loopback_and_upstreams_without_a_key_need_no_option(url, monkeypatch):
    monkeypatch.setenv("KEY", "secret")
    upstreams = parse_upstreams([f"a={url}", "b=http://b.invalid"], api_key_env=["a=KEY"])
    assert [each.key for each in upstreams] == ["secret", ""]


@pytest.mark.parametrize(
    ("method", "path", "purpose"),
    [
        ("POST", "/chat/completions/", Purpose.MODEL),
        ("POST", "/v1/%6Dessages?beta=true&a=/count_tokens", Purpose.MODEL),
        ("POST", "/v1beta/openai/embeddings", Purpose.MODEL),
        ("POST", "/v1/responses/input_tokens", Purpose.FREE),
        ("GET", "/api/v1/models/org%2Fmodel:1", Purpose.FREE),
        ("DELETE", "/extra/a/b", Purpose.ALLOWED),
    ],
)
def test_a_path_is_classified_decoded_and_sent_unchanged(method, path, purpose):
    route = find_route(UPSTREAMS, method, f"/llm{path}")
    assert (route.purpose, str(route.url)) == (purpose, f"http://127.0.0.1:1/base{path}")


@pytest.mark.parametrize(
    ("method", "targets", "status"),
    [
        ("GET", "/ /other/v1/models /llm@h/ http://h/llm/v1/models //llm/v1/models", 404),
        ("TRACE", "/llm/extra/a", 405),
        (
            "GET",
            "/llm//h /llm/extra/.. /llm/extra/%2e%2E/a /llm/extra/..%2fa /llm/extra/..;/a",
            400,
        ),
        ("GET", "/llm/extra/%252e%252e/a /llm/extra/..%5Ca /llm/extra/%00 /llm/extra/a#b", 400),
        ("GET", "/llm /llm/v1/files /llm/v1/chat/completions /llm/v1/responses/1", 403),
        ("POST", "/llm/v1/batches /llm/v1/threads/1/messages /llm/v1/batches%3F/messages", 403),
        ("POST", "/llm/v1/Messages /llm/v1//messages /llm/v1/messages;/count_tokens", 403),
        ("DELETE", "/llm/v1/models/tuned", 403),
    ],
)
def test_other_targets_are_rejected(method, targets, status):
    for target in targets.split():
        with pytest.raises(ProxyError) as caught:
            find_route(UPSTREAMS, method, target)
        assert caught.value.status == status, target


@pytest.mark.parametrize(
    "resource",
    [
        "inference-profile/us.amazon.nova-micro-v1:0",
        "foundation-model/amazon.nova-micro-v1:0",
        "application-inference-profile/a1b2c3d4e5f6",
        "custom-model/amazon.nova-micro-v1:0:128k/a1b2c3d4e5f6",
    ],
)
def test_an_arn_names_a_model_and_is_sent_unchanged(resource):
    path = f"/model/{quote(ARN + resource, safe='')}/converse"
    assert find_route(UPSTREAMS, "POST", f"/llm{path}").url.raw_path == f"/base{path}"
    assert inspect({"messages": []}, path).plan.model == ARN + resource


@pytest.mark.parametrize(
    "model",
    [
        "other/path",
        f"{ARN}prompt/STORED1234",
        f"{ARN}inference-profile/..",
        f"{ARN}custom-model/../x",
        f"{ARN}inference-profile/x/invoke",
        f"{ARN}inference-profile/x/invoke?",
        f"{ARN}inference-profile%2Fx",
    ],
)
def test_an_arn_does_not_open_other_paths(model):
    with pytest.raises(ProxyError):
        find_route(UPSTREAMS, "POST", f"/llm/model/{quote(model, safe='')}/converse")


def test_a_decompression_bomb_is_decoded_only_up_to_the_limit():
    assert len(GzipDecoder().decode(gzip.compress(bytes(1 << 20)), 1000)) == 1001


@pytest.mark.parametrize("path", ["/v1/completions", "/extra/generate"])
@pytest.mark.parametrize(
    "fields",
    [
        *({"n": value} for value in ("5", -1, 1.5, True, 10**9, float("nan"))),
        {"max_tokens": "9000"},
        {"stream": 1},
        {"background": "true"},
        {"deferred": True},
        {"Model": "large"},
        {"model": ["large"]},
    ],
)
def test_a_field_that_would_escape_metering_is_named(fields, path):
    with pytest.raises(InvalidRequest) as caught:
        inspect({"model": "small", "prompt": "hi", "max_tokens": 1} | fields, path)
    assert caught.value.field in fields


def test_an_ambiguous_or_oversized_document_is_rejected():
    for body in b"", b"[{}]", b'{"n":9,"n":1}', b"[" * 500_000, {"input": [0] * bodies.VALUES_MAX}:
        with pytest.raises(InvalidRequest, match=r"^body"):
            inspect(body)


@pytest.mark.parametrize(
    ("fields", "output"),
    [
        ({"n": 3.0, "background": False, "stream": None}, 300),
        ({"n": 2, "best_of": 5}, 500),
        ({"n": 2, "prompt": ["a", "b"]}, 400),
        ({"prompt": [1, 2, 3]}, 100),
        ({"max_completion_tokens": 1}, 100),
    ],
)
def test_the_estimate_covers_every_completion(fields, output):
    assert inspect({"max_tokens": 100} | fields).plan.estimate.output == output


def test_a_deployment_in_the_path_decides_the_price():
    assert (
        inspect({"model": "small"}, "/openai/deployments/large/completions").plan.model == "large"
    )


def test_asking_for_usage_changes_nothing_else():
    body = {"prompt": "é\ud800", "stream": True, "stream_options": {"include_usage": False, "a": 1}}
    asking = body | {"stream_options": {"include_usage": True, "a": 1}}
    assert json.loads(inspect(body).with_usage.decode()) == asking
    assert inspect(asking).with_usage == inspect(body, "/v1/messages").with_usage == b""


def filter_in_all_sizes(create, data):
    for size in range(1, len(data) + 1):
        edit, starts = create(), range(0, len(data), size)
        parts = [edit.feed(data[start : start + size], is_last=False) for start in starts]
        yield b"".join(parts) + edit.feed(b"", is_last=True)


def test_a_secret_is_masked_across_chunks_without_delaying_events():
    results = filter_in_all_sizes(lambda: SecretFilter("sk-sk-123"), b"sk-sk-sk-123 sk-sk-123sk-")
    assert set(results) == {b"sk-********* *********sk-"}
    assert SecretFilter("sk-sk-123").feed(b"ask\n\n", is_last=False) == b"ask\n\n"


@pytest.mark.parametrize("end", [b"\n\n", b"\r\n\r\n"])
def test_only_the_usage_event_is_removed(end):
    events = [
        b'data: {"choices":[{}],"usage":{}}',
        b'data:{"choices":[],"usage": {}}',
        b"data: [DONE]",
    ]
    assert set(filter_in_all_sizes(lambda: UsageFilter(list), end.join(events))) == {
        end.join(events[::2])
    }


def test_one_principal_cannot_take_a_whole_capacity():
    capacity = Capacity(4, "calls")
    capacity.take("a", 2)
    with pytest.raises(ProxyError, match="principal a"):
        capacity.take("a")
    capacity.take("b", 2)
    with pytest.raises(ProxyError, match="the proxy"):
        capacity.take("c")


@pytest.mark.parametrize(
    ("delay", "headers"),
    [
        (0, {"retry-after": "1"}),
        (2.5, {"retry-after": "3"}),
        (900, {"retry-after": "900", "x-should-retry": "false"}),
    ],
)
def test_a_timeout_invites_a_retry_unless_the_delay_is_long(delay, headers):
    assert to_response(RateLimited("RATE_LIMITED", "late", retry_after=delay))[:2] == (429, headers)


@pytest.mark.parametrize(
    ("error", "delay"),
    [
        (Unavailable("down"), "1"),
        (NoLeader("an election"), "1"),
        (OutcomeUnknown("no reply"), "1"),
        (ReplicaFailed("a disk failed"), "1"),
        (Overloaded("busy", retry_after=2.5), "3"),
        (Rejected("THROTTLE_FULL", "too many limiters"), "1"),
    ],
)
def test_a_passing_fault_of_the_cluster_invites_a_retry(error, delay):
    assert to_response(error)[:2] == (503, {"retry-after": delay})


def test_a_token_outlasts_only_a_short_outage(run, monkeypatch):
    async def scenario():
        identity, client = WhoAmIResponse(grants=[{"permissions": ["allocate"]}]), mock.AsyncMock()
        client.access.who_am_i.side_effect = [identity, Unavailable("down"), identity]
        account = accounts.Account(client, 1)
        monkeypatch.setattr(accounts, "CHECK_SECONDS", -1)
        for _ in range(3):
            await account.verify()
        monkeypatch.setattr(accounts, "OUTAGE_SECONDS", -1)
        with pytest.raises(Unavailable):
            await account.verify()
        monkeypatch.setattr(accounts, "CHECK_SECONDS", 3600)
        account.refresh()
        await asyncio.sleep(0)
        await account.verify()

    run(scenario())


def test_listing_waits_no_longer_for_a_silent_cluster_than_a_call():
    async def advance(seconds):
        asyncio.get_running_loop().time.return_value += seconds
        for _ in range(10):
            await asyncio.sleep(0)

    async def scenario():
        client = mock.AsyncMock()
        client.quotas.get_balance.return_value = GetBalanceResponse()
        lists = ModelLists(client)
        await lists.read(["team"], "", is_outage=False)
        client.quotas.get_balance = lambda _: asyncio.Event().wait()
        with mock.patch.object(asyncio.get_running_loop(), "time", return_value=0):
            listing = asyncio.create_task(lists.read(["team"], "", is_outage=False))
            await advance(0)
            await advance(accounts.STALL_SECONDS)
            assert listing.result() is None

    asyncio.run(scenario())
