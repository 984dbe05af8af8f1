"""The web UI on a large cluster: the time to load each page, and the cost of ten open pages.

Chromium loads each page with empty caches. For throughput, the queries that it made for ten of the
pages are polled on the browser's schedule, without it, because browsers do not run on the replicas'
machines. The UI's server does run there.
"""

import asyncio
import shutil
import time
from typing import TYPE_CHECKING, Any, Final

import aiohttp
from playwright.async_api import async_playwright

from raftalloc.api.v1 import allocator_pb2, quotas_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.support.browser import SETTLED, launch_options, running_ui

if TYPE_CHECKING:
    from tools.bench.figures import Figures
    from tools.support.browser import UiProcess

NAME: Final = "ui"
NODES: Final = 10_000
LIVE: Final = 100_000
WAITING: Final = 100
CALLERS: Final = 64
DURATION_FACTOR: Final = 6
WINDOW_SECONDS: Final = 2.0
SLICE_SECONDS: Final = 1.0
OPEN_PAGES: Final = (
    "", "fleet", "node?id=node-7", "queue", "allocations", "quotas", "reservations", "limits",
    "trends", "audit",
)  # fmt: skip
PAGES: Final = (
    *OPEN_PAGES, "allocation?id=50", "try?cpu=2", "quota?name=agent", "bottlenecks", "efficiency",
    "forecast", "cost", "search?q=node-77", "allocations?state=ended", "workflows",
    "workflow?id=nightly", "tokens",
)  # fmt: skip

LOADED: Final = ".cause"
"""The queue with its causes. Start estimates arrive later, and are timed separately."""

Queries = dict[str, set[tuple[str, str]]]
"""The URL and body of each query, by page."""


async def measure(context: Context) -> None:
    """Load every page, then alternate between throughput with and without open pages."""
    executable = shutil.which("chromium")
    assert executable, "chromium is not on PATH"
    shrink = 10 if context.quick else 1
    context.log(f"registering {NODES // shrink} nodes and {LIVE // shrink} allocations")
    async with harness.started(
        context.directory / NAME, NODES // shrink, kind=LocalCluster
    ) as cluster:
        await _fill(cluster, LIVE // shrink)
        with running_ui(cluster.replicas) as ui:
            session, queries = await _load_pages(context, ui, executable)
            await _compare_throughput(context, cluster, ui, session, queries)


async def _fill(cluster: harness.BenchCluster, live: int) -> None:
    replicas = cluster.replicas
    async with Client(
        replicas.endpoints, tls=replicas.tls, timeout=50, attempt_timeout=25
    ) as client:
        granted = await harness.Batches(client, 1000).fill(1, live // 1000)
        assert granted == live
        await cluster.wait_compiled()
        # These wait for their own quota, so they do not hold up the measured callers.
        request = allocator_pb2.AllocateRequest(
            agent_id="waiter",
            workflow_id="nightly",
            resources={"cpu": 1000},
            duration_ms=3_600_000,
            wait_ms=7_200_000,
        )
        quota = quotas_pb2.SetQuotaRequest(agent_type="waiter", limits={"cpu": 1000})
        await client.quotas.set_quota(quota)
        batch = allocator_pb2.AllocateBatchRequest(requests=[request] * (WAITING + 1))
        await client.allocator.allocate_batch(batch)


async def _load_pages(context: Context, ui: UiProcess, executable: str) -> tuple[str, Queries]:
    queries: Queries = {path: set() for path in PAGES}
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(**launch_options(executable))
        link = await asyncio.to_thread(ui.next_link)
        for run in range(context.runs):
            for path in PAGES:
                page = await (await browser.new_context()).new_page()

                def record(request: Any, path: str = path) -> None:
                    if "/api/query/" in request.url:
                        queries[path].add((request.url, request.post_data))

                page.on("request", record)
                began = time.perf_counter()
                await page.goto(link.replace("/#", f"/{path}#"), wait_until="commit")
                await page.wait_for_selector(LOADED if path == "queue" else SETTLED)
                elapsed_ms = (time.perf_counter() - began) * 1000
                if path == "queue":
                    await page.wait_for_selector("td strong time", timeout=120_000)
                    estimated_ms = (time.perf_counter() - began) * 1000
                    context.figures.add(NAME, "estimates on /queue", estimated_ms, "ms")
                problems = await page.locator(".problem").all_inner_texts()
                assert not problems, f"/{path}: {problems}"
                context.figures.add(NAME, f"load /{path.partition('?')[0]}", elapsed_ms, "ms")
                link = await asyncio.to_thread(ui.next_link)
                session = await page.evaluate("localStorage.session")
                if (run, path) != (context.runs - 1, PAGES[-1]):
                    # Signing out discards the server's cache and connections.
                    await page.evaluate("import('/static/api.js').then(api => api.signOut())")
                await page.context.close()
        await browser.close()
    return session, queries


class _OpenPages:
    """Polls queries on the browser's schedule, by a clock that runs only during `poll`."""

    def __init__(self, http: aiohttp.ClientSession, queries: list[tuple[str, str]]) -> None:
        self._http, self._queries = http, queries
        self._due_in = [0.0] * len(queries)

    async def poll(self, seconds: float) -> None:
        """Poll for a while, and wait for the last replies."""
        end = time.perf_counter() + seconds
        await asyncio.gather(*(self._poll_one(number, end) for number in range(len(self._due_in))))

    async def _poll_one(self, number: int, end: float) -> None:
        url, body = self._queries[number]
        due = time.perf_counter() + self._due_in[number]
        while due < end:
            await asyncio.sleep(due - time.perf_counter())
            async with self._http.post(url, data=body) as response:
                reply = await response.json()
            assert "error" not in reply, (url, reply)
            due = time.perf_counter() + reply["lifetime_ms"] / 1000 + 0.125
        self._due_in[number] = due - end
        await asyncio.sleep(end - time.perf_counter())


async def _compare_throughput(
    context: Context, cluster: harness.BenchCluster, ui: UiProcess, session: str, queries: Queries
) -> None:
    """Alternate short windows, because the machine's speed drifts by more than the difference."""
    caller = await cluster.caller("client")
    headers = {"Origin": ui.origin, "Authorization": f"Session {session}"}

    async def drive() -> int:
        return (await caller.call("drive", callers=CALLERS, seconds=SLICE_SECONDS))["grants"]

    try:
        await caller.call("drive", callers=CALLERS, seconds=context.seconds)
        async with aiohttp.ClientSession(headers=headers) as http:
            pages = _OpenPages(http, [query for path in OPEN_PAGES for query in queries[path]])
            for run in range(context.runs):
                context.log(f"throughput with and without open pages, run {run + 1}")
                opened, closed = [], []
                before = cpu_seconds(ui.process.pid)
                while len(opened) * SLICE_SECONDS < context.seconds * DURATION_FACTOR:
                    polling = asyncio.create_task(pages.poll(WINDOW_SECONDS))
                    while not polling.done():
                        opened.append(await drive())
                    await polling
                    while len(closed) < len(opened):
                        closed.append(await drive())
                seconds = len(opened) * SLICE_SECONDS
                used = (cpu_seconds(ui.process.pid) - before) / seconds
                context.figures.add(NAME, "rate, no pages", sum(closed) / seconds, "1/s")
                context.figures.add(NAME, "rate, ten pages", sum(opened) / seconds, "1/s")
                context.figures.add(NAME, "ten pages / no pages", sum(opened) / sum(closed), "")
                context.figures.add(NAME, "UI server, ten pages", used * 100, "% of a core")
    finally:
        await caller.stop()


def relate(figures: Figures) -> None:
    """The target is at least 0.95."""
    over, under = (NAME, "rate, ten pages"), [(NAME, "rate, no pages", 1.0)]
    figures.relate("throughput with ten pages / without", over, under)


BENCH: Final = Bench(NAME, "web UI page loads, and the cost of ten open pages", measure, relate)
