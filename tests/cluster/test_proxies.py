"""Proxy processes beside a Python limiter: a leader kill, and SIGTERM."""

import asyncio
import time

import aiohttp
import pytest

from raftalloc import Rejected, ResourceManager, TokenUsage
from raftalloc.cli.local_cluster import LocalCluster
from tests.integrations.llm.support import ScriptedProvider, words
from tools.support.mock_provider.account import price_table
from tools.support.proxy import run_proxy
from tools.support.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(330)]

RATE, BURST, CALLS = 20, 10, 120
# The estimate of this call is exact.
BODY = {"model": "mock", "input": words(95), "max_output_tokens": 5}
USAGE = TokenUsage(input=95, output=5)
OPTIONS = ("--api-key-env=mock=KEY", "--timeout=120s", "--wait=120s", "--drain=120s")


async def share_through_a_leader_kill(cluster, manager, provider, session, urls):
    """Call until the budget is spent. Return when each served call began and ended."""
    limiter, spans = manager.rate_limiter("mock", agent_id="research_1"), []

    async def call(url):
        if url:
            async with session.post(f"{url}/mock/v1/responses", json=BODY) as response:
                text = await response.text()
            assert response.ok or "BUDGET_EXCEEDED" in text, text
            return response.ok
        try:
            permit = await limiter.acquire(model="mock", usage=USAGE)
        except Rejected as error:
            if error.code != "BUDGET_EXCEEDED":
                raise
            return False
        provider.respond("/v1/responses", BODY)
        permit.settle(usage=USAGE)
        return True

    async def spend(url, calls):
        for _ in range(calls):
            start = time.perf_counter()
            if not await call(url):
                return
            spans.append((start, time.perf_counter()))

    async def kill_leader():
        await until(lambda: len(spans) >= 20)
        await cluster.kill(await cluster.wait_leader())

    callers = [*urls, None] * 2
    await asyncio.gather(kill_leader(), *(spend(url, 10) for url in callers))
    await asyncio.gather(*(spend(url, 1) for url in callers))
    assert len(spans) == 66, "every caller is served before and after the kill"
    await asyncio.gather(*(spend(url, CALLS) for url in callers))
    return spans


async def check_drain(process, url, probes, provider, session):
    async def get(path):
        async with session.get(f"http://{probes}{path}") as response:
            return response.status, await response.text()

    provider.script = provider.stalled_stream
    assert await get("/readyz") == (200, "ok\n")
    async with session.post(f"{url}/mock/v1/messages", json=BODY) as stream:
        process.terminate()
        while (await get("/readyz"))[0] != 503:  # noqa: ASYNC110 - in another process
            await asyncio.sleep(0.02)
        assert await get("/healthz") == (200, "ok\n")
        _, metrics = await get("/metrics")
        assert 'raftalloc_proxy_calls{state="running",upstream="mock"} 1.0' in metrics
        assert 'responses_total{code="BUDGET_EXCEEDED",status="400",upstream="mock"} 2.0' in metrics
        provider.resume.set()
        assert "message_stop" in await stream.text()
    assert await process.wait() == 0


def test_two_proxies_and_a_limiter_share_a_limit_and_a_budget(tmp_path, run, free_ports):
    async def scenario(cluster, manager):
        await manager.set_rate_limit("mock", requests=f"{RATE}/s", burst={"requests": BURST})
        await manager.set_prices({}, token_rates={"mock": price_table()})
        await manager.set_quota("research", {}, budgets={"tokens.mock": f"{100 * CALLS}/30d"})
        await manager.bind_role("alice", "agent", quota="research")
        token = (await manager.issue_token("alice")).secret
        options, probes = (f"mock={provider.url}", *OPTIONS), f"127.0.0.1:{free_ports(1)[0]}"
        async with (
            run_proxy(cluster, *options, f"--http={probes}", KEY=provider.key) as (first, url),
            run_proxy(cluster, *options, KEY=provider.key) as (_, second_url),
            aiohttp.ClientSession(headers={"x-api-key": token}) as session,
        ):
            spans = await share_through_a_leader_kill(
                cluster, manager, provider, session, [url, second_url]
            )
            assert len(provider.generations) == len(spans)
            assert 0.9 * CALLS <= len(spans) <= CALLS
            # A call is admitted within its span, so a slow machine can only widen these windows.
            for since, _ in spans:
                ends = sorted(end for start, end in spans if start >= since)
                assert all(n <= BURST + RATE * (end - since) for n, end in enumerate(ends))

            await manager.set_quota("research", {}, budgets={})
            await check_drain(first, url, probes, provider, session)
        log = (tmp_path / "proxy.log").read_text()
        assert not [each for each in (token, provider.key, "abc abc", "Traceback") if each in log]

    async def main():
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_responsive()
            async with ResourceManager(
                endpoints=cluster.endpoints, tls=cluster.tls, timeout=120
            ) as manager:
                await scenario(cluster, manager)

    with ScriptedProvider() as provider:
        provider.key = "sk-provider-0123456789"
        run(main(), timeout=300)
