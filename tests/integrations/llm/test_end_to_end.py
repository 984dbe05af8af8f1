"""The real SDKs with real limiters on an embedded replica."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import anthropic
import openai
import pytest

from raftalloc import ResourceManager, SyncResourceManager
from raftalloc.integrations.llm import rate_limited
from tests.integrations.llm.support import CACHED_STREAM, PROMPT, collect, connect, first, generate
from tools.support.mock_provider.account import Bucket
from tools.support.mock_provider.replies import error_reply, stream_reply
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

each_sdk = pytest.mark.parametrize("sdk", [openai, anthropic])
# Buckets that do not refill during a test, so that their levels show what was charged.
BURST = 1_000_000
NO_REFILL = {
    "input_tokens": "1/day",
    "output_tokens": "1/day",
    "burst": {"input_tokens": BURST, "output_tokens": BURST},
}


@pytest.fixture
def drive(tmp_path, provider):
    """`drive(sdk, scenario, **limit)` sets the limit and runs `scenario(manager, client)`."""

    async def main(sdk, scenario, **limit):
        async with (
            asyncio.timeout(WAIT_TIMEOUT_S),
            ResourceManager(data_dir=str(tmp_path)) as manager,
        ):
            await manager.set_rate_limit("mock", **limit)
            async with connect(sdk, provider.url, manager.rate_limiter("mock")) as client:
                await scenario(manager, client)

    return lambda *args, **limit: asyncio.run(main(*args, **limit))


async def limit_when(manager, condition):
    while True:
        if condition(limit := await manager.get_rate_limit("mock")):
            return limit
        await asyncio.sleep(0.05)


async def until_charged(manager, **expected):
    """Wait until nothing is held, and each dimension has its expected charge."""

    def matches(limit):
        return all(
            (b.held, BURST - b.available) == (0, expected[b.dimension]) for b in limit.buckets
        )

    await limit_when(manager, matches)


@pytest.mark.slow
@each_sdk
def test_simultaneous_429s_cut_the_rate_once_and_pause_other_clients(sdk, drive, provider):
    async def scenario(manager, client):
        clock = asyncio.get_running_loop().time
        arrivals = []
        barrier = threading.Barrier(20, action=lambda: arrivals.append(clock()))

        def reject_together():
            if arrivals:
                return arrivals.append(clock())
            barrier.wait(WAIT_TIMEOUT_S)
            return error_reply(429, {"retry-after": "5"}, type="rate_limit_error")

        limiter = manager.rate_limiter("mock", agent_id="other")
        async with connect(sdk, provider.url, limiter) as other:
            await generate(other)
            provider.script = reject_together
            calls = asyncio.gather(*(generate(client) for _ in range(20)))
            await limit_when(manager, lambda limit: limit.paused_until)
            await asyncio.sleep(1)  # the longest that tokens drawn before the pause stay valid
            await asyncio.gather(calls, generate(other))
        rejected_at, *later = arrivals
        assert len(later) == 21
        assert min(later) - rejected_at >= 5
        assert (await manager.get_rate_limit("mock")).rate_percent == 50

    drive(sdk, scenario, requests="100/s", adaptive={"interval": "10m"})


@each_sdk
def test_a_billing_error_takes_one_attempt_and_blocks_other_clients(sdk, drive, provider):
    code = "credit_balance_exhausted" if sdk is openai else "enforced_spend_limit_reached"
    error = {"code": code} if sdk is openai else {"details": {"error_code": code}}

    async def scenario(manager, client):
        with pytest.raises(sdk.RateLimitError):
            await generate(client)
        await limit_when(manager, lambda limit: limit.billing_error == code)
        async with connect(sdk, provider.url, manager.rate_limiter("mock", agent_id="b")) as other:
            with pytest.raises(sdk.RateLimitError, match="PROVIDER_BLOCKED"):
                await generate(other)

    provider.script = lambda: error_reply(429, **error)
    drive(sdk, scenario, requests="100/s")
    assert provider.statuses == {429: 1}


@pytest.mark.slow
def test_each_agent_has_its_own_rate(drive, provider):
    async def scenario(manager, client):
        await manager.set_rate_limit("mock", requests="1/day", each_agent=True)
        await generate(client)
        async with connect(
            openai, provider.url, manager.rate_limiter("mock", agent_id="b")
        ) as other:
            await generate(other)
        await limit_when(manager, lambda limit: limit.buckets[0].available == 998)
        limit = await manager.get_rate_limit("mock", each_agent=True)
        assert limit.buckets[0].available == 0

    drive(openai, scenario, requests="1000/day")


def test_server_errors_open_the_breaker(drive, provider):
    async def scenario(manager, client):
        with pytest.raises(anthropic.APIStatusError):
            await generate(client.with_options(max_retries=0))
        await limit_when(manager, lambda limit: limit.breaker_state == "open")
        await asyncio.sleep(1)  # the longest that tokens drawn earlier stay valid
        with pytest.raises(anthropic.RateLimitError, match="CIRCUIT_OPEN"):
            await generate(client)

    provider.script = lambda: error_reply(529, type="overloaded_error")
    drive(anthropic, scenario, requests="100/s", breaker={"minimum_calls": 1})
    assert provider.statuses == {529: 1}


@pytest.mark.slow
def test_a_cached_stream_is_charged_for_cache_writes_but_not_reads(drive, provider):
    async def scenario(manager, client):
        await collect(await generate(client, stream=True))
        await until_charged(manager, input_tokens=150, output_tokens=70)

    provider.script = lambda: stream_reply(CACHED_STREAM)
    drive(anthropic, scenario, **NO_REFILL)


@pytest.mark.slow
@each_sdk
@pytest.mark.parametrize("ending", ["cancelled", "abandoned"])
def test_a_hundred_unfinished_streams_leave_no_hold(sdk, ending, drive, provider):
    async def scenario(manager, client):
        streams = []

        async def read():
            stream = await generate(client, stream=True)
            await first(stream)
            streams.append(stream)
            if ending == "cancelled":
                await collect(stream)

        tasks = [asyncio.create_task(read()) for _ in range(100)]
        await until(lambda: len(streams) == 100)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        counted = 9150 if sdk is openai else 150  # only OpenAI counts cache reads
        await until_charged(manager, input_tokens=100 * counted, output_tokens=100)

    provider.script = provider.stalled_stream
    drive(sdk, scenario, **NO_REFILL)


@each_sdk
def test_calls_that_are_not_admitted_raise_the_sdks_errors(sdk, drive, provider):
    async def scenario(manager, client):
        await generate(client, max_tokens=2000)  # capped at the burst
        with pytest.raises(sdk.RateLimitError, match="RATE_LIMITED") as caught:
            await generate(client, timeout=0)
        assert int(caught.value.response.headers["retry-after"]) > 3600
        async with connect(sdk, provider.url, manager.rate_limiter("typo")) as other:
            with pytest.raises(sdk.BadRequestError, match="UNKNOWN_RATE_LIMIT"):
                await generate(other)

    drive(sdk, scenario, requests="1/day", tokens="1000/day")
    assert provider.statuses == {200: 1}


@pytest.mark.slow
def test_threads_share_a_synchronous_client(tmp_path, provider):
    provider.limits["requests"] = Bucket(10, burst=10)
    with SyncResourceManager(data_dir=str(tmp_path)) as manager:
        manager.set_rate_limit("mock", requests="10/s", burst={"requests": 5})
        http = rate_limited(anthropic.DefaultHttpxClient(), manager.rate_limiter("mock"))
        client = anthropic.Anthropic(base_url=provider.url, api_key="unused", http_client=http)
        with client, ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda _: client.messages.create(**PROMPT), range(30)))
    assert provider.statuses == {200: 30}
