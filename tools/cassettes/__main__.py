"""Usage: python -m tools.cassettes DIRECTORY

Sends each recorded call through a real proxy and cluster, as a scoped tenant, to a local server that
gives the recorded response. Then compares the bill in the event log with that of genai-prices, and
the budget's spending with the cost report. Exits with 1 if under 99% agree, or the totals differ.

The recordings are those of the tests of pydantic-ai (https://github.com/pydantic/pydantic-ai).
"""

import argparse
import asyncio
import json
import math
import sys
import tempfile
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import aiohttp
from aiohttp import web
from yarl import URL

from raftalloc import ResourceManager
from raftalloc.api.v1 import events_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from tools.cassettes.expected import Bill, expected_bill, find_provider
from tools.cassettes.recordings import Recording, read_recordings
from tools.support.proxy import run_proxy

SHARE_MIN: Final = 0.99
CALLERS: Final = 4
UNLISTED: Final = "unlisted"


def limit_of(recording: Recording) -> str:
    provider = find_provider(recording.url)
    return provider.id if provider else UNLISTED


async def serve(stack: AsyncExitStack, recordings: list[Recording]) -> str:
    """Start the upstream, and return its URL."""

    async def answer(request: web.BaseRequest) -> web.Response:
        await request.content.read()
        recording = recordings[int(request.headers["x-client-request-id"])]
        return web.Response(body=recording.response, headers=recording.headers)

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    stack.push_async_callback(runner.cleanup)
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    return f"http://127.0.0.1:{runner.addresses[0][1]}"


async def send_all(url: str, token: str, recordings: list[Recording]) -> dict[int, str]:
    """Send each call as a workflow of its own. Return the errors by the call's number."""
    errors = {}
    pending = enumerate(recordings)

    async def send(session: aiohttp.ClientSession) -> None:
        for number, recording in pending:
            target = f"{url}/{limit_of(recording)}{urlsplit(recording.url).path}"
            headers = {
                "authorization": f"Bearer {token}",
                "content-type": "application/json",
                "x-client-request-id": str(number),
                "x-raftalloc-workflow": str(number),
            }
            posted = session.post(
                URL(target, encoded=True), data=recording.request, headers=headers
            )
            async with posted as response:
                body = await response.read()
            if not response.ok:
                errors[number] = body.decode()

    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*(send(session) for _ in range(CALLERS)))
    return errors


async def read_bills(cluster: LocalCluster) -> dict[int, Bill]:
    """Sum the bills in the event log by workflow."""
    totals: dict[int, Counter[str]] = defaultdict(Counter)
    request = events_pb2.WatchRequest(
        from_index=1, filter=events_pb2.EventFilter(types=["CallsBilled"])
    )
    async with Client(cluster.endpoints, tls=cluster.tls, timeout=60) as client:
        last_index = (await client.access.who_am_i()).index
        async with aclosing(client.events.watch(request)) as batches:
            async for batch in batches:
                for event in batch.events:
                    detail = json.loads(event.detail_json)
                    total = totals[int(detail["workflow"])]
                    for key, sign in (("reported", 1), ("estimated", 1), ("withdrawn", -1)):
                        for name, count in dict(detail[key]).items():
                            total[name.removeprefix("costed_")] += sign * count
                            if key != "reported" and name.endswith("tokens"):
                                total["estimated_tokens"] += sign * count
                if batch.index >= last_index:
                    break
    return {number: _to_bill(total) for number, total in totals.items()}


def _to_bill(total: Counter[str]) -> Bill:
    read = total["cache_read_tokens"]
    written = total["cache_write_tokens"] + total["cache_write_1h_tokens"]
    prompt = total["input_tokens"] + read + written
    dollars = total["cost_nanos"] / 1e9
    is_estimate = total["estimated_tokens"] > 0
    return Bill(prompt, total["output_tokens"], read, written, dollars, is_estimate)


def agrees(actual: Bill | None, expected: Bill) -> bool:
    if actual and expected.is_estimate:
        pairs = zip(actual[:5], expected[:5], strict=True)
        return actual.is_estimate and all(each >= (least or 0) for each, least in pairs)
    if actual is None or actual[:4] != expected[:4]:
        return False
    return expected.dollars is None or math.isclose(actual.dollars, expected.dollars, abs_tol=2e-9)


async def replay(
    recordings: list[Recording],
) -> tuple[dict[int, Bill], dict[int, str], float, float]:
    """Return the bills, the errors, the budget's spending and the report's total."""
    limits = sorted(set(map(limit_of, recordings)))
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = LocalCluster.create(directory, replicas=1, any_ports=True)
        await stack.enter_async_context(cluster)
        cluster.start()
        await cluster.wait_leader(seconds=300)
        manager = ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls, timeout=60)
        await stack.enter_async_context(manager)
        listed = {name: {"list": name} for name in limits if name != UNLISTED}
        await manager.set_prices({}, token_rates=listed, currency="USD")
        for name in limits:
            await manager.set_rate_limit(name, requests="100000/s")
        # A soft budget admits the models that have no list price, whose tokens are checked too.
        await manager.set_quota("team", {}, budgets={"cost": "100000/month"}, enforcement="soft")
        await manager.bind_role("caller", "agent", quota="team")
        token = (await manager.issue_token("caller")).secret
        upstream = await serve(stack, recordings)
        options = [f"{name}={upstream}" for name in limits]
        options += [f"--allow={name}=/*" for name in limits]
        async with run_proxy(cluster, *options, "--timeout=60s") as (proxy, url):
            errors = await send_all(url, token, recordings)
            proxy.terminate()
            await proxy.wait()
        bills = await read_bills(cluster)
        spent = (await manager.get_quota_usage("team")).budgets[0].spent
        return bills, errors, spent, (await manager.analyze_cost(quota="team")).total


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    found = list(read_recordings(parser.parse_args().directory))
    checked = [(each, bill) for each in found if (bill := expected_bill(each))]
    if not checked:
        parser.error("the directory has no recorded call that reports usage")
    bills, errors, spent, reported = asyncio.run(replay([each for each, _ in checked]))
    calls = Counter[str]()
    right = Counter[str]()
    for number, (recording, expected) in enumerate(checked):
        calls[limit_of(recording)] += 1
        if agrees(bills.get(number), expected):
            right[limit_of(recording)] += 1
        else:
            print(f"{recording.name}\n  expected {expected}")
            print(f"  got      {errors.get(number) or bills.get(number)}")
    for name, count in sorted(calls.items()):
        print(f"{name:24} {right[name]:5} of {count}")
    unpriced = sum(bill.dollars is None for _, bill in checked)
    estimates = sum(bill.is_estimate for bill in bills.values())
    minimums = sum(bill.is_estimate for _, bill in checked)
    searching = sum(bill != expected_bill(each, with_searches=False) for each, bill in checked)
    print(
        f"{right.total()} of {len(checked)} calls agree; {len(found) - len(checked)} others report no usage"
    )
    print(f"{len(bills) - estimates} bills are exact, and {estimates} are estimates")
    print(f"{unpriced} have no list price, so only their tokens were compared")
    print(
        f"{minimums} omit a tool's use, so they had to be estimates of at least their tokens' cost"
    )
    print(f"{searching} include fees for searches that their usage omits")
    print(f"the budget spent {spent:.6f}, and the report shows {reported:.6f}")
    is_right = right.total() >= SHARE_MIN * len(checked)
    return 0 if is_right and math.isclose(spent, reported, abs_tol=2e-6) else 1


if __name__ == "__main__":
    sys.exit(main())
