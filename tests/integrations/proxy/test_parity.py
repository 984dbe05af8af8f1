"""A call has the same result alone, under the wrapper and through the proxy, and is billed once."""

import asyncio
import importlib
import json
import time

import pytest

from raftalloc import SyncResourceManager
from raftalloc.integrations.llm import meter, rate_limited
from tests.integrations.llm.support import (
    AT_ONCE,
    NO_ROOTS,
    base_url,
    collect,
    create,
    eventually,
    generate,
    resolve,
)
from tools.support.mock_provider.account import price_table
from tools.support.mock_provider.replies import Reply, error_reply, json_reply, stream_reply

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
each_sdk = pytest.mark.parametrize("sdk", ["openai", "anthropic"], indirect=True)
TEXT = {"id": "c", "choices": [{"index": 0, "delta": {"content": "Yes."}, "finish_reason": None}]}
FINISH = {"id": "c", "choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}
USAGE = {"id": "c", "choices": [], "usage": {"prompt_tokens": 3, "completion_tokens": 8_001}}
COST = 3 * 3e-6 + 8_001 * 15e-6
UNKNOWN_OPTION = {"error": {"message": "Unknown parameter: stream_options"}}


@pytest.fixture
def sdk(request):
    meter.process_history.cache_clear()
    return importlib.import_module(getattr(request, "param", "openai"))


class Caller:
    """Runs a program with a new client, alone or by one of raftalloc's routes."""

    def __init__(self, route, sdk, team, manager, provider):
        self._route, self._sdk, self._team = route, sdk, team
        self._manager, self._provider = manager, provider

    def alone(self, program, **options):
        return asyncio.run(self._run("alone", program, options))

    def run(self, program, **options):
        return asyncio.run(self._run(self._route, program, options))

    async def _run(self, route, program, options):
        sdk, team = self._sdk, self._team
        is_async = "async" in route
        http = (sdk.DefaultAsyncHttpxClient if is_async else sdk.DefaultHttpxClient)(
            verify=NO_ROOTS, trust_env=False
        )
        if "wrapper" in route:
            manager = self._manager.asynchronous if is_async else self._manager
            http = rate_limited(http, manager.rate_limiter(team.name, agent_type=team.name))
        url, key = self._provider.url, self._provider.key
        if "proxy" in route:
            url, key = team.url, team.token.secret
        client = (sdk.AsyncClient if is_async else sdk.Client)(
            base_url=base_url(sdk, url),
            api_key=key,
            http_client=http,
            **{"max_retries": 0} | options,
        )
        try:
            return await program(client)
        finally:
            await resolve(client.close())


@pytest.fixture(params=["wrapper", "async wrapper", "proxy"])
def caller(request, sdk, team, manager, provider):
    return Caller(request.param, sdk, team, manager, provider)


async def read_stream(client):
    return [each.to_dict() for each in await collect(await generate(client, stream=True))]


def serve(provider, *, asked, unasked=lambda: stream_reply([TEXT, FINISH, "[DONE]"])):
    provider.script = lambda: (
        asked() if b"stream_options" in provider.last_request[2] else unasked()
    )


def late_rejection():
    def chunks():
        for chunk in (
            b": wait\n\n",
            b"event: error\n",
            b"data: ",
            json.dumps(UNKNOWN_OPTION).encode(),
        ):
            yield chunk
            time.sleep(0.02)
        yield b"\n\n"

    return Reply(200, chunks(), {"content-type": "text/event-stream"})


@pytest.mark.parametrize(
    "rejection",
    [
        *(lambda status=status: json_reply(UNKNOWN_OPTION, status) for status in (403, 415, 500)),
        lambda: stream_reply([UNKNOWN_OPTION, "[DONE]"]),
        late_rejection,
    ],
    ids=["403", "415", "500", "event", "late event"],
)
def test_rejection_that_names_the_usage_option_is_resent_once(caller, provider, rejection):
    serve(provider, asked=rejection)
    expected = caller.alone(read_stream)
    assert [caller.run(read_stream) for _ in range(2)] == [expected] * 2
    assert len(provider.paths) == 1 + 3


@pytest.mark.parametrize("status", [200, 403, 415, 500])
def test_other_error_is_not_resent(caller, sdk, provider, status):
    async def fail(client):
        with pytest.raises(sdk.APIError) as raised:
            await read_stream(client)
        return raised.type, raised.value.body

    error = {"error": {"message": "Something else"}}
    provider.script = lambda: stream_reply([error]) if status == 200 else json_reply(error, status)
    assert caller.run(fail) == caller.alone(fail)
    assert len(provider.paths) == 2


def test_failure_of_a_resent_stream_reaches_the_caller(caller, sdk, provider):
    serve(provider, asked=late_rejection, unasked=lambda: error_reply(400, message="bad role"))
    with pytest.raises(sdk.APIError, match="bad role"):
        caller.run(read_stream)


def test_stream_starts_before_its_first_event(caller, provider):
    def events():
        provider.resume.wait()
        yield from (TEXT, FINISH, USAGE, "[DONE]")

    async def start_then_read(client):
        stream = await generate(client, stream=True)
        provider.resume.set()
        return len(await collect(stream))

    provider.script = lambda: stream_reply(events())
    assert caller.run(start_then_read, timeout=10) == 2


def test_finishing_event_arrives_before_a_broken_connection(caller, sdk, provider):
    def chunks():
        yield b"".join(stream_reply([TEXT, FINISH]).chunks)
        provider.resume.wait()
        raise ConnectionResetError

    async def read_until_broken(client):
        stream = await generate(client, stream=True)

        async def read():
            return await resolve(anext(stream) if hasattr(stream, "__anext__") else next(stream))

        await read()
        provider.resume.set()
        last = await read()
        with pytest.raises(sdk.APIConnectionError):
            await read()
        return last.choices[0].finish_reason

    provider.script = lambda: Reply(200, chunks(), {"content-type": "text/event-stream"})
    assert caller.run(read_until_broken, timeout=10) == "stop"


def test_citations_on_the_usage_event_are_kept(caller, team, provider):
    cited = USAGE | {"citations": ["https://example.com"]}
    provider.script = lambda: stream_reply([TEXT, FINISH, cited, "[DONE]"])
    assert caller.run(read_stream) == caller.alone(read_stream)
    team.expect_cost(COST)


def test_timings_stay_on_the_last_event(caller, team, provider):
    timings = {"timings": {"predicted_ms": 12.5}}
    serve(
        provider,
        asked=lambda: stream_reply([TEXT, FINISH, USAGE | timings, "[DONE]"]),
        unasked=lambda: stream_reply([TEXT, FINISH | timings, "[DONE]"]),
    )
    assert caller.run(read_stream) == caller.alone(read_stream)
    team.expect_cost(COST)


def test_further_fields_get_a_choice_if_no_event_finishes_one(caller, provider):
    provider.script = lambda: stream_reply([TEXT, USAGE | {"timings": {"n": 1}}, "[DONE]"])
    last = caller.run(read_stream)[-1]
    assert (last["timings"], last["choices"][0]["delta"]) == ({"n": 1}, {})


@each_sdk
def test_request_that_is_too_large_for_this_minute_is_retried(caller, provider):
    message = "Request too large for mock on tokens per min (TPM): Limit 250000, Requested 300."
    provider.script = lambda: len(provider.paths) % 2 and error_reply(429, AT_ONCE, message=message)
    assert caller.run(generate, max_retries=1).usage == caller.alone(generate, max_retries=1).usage
    assert provider.statuses == {429: 2, 200: 2}


@each_sdk
def test_polling_a_batch_leaves_the_rate_to_model_calls(caller, team, provider):
    async def poll_then_call(client):
        batches = client.batches if hasattr(client, "chat") else client.messages.batches
        for _ in range(3):
            assert (await resolve(batches.retrieve("batch_1"))).id == "batch_1"
        await generate(client)

    team.set_limit(requests="1/day")
    team.serve(allowed=("/v1/batches/*", "/v1/messages/batches/*"))
    provider.retrieve = lambda _: json_reply({"id": "batch_1"})
    caller.run(poll_then_call, timeout=10)
    team.expect_cost(provider.bill())


@each_sdk
@pytest.mark.parametrize("route", ["wrapper and proxy", "async wrapper and proxy"])
def test_wrapped_call_through_the_proxy_is_billed_once(route, sdk, team, manager, provider):
    async def call_and_stream(client):
        await generate(client)
        return len(await read_stream(client))

    manager.update_prices(token_rates={team.name: price_table() | {"requests": 1_000_000}})
    team.set_quota(budgets={"cost": "100/30d"})
    caller = Caller(route, sdk, team, manager, provider)
    events = caller.run(call_and_stream)
    team.drain()
    team.expect_cost(provider.bill() + 2)
    eventually(lambda: manager.get_quota_usage(team.name).budgets[0].committed, 0)
    team.expect_cost(provider.bill() + 2)
    assert events == caller.alone(call_and_stream)


@pytest.mark.parametrize("other", ["limit", "cluster"])
def test_wrapper_for_another_biller_keeps_its_bill(other, sdk, team, manager, provider, tmp_path):
    name = team.name + "_own" * (other == "limit")
    with SyncResourceManager(data_dir=str(tmp_path)) as embedded:
        own = manager if other == "limit" else embedded
        own.set_rate_limit(name, requests="100/s")
        own.update_prices(token_rates={name: price_table()})
        own.set_quota(f"{name}_app")
        limiter = own.rate_limiter(name, agent_type=f"{name}_app")
        http = rate_limited(sdk.DefaultHttpxClient(verify=NO_ROOTS, trust_env=False), limiter)
        with sdk.Client(
            base_url=f"{team.url}/v1", api_key=team.token.secret, http_client=http
        ) as client:
            create(client)
        cost = pytest.approx(float(provider.bill()), abs=1e-6)
        eventually(lambda: own.analyze_cost(quota=f"{name}_app").total, cost)
    team.expect_cost(provider.bill())
