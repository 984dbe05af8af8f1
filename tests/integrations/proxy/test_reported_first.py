"""A response waits until the cluster has its bill, unless the call is cheap or the cluster is down."""

import asyncio
import contextlib
import json
from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest

from raftalloc.client.stubs.throttle import ThrottleService
from raftalloc.client.throttle import driver, reports, state
from raftalloc.errors import Unavailable
from raftalloc.integrations.llm import rate_limited
from tests.integrations.llm.support import NO_ROOTS, PROMPT, eventually, money
from tools.support.mock_provider.replies import Reply, json_reply, stream_reply
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

DEAR = {"prompt_tokens": 100_000, "completion_tokens": 1_000}
DEAR_COST = 0.315
CHEAP = {"prompt_tokens": 1_000, "completion_tokens": 400}
CHEAP_COST = 0.009
STATED_LOSS = 0.10


class Network:
    """Carries every token request slowly. Setting `is_cut` is like killing the process that sends them."""

    def __init__(self, monkeypatch):
        self.is_cut = self.is_hung = False
        self.requests = []
        working = ThrottleService.draw

        async def draw(service, request, **options):
            self.requests.append(request)
            await asyncio.sleep(0.03)
            while self.is_hung:  # noqa: ASYNC110 - other threads set it
                await asyncio.sleep(0.01)
            if self.is_cut:
                raise Unavailable("no replica answers")
            return await working(service, request, **options)

        monkeypatch.setattr(ThrottleService, "draw", draw)


@pytest.fixture
def network(monkeypatch, team):
    # A pause of the machine must not pass for an outage.
    monkeypatch.setattr(reports, "REPORT_WAIT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr(state, "TOKEN_REQUEST_TIMEOUT_S", WAIT_TIMEOUT_S)
    network = Network(monkeypatch)
    yield network
    network.is_cut = network.is_hung = False


@pytest.fixture
def waits(monkeypatch):
    """Return the list of the reports that responses have waited for."""
    found = []
    start = driver.Driver.report

    def report(*arguments):
        if started := start(*arguments):
            found.append(started)
        return started

    monkeypatch.setattr(driver.Driver, "report", report)
    return found


@pytest.fixture(params=["sync", "async", "proxy"])
def call(request, team, manager, provider):
    """Return a function that reads a response up to its last line, or up to a line with `until`."""
    url = f"{team.url if request.param == 'proxy' else provider.url}/v1/chat/completions"
    key = team.token.secret if request.param == "proxy" else provider.key
    options = {"verify": NO_ROOTS, "timeout": WAIT_TIMEOUT_S, "trust_env": False}

    def call(workflow="w", until="[DONE]", **fields):
        headers = {"authorization": f"Bearer {key}", "x-raftalloc-workflow": workflow}
        arguments = {"method": "POST", "url": url, "json": PROMPT | fields, "headers": headers}
        caller = {"agent_type": team.name, "workflow_id": workflow}

        async def call_async():
            limiter = manager.asynchronous.rate_limiter(team.name, **caller)
            async with (
                rate_limited(httpx2.AsyncClient(**options), limiter) as http,
                http.stream(**arguments) as response,
                contextlib.aclosing(response.aiter_lines()) as lines,
            ):
                async for line in lines:
                    if until in line:
                        break
                return response.status_code

        if request.param == "async":
            return asyncio.run(call_async())
        http = httpx2.Client(**options)
        if request.param == "sync":
            http = rate_limited(http, manager.rate_limiter(team.name, **caller))
        with http, http.stream(**arguments) as response:
            for line in response.iter_lines():
                if until in line:
                    break
            return response.status_code

    call.route = request.param
    return call


@pytest.fixture
def budget(team):
    team.set_quota(budgets={"cost": "1000/30d"})


def spent(team, manager):
    return manager.get_quota_usage(team.name).budgets[0].spent


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.usefixtures("budget")
def test_dear_call_is_billed_before_it_returns(call, team, manager, provider, network, stream):
    events = [{"choices": [{"delta": {"content": "Hi"}}]}, {"choices": [], "usage": DEAR}, "[DONE]"]
    provider.script = lambda: stream_reply(events) if stream else json_reply({"usage": DEAR})
    assert call(stream=stream) == 200
    network.is_cut = True
    assert spent(team, manager) == money(DEAR_COST)


def test_call_without_a_budget_is_billed_before_it_returns(call, team, provider, network):
    provider.script = lambda: json_reply({"usage": DEAR})
    call()
    network.is_cut = True
    team.expect_cost(DEAR_COST)


@pytest.mark.usefixtures("budget")
def test_fallback_model_is_billed_before_it_returns(call, team, manager, provider, network):
    provider.script = lambda: json_reply({"model": "mock", "usage": DEAR})
    call(model="mock-mini", models=["mock"])
    network.is_cut = True
    assert spent(team, manager) == money(DEAR_COST)


@pytest.mark.usefixtures("budget")
def test_stream_that_is_closed_early_is_billed(call, team, manager, provider, network):
    def events():
        yield {"type": "message_start", "message": {"usage": {"input_tokens": 100_000}}}
        provider.resume.wait()

    provider.script = lambda: stream_reply(events())
    call(stream=True, until="message_start")
    if call.route == "proxy":
        eventually(lambda: spent(team, manager) >= 0.3)
    network.is_cut = True
    assert spent(team, manager) >= 0.3


def test_small_call_of_a_small_budget_is_billed_before_it_returns(
    call, team, manager, provider, network
):
    team.set_quota(budgets={"tokens": "10000/30d"})
    provider.script = lambda: json_reply({"usage": {"prompt_tokens": 90, "completion_tokens": 10}})
    call()
    network.is_cut = True
    assert spent(team, manager) == 100


@pytest.mark.parametrize("call", ["proxy"], indirect=True)
@pytest.mark.usefixtures("budget")
def test_loss_is_bounded_for_the_process_and_not_each_limiter(
    call, team, manager, provider, network, monkeypatch
):
    monkeypatch.setattr(state, "USAGE_DELAY_S", WAIT_TIMEOUT_S)
    provider.script = lambda: json_reply({"usage": CHEAP})
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(call, map(str, range(24)))) == {200}
    network.is_cut = True
    assert spent(team, manager) >= 24 * CHEAP_COST - STATED_LOSS


@pytest.mark.usefixtures("budget")
def test_cheap_calls_do_not_wait(call, team, network, provider, waits, monkeypatch):
    monkeypatch.setattr(reports, "_shared_sizes", {})
    assert [call() for _ in range(5)] == [200] * 5
    assert waits == []
    team.expect_cost(provider.bill())


@pytest.mark.usefixtures("budget")
def test_response_is_not_held_back_by_an_outage(call, team, provider, network, waits):
    def answer():
        arrived.append(None)
        provider.resume.wait()
        with provider.lock:
            is_first = next(order) == 0
        if not is_first:
            eventually(lambda: any(each.done() for each in calls))
        return json_reply({"usage": DEAR})

    arrived, order = [], iter(range(4))
    provider.script = answer
    with ThreadPoolExecutor(4) as pool:
        calls = [pool.submit(call) for _ in range(4)]
        eventually(lambda: len(arrived), 4)
        network.is_cut = True
        provider.resume.set()
    assert [each.result() for each in calls] == [200] * 4
    assert len(waits) <= 1
    network.is_cut = False
    team.expect_cost(4 * DEAR_COST)


def test_wait_for_a_silent_cluster_ends(call, team, provider, network, monkeypatch):
    def answer():
        network.is_hung = True
        return json_reply({"usage": DEAR})

    monkeypatch.setattr(reports, "REPORT_WAIT_S", 0.05)
    provider.script = answer
    assert call() == 200
    network.is_hung = False
    team.expect_cost(DEAR_COST)


@pytest.mark.parametrize("call", ["sync"], indirect=True)
@pytest.mark.usefixtures("budget")
def test_tokens_requested_ahead_are_not_billed_after_a_dear_call(call, provider, network):
    provider.script = lambda: json_reply({"usage": DEAR})
    eventually(lambda: call() and network.requests[-1].billing.keep.requests > 0)
    accrued = network.requests[-1].billing.accrued
    assert [field.name for field, _ in accrued.ListFields()] == ["requests"]


def abandon(team, provider, reply, path="/v1/chat/completions", **fields):
    """Close a call once the provider has it. Return when the proxy has noticed."""
    provider.script = reply
    connection = team.send(path, PROMPT | fields)
    eventually(lambda: len(provider.paths), 1)
    (call,) = team.server._calls.values()
    connection.close()
    eventually(lambda: call.is_abandoned)


@pytest.mark.parametrize("pause", ["before_headers", "in_body"])
@pytest.mark.usefixtures("budget")
def test_abandoned_call_is_billed_in_full(team, manager, provider, pause):
    def chunks():
        yield b'{"text": "' + b"a" * 100_000
        provider.resume.wait()
        yield b'", "usage": %s}' % json.dumps(DEAR).encode()

    def reply():
        if pause == "before_headers":
            provider.resume.wait()
        return Reply(200, chunks(), {"content-type": "application/json"})

    abandon(team, provider, reply)
    assert manager.get_quota_usage(team.name).budgets[0].committed > 0
    provider.resume.set()
    team.expect_cost(DEAR_COST)
    eventually(lambda: dict(team.server.sample().responses), {(team.name, 499, ""): 1})


@pytest.mark.parametrize(
    ("has_key", "request_"),
    [
        (False, {}),
        (True, {"stream": True}),
        (True, {"path": "/v1beta/models/mock:streamGenerateContent"}),
        (True, {"path": "/model/mock/converse-stream"}),
        (True, {"path": "/model/mock/invoke-with-response-stream"}),
    ],
)
def test_abandoned_stream_or_call_without_a_key_is_cancelled(team, provider, has_key, request_):
    if not has_key:
        provider.key = ""
        team.serve()
    abandon(team, provider, lambda: provider.resume.wait() and None, **request_)
    eventually(lambda: team.gateway.calls.used, 0)


def test_caller_that_leaves_as_it_is_admitted_is_not_sent_or_billed(team, provider, monkeypatch):
    admit = team.gateway._admit

    async def admit_and_leave(request, plan):
        exchange = await admit(request, plan)
        request.call.on_caller_gone()
        return exchange

    with monkeypatch.context() as patch:
        patch.setattr(team.gateway, "_admit", admit_and_leave)
        assert team.call().status == 499
    assert team.call().status == 200
    assert len(provider.paths) == 1
    team.expect_cost(provider.bill())
