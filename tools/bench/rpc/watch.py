"""1,000 watchers that each receive 10 events per second, under full and paced allocation load.

The watchers share one process. Each has a stream of its own, and those are spread across all replicas,
as the streams of separate processes would be.

`python -m tools.bench.rpc.watch OPTIONS` runs a load generator or the watchers.
"""

import asyncio
import json
import sys
import time
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import events_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.rpc.channels import SecureChannels
from raftalloc.runtime.system import SystemClock
from raftalloc.security.files import TlsFiles
from tools.bench.consensus import floor
from tools.bench.figures import quantiles_ms
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.bench.support.children import serve_commands
from tools.bench.support.job import WARM_SECONDS, record

if TYPE_CHECKING:
    from tools.bench.figures import Figures
    from tools.bench.support.children import Child

NAME: Final = "watch"
SIZE: Final = 1_000
AGENTS: Final = 500
"""Agents per loader. A message has two requests from each."""
WATCHED_LOADERS: Final = 2
EVERY_S: Final = 0.2
"""The message interval that gives each watched agent 10 allocations per second."""
LOADERS: Final = 8
WATCHED_PACE: Final = WATCHED_LOADERS * SIZE / EVERY_S
PACE: Final = 20_000
"""The paced rate of all loaders in allocations per second, capped at two thirds of their maximum."""
WATCHERS: Final = AGENTS * WATCHED_LOADERS
_WATCH: Final = "/raftalloc.api.v1.Events/Watch"


async def measure(context: Context) -> None:
    """Run the same load without watchers and with them."""
    for run in range(context.runs):
        await floor.measure_once(context)
        async with harness.started(
            context.directory / f"watch-{run}", kind=LocalCluster
        ) as cluster:
            loader = await cluster.caller("watch-load", module="tools.bench.rpc.watch")
            watchers = await cluster.caller("watch-watchers", module="tools.bench.rpc.watch")
            try:
                while not cluster.is_compiled():
                    await loader.call("load", seconds=WARM_SECONDS)
                context.log(f"run {run + 1} of {context.runs}: without watchers")
                unpaced_rate = await _load(context, cluster, loader, "alone")
                pace = max(min(PACE, unpaced_rate * 2 / 3), WATCHED_PACE + SIZE)
                context.log(f"run {run + 1} of {context.runs}: the same at {pace:,.0f} a second")
                context.figures.add(NAME, "paced_to", pace, "1/s")
                await _load(context, cluster, loader, "paced_alone", pace)
                await watchers.call("begin")
                context.log(f"run {run + 1} of {context.runs}: {WATCHERS} watchers")
                for name, rate in (("watched", 0.0), ("paced_watched", pace)):
                    await _load(context, cluster, loader, name, rate)
                    _record(context.figures, name, await watchers.call("seen"))
            finally:
                await watchers.stop()
                await loader.stop()


async def _load(
    context: Context, cluster: harness.BenchCluster, loader: Child, case: str, pace: float = 0.0
) -> float:
    """Run the load and return the allocations per second."""
    before, began = cluster.cpu(), time.perf_counter()
    result = await loader.call("load", seconds=context.seconds, pace=pace)
    spent = {part: total - before[part] for part, total in cluster.cpu().items()}
    busy = sum(spent.values()) / (time.perf_counter() - began)
    record(context.figures, NAME, case, result, spent)
    context.figures.add(NAME, f"{case}_cpu_replicas", busy * 100, "%")
    return float(result["grants"] / result["seconds"])


def _record(figures: Figures, case: str, result: dict[str, Any]) -> None:
    p50, p99 = quantiles_ms(result["sample"])
    figures.add(NAME, f"{case}_events_rate", result["events"] / result["seconds"], "1/s")
    figures.add(NAME, f"{case}_late_p50", p50, "ms")
    figures.add(NAME, f"{case}_late_p99", p99, "ms")
    figures.add(NAME, f"{case}_watchers_cpu", result["cpu"] / result["seconds"] * 100, "%")


def relate(figures: Figures) -> None:
    """Compare with the same load without watchers."""
    for pace, suffix in (("", ""), ("paced_", ", at a pace")):
        for name in ("rate", "p50", "p99", "cpu_replicas"):
            under = [(NAME, f"{pace}alone_{name}", 1.0)]
            over = (NAME, f"{pace}watched_{name}")
            figures.relate(f"{name} with watchers / without{suffix}", over, under)
    floor.relate_rate(figures, "allocations with watchers", NAME, "watched_rate")


async def load(client: Client, seconds: float, pace: float = 0.0) -> dict[str, Any]:
    """Allocate at a fixed rate, or at full speed with 0. Each message releases the previous grants."""
    rest = (LOADERS - WATCHED_LOADERS) * SIZE / (pace - WATCHED_PACE) if pace else 0.0
    clock = time.perf_counter
    latencies: list[float] = []
    began = clock()
    since = began + min(WARM_SECONDS, seconds)
    until = since + seconds

    async def one(number: int) -> None:
        batches = harness.Batches(client, SIZE, range(number * AGENTS, (number + 1) * AGENTS))
        every = EVERY_S if number < WATCHED_LOADERS else rest
        held = await client.allocator.apply(batches.first)
        due = clock() + number * (every or EVERY_S) / LOADERS
        while (sent_at := clock()) < until:
            if sent_at < due:
                await asyncio.sleep(min(due, until) - sent_at)
                continue
            held = await client.allocator.apply(batches.next(held))
            if since <= (received_at := clock()) < until:
                latencies.append(received_at - sent_at)
            due = max(
                due + every, clock() - every
            )  # A late loader catches up by one message at most.
        await client.allocator.apply(batches.next(held, last=True))

    before = time.process_time()
    await asyncio.gather(*map(one, range(LOADERS)))
    spent = (time.process_time() - before) * seconds / (clock() - began)
    return {"grants": len(latencies) * SIZE, "seconds": seconds, "sample": latencies, "cpu": spent}


class _Watchers:
    """Watches through a bare stub with one stream per watcher."""

    def __init__(self, endpoints: list[str], tls: TlsFiles) -> None:
        self._channels = [SecureChannels(each, tls, ()).current().raw for each in endpoints]
        self._streams: list[asyncio.Task[None]] = []
        self._late: list[float] = []
        self._events = 0
        self._since = self._cpu = 0.0
        self._clock = SystemClock()

    async def begin(self) -> None:
        """Start the watchers, and wait until each is subscribed."""
        subscribed = [asyncio.Event() for _ in range(WATCHERS)]
        self._streams = [
            asyncio.create_task(self._watch(agent, subscribed[agent])) for agent in range(WATCHERS)
        ]
        await asyncio.gather(*(each.wait() for each in subscribed))
        self.seen()

    def seen(self) -> dict[str, Any]:
        """Return the results since the previous call, or since the watchers began."""
        every = max(1, len(self._late) // 5_000)
        result = {
            "events": self._events,
            "seconds": time.perf_counter() - self._since,
            "sample": self._late[::every],
            "cpu": time.process_time() - self._cpu,
        }
        self._late, self._events = [], 0
        self._since, self._cpu = time.perf_counter(), time.process_time()
        return result

    async def _watch(self, agent: int, subscribed: asyncio.Event) -> None:
        wanted = events_pb2.EventFilter(types=["Granted"], agent_id=f"agent_{agent}")
        async for response in self._by_stub(events_pb2.WatchRequest(filter=wanted)):
            subscribed.set()
            if response.events:
                self._events += len(response.events)
                self._late.append((self._clock.wall_ms() - response.events[0].at_ms) / 1000)

    def _by_stub(self, request: events_pb2.WatchRequest) -> Any:
        """Open a watch through a stub, spreading the streams across the replicas."""
        self._channels.append(self._channels.pop(0))
        watch: Any = self._channels[0].unary_stream(
            _WATCH,
            request_serializer=events_pb2.WatchRequest.SerializeToString,
            response_deserializer=events_pb2.WatchResponse.FromString,
        )
        return watch(request)


async def main(options: dict[str, Any]) -> None:
    """Serve commands until stdin closes."""
    tls = TlsFiles(*options["tls"])
    async with Client(options["endpoints"], tls=tls, timeout=50, attempt_timeout=25) as client:
        watchers = _Watchers(options["endpoints"], tls)

        async def handle(command: str, arguments: dict[str, Any]) -> Any:
            if command == "load":
                return await load(client, **arguments)
            if command == "seen":
                return watchers.seen()
            return await watchers.begin()

        await serve_commands(handle)


BENCH: Final = Bench(NAME, "1,000 watchers under allocation load", measure, relate)

if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
