"""`raftalloc proxy` against a bare aiohttp pass-through, and its memory with many open streams.

Both have the same event loop and garbage collector settings. The proxy's caller is a scoped tenant
under a rate limit and a cost budget. A second proxy also writes a call log.
"""

import asyncio
import json
import ssl
import time
from collections import Counter
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final

import aiohttp

from raftalloc import ResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.server.transport.descriptors import raise_descriptor_limit
from tools.bench.profiling.machine import cpu_seconds, resident_mb
from tools.bench.registry import Bench, Context
from tools.bench.support.children import Child
from tools.bench.throttling import proxy_peers
from tools.support.certificates import Authority
from tools.support.mock_provider.account import price_table
from tools.support.proxy import run_proxy

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "proxy"
CALLERS: Final = 64
STREAMS: Final = 1_000
PROMPT_KILOBYTES: Final = (1, 32)
TOKENS: Final = 10
RAMP_SECONDS: Final = 0.7
"""The time that an idle limiter needs to request tokens far enough ahead."""
PATH: Final = "/bench/v1/chat/completions"
OPTIONS: Final = ("--api-key-env=bench=KEY", "--timeout=60s")
KEY: Final = "sk-" + "bench" * 8


async def measure(context: Context) -> None:
    raise_descriptor_limit()
    async with AsyncExitStack() as stack:
        cluster = LocalCluster.create(context.directory / NAME, any_ports=True)
        await stack.enter_async_context(cluster)
        cluster.start()
        await cluster.wait_leader()
        tokens = await set_up(cluster)
        provider = await Child.start(proxy_peers.__name__, cluster.directory / "provider.log")
        stack.push_async_callback(provider.kill)
        bare = await Child.start(proxy_peers.__name__, cluster.directory / "bare.log")
        stack.push_async_callback(bare.kill)
        upstream = await provider.call("provider")
        bare_url = await bare.call("bare", upstream=upstream)
        for run in range(context.runs):
            context.log(f"run {run + 1} of {context.runs}")
            options = (f"bench={upstream}", *OPTIONS)
            log = cluster.directory / "calls.jsonl"
            async with (
                run_proxy(cluster, *options, KEY=KEY) as (proxy, url),
                run_proxy(cluster, *options, f"--call-log={log}", KEY=KEY) as (logged, logged_url),
            ):
                servers = {
                    "bare": (bare.pid, bare_url),
                    "proxy": (proxy.pid, url),
                    "logged": (logged.pid, logged_url),
                }
                await compare_rates(context, servers, tokens[0])
            assert log.stat().st_size, "the call log is empty"
            log.unlink()
            for kilobytes in PROMPT_KILOBYTES[: 1 if context.quick else None]:
                await measure_streams(context, cluster, provider, tokens, kilobytes)


async def set_up(cluster: LocalCluster) -> list[str]:
    async with ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls, timeout=60) as manager:
        await manager.set_rate_limit("bench", requests="1000000/s", tokens="1000000000/s")
        await manager.set_prices({}, token_rates={"bench": price_table()})
        await manager.set_quota("team", {}, budgets={"cost": f"{10**9}/month"})
        await manager.bind_role("caller", "agent", quota="team")
        return [(await manager.issue_token("caller")).secret for _ in range(TOKENS)]


def build_request(token: str, words: int, **fields: object) -> dict[str, object]:
    messages = [{"role": "user", "content": "abc " * words}]
    body = {"model": "mock", "max_tokens": 200, "messages": messages, **fields}
    headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
    return {"data": json.dumps(body).encode(), "headers": headers}


async def compare_rates(context: Context, servers: dict[str, tuple[int, str]], token: str) -> None:
    """Load each server in short turns, which cancel the machine's drift."""
    request = build_request(token, 250)

    async def call_until(url: str, deadline: float) -> int:
        calls = 0
        while not calls or time.perf_counter() < deadline:
            async with session.post(url + PATH, **request) as response:
                body = await response.read()
            assert body == proxy_peers.COMPLETION, body
            calls += 1
        return calls

    async def load(pid: int, url: str, seconds: float) -> dict[str, float]:
        cpu, start = cpu_seconds(pid), time.perf_counter()
        calls = await asyncio.gather(*(call_until(url, start + seconds) for _ in range(CALLERS)))
        elapsed = time.perf_counter() - start
        return {"calls": sum(calls), "seconds": elapsed, "cpu": cpu_seconds(pid) - cpu}

    totals = {name: Counter[str]() for name in servers}
    async with aiohttp.ClientSession() as session:
        for name in servers if context.quick else [*servers, *reversed(servers)]:
            await load(*servers[name], RAMP_SECONDS)
            totals[name].update(await load(*servers[name], context.seconds / 2))
    for name, total in totals.items():
        context.figures.add(NAME, f"{name}_rate", total["calls"] / total["seconds"], "requests/s")
        context.figures.add(NAME, f"{name}_cpu", total["cpu"] / total["calls"] * 1e6, "us/request")


async def measure_streams(
    context: Context, cluster: LocalCluster, provider: Child, tokens: list[str], kilobytes: int
) -> None:
    """Open streams with TLS on both sides, and see that each keeps flowing."""
    tls = Authority(cluster.directory / "https", "bench").reissue("server")
    upstream = await provider.call("provider", tls=[tls.certificate, tls.key])
    options = (
        f"bench={upstream}",
        f"--certificate={tls.certificate}",
        f"--key={tls.key}",
        *OPTIONS,
    )
    connector = aiohttp.TCPConnector(limit=0, ssl=ssl.create_default_context(cafile=tls.ca))
    requests = [build_request(token, 250 * kilobytes, stream=True) for token in tokens] * 5
    async with (
        run_proxy(cluster, *options, KEY=KEY, SSL_CERT_FILE=tls.ca) as (proxy, url),
        aiohttp.ClientSession(connector=connector) as session,
        AsyncExitStack() as stack,
    ):
        context.figures.add(NAME, "memory_idle", resident_mb(proxy.pid), "MB")
        streams, count = [], len(requests) if context.quick else STREAMS
        while len(streams) < count:
            calls = (session.post(url + PATH, **each) for each in requests)
            streams += await asyncio.gather(*map(stack.enter_async_context, calls))
        for _ in range(3):
            for stream in streams:
                event = await stream.content.readuntil(b"\n\n")
                assert event == proxy_peers.EVENT, event
            await provider.call("continue")
        memory = resident_mb(proxy.pid)
        context.figures.add(
            NAME, f"memory_{count}_streams_{kilobytes}KB_prompts", memory, "MB (target: 300)"
        )
        for stream in streams:  # A TLS shutdown could outlast the event loop.
            stream.connection.transport.abort()


def relate(figures: Figures) -> None:
    title = "proxy / bare pass-through (target: 0.5)"
    figures.relate(title, (NAME, "proxy_rate"), [(NAME, "bare_rate", 1.0)])
    title = "proxy with / without a call log (target: 0.9)"
    figures.relate(title, (NAME, "logged_rate"), [(NAME, "proxy_rate", 1.0)])


BENCH: Final = Bench(NAME, "the proxy's request rate, and its memory for streams", measure, relate)
