"""Linearizable reads, of single allocations and of 10,000 per call.

`python -m tools.bench.rpc.reads OPTIONS` runs the caller.
"""

import asyncio
import json
import sys
import time
from dataclasses import astuple
from itertools import cycle
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.rpc.channels import SecureChannels
from raftalloc.client.rpc.status import READ
from raftalloc.security.files import TlsFiles
from tools.bench.consensus import floor
from tools.bench.figures import quantiles_ms
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.bench.support.children import Child, serve_commands
from tools.bench.support.job import WARM_SECONDS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tools.bench.figures import Figures

NAME: Final = "reads"
LIVE: Final = 15_000
ROWS: Final = 10_000
CALLERS: Final = (1, 64)
BULK_CALLERS: Final = 4
_GET: Final = "/raftalloc.api.v1.Allocator/Get"
_LIST: Final = "/raftalloc.api.v1.Allocator/List"
_CASES: Final = (
    *((name, callers, 1) for callers in CALLERS for name in ("empty", "get", "stale", "client")),
    ("get_many", BULK_CALLERS, ROWS),
    ("list", BULK_CALLERS, ROWS),
)
"""The type of read, the number of callers and the rows per response."""


async def measure(context: Context) -> None:
    """Run every case in every run. `stale` reads from a follower, and the others from the leader."""
    for run in range(context.runs):
        await floor.measure_once(context)
        async with harness.started(
            context.directory / f"reads-{run}", kind=LocalCluster
        ) as cluster:
            tls = cluster.replicas.config.tls_files(cluster.leader)
            assert tls is not None, "the cluster has no certificates"
            log = context.directory / "empty.log"
            server = await Child.start("tools.bench.rpc.empty_server", log, tls=astuple(tls))
            caller = await cluster.caller("reads", module="tools.bench.rpc.reads")
            try:
                follower = next(n for n in cluster.replicas.replica_ids if n != cluster.leader)
                addresses = {
                    "empty": f"127.0.0.1:{await server.call('port')}",
                    "stale": cluster.replicas.endpoint(follower),
                }
                await caller.call("fill")
                for name, callers, rows in _CASES:
                    context.log(f"run {run + 1} of {context.runs}: {name} by {callers}")
                    result = await caller.call(
                        name,
                        address=addresses.get(name, cluster.replicas.endpoint(cluster.leader)),
                        callers=callers,
                        seconds=context.seconds,
                    )
                    _record(context.figures, f"{name}_{callers}", rows, result)
            finally:
                await caller.stop()
                await server.stop()


def _record(figures: Figures, case: str, rows: int, result: dict[str, Any]) -> None:
    p50, p99 = quantiles_ms(result["sample"])
    figures.add(NAME, f"{case}_rate", result["calls"] * rows / result["seconds"], "1/s")
    figures.add(NAME, f"{case}_p50", p50, "ms")
    figures.add(NAME, f"{case}_p99", p99, "ms")


def relate(figures: Figures) -> None:
    """Compare with empty calls and with round trips, which only linearizable reads need."""
    for name in ("get", "stale", "client"):
        for callers in CALLERS:
            over, under = f"{name}_{callers}_rate", f"empty_{callers}_rate"
            figures.relate(f"{name}_{callers} / empty calls", (NAME, over), [(NAME, under, 1.0)])
    for name, trips in (("get", 2), ("stale", 1)):
        floor.relate_time(figures, f"{name} alone", (NAME, f"{name}_1_p50"), syncs=0, trips=trips)


class _Reader:
    """Makes each type of read."""

    def __init__(self, client: Client, tls: TlsFiles) -> None:
        self._client = client
        self._tls = tls
        self._ids: list[int] = []

    async def fill(self) -> None:
        """Create LIVE allocations like those of the other benchmarks."""
        batches = harness.Batches(self._client, 1_000)
        while len(self._ids) < LIVE:
            response = await self._client.allocator.apply(batches.first)
            self._ids += [number for number in response.allocation_id if number]

    def call(self, name: str, address: str) -> Callable[[], Awaitable[Any]]:
        """Make one read of the given type."""
        ids = cycle(self._ids)
        channel = SecureChannels(address, self._tls, (_ANY_SIZE,)).current().raw
        if name == "empty":
            empty: Any = channel.unary_unary("/empty.Empty/Call")
            return lambda: empty(b"")
        if name == "client":
            get_one = self._client.allocator.get
            return lambda: get_one(allocator_pb2.GetRequest(id=next(ids)))
        if name == "list":
            page = allocator_pb2.ListRequest(
                in_columns=True, page_size=ROWS, state=types_pb2.Allocation.STATE_LIVE
            )
            pages: Any = _stub(channel, _LIST, allocator_pb2.ListResponse)
            return lambda: pages(page)
        get: Any = _stub(channel, _GET, allocator_pb2.GetResponse)
        if name == "get_many":
            many = allocator_pb2.GetRequest(ids=self._ids[:ROWS])
            return lambda: get(many)
        metadata = ((READ, "any"),) if name == "stale" else ()
        return lambda: get(allocator_pb2.GetRequest(id=next(ids)), metadata=metadata)

    async def load(self, name: str, address: str, callers: int, seconds: float) -> dict[str, Any]:
        """Read as fast as possible."""
        call, clock, latencies = self.call(name, address), time.perf_counter, []
        since = clock() + min(WARM_SECONDS, seconds)
        until = since + seconds

        async def one() -> None:
            while (sent_at := clock()) < until:
                await call()
                if since <= (received_at := clock()) < until:
                    latencies.append(received_at - sent_at)

        await asyncio.gather(*(one() for _ in range(callers)))
        every = max(1, len(latencies) // 5_000)
        return {"calls": len(latencies), "seconds": seconds, "sample": latencies[::every]}


_ANY_SIZE: Final = ("grpc.max_receive_message_length", -1)


def _stub(channel: Any, method: str, response: Any) -> Any:
    return channel.unary_unary(
        method,
        request_serializer=lambda request: request.SerializeToString(),
        response_deserializer=response.FromString,
    )


async def main(options: dict[str, Any]) -> None:
    """Serve commands until stdin closes."""
    tls = TlsFiles(*options["tls"])
    async with Client(options["endpoints"], tls=tls, timeout=50, attempt_timeout=25) as client:
        reader = _Reader(client, tls)

        async def handle(command: str, arguments: dict[str, Any]) -> Any:
            return await (reader.fill() if command == "fill" else reader.load(command, **arguments))

        await serve_commands(handle)


BENCH: Final = Bench(NAME, "reads of one allocation and of 10,000", measure, relate)

if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
