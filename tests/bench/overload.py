"""The client processes of the overload benchmark: a load generator and a probe."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import Counter
from functools import partial
from typing import Any, Final

from raftalloc.api.ranks import CRITICAL, LOW, MEDIUM
from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.client import Client
from raftalloc.client.handles.keepalive import KeepAlive
from raftalloc.errors import Overloaded
from raftalloc.security.files import TlsFiles
from tests.bench import ours
from tests.bench.children import answer_lines

SIZE: Final = 1_000
PRIORITIES: Final = (MEDIUM, LOW, LOW, LOW, LOW, LOW)
"""At three times the peak rate, MEDIUM work alone needs half of the cluster."""
LEASES: Final = 100
LEASE_TTL_MS: Final = 2_000
PROBE_INTERVAL_S: Final = 0.05
_APPLY: Final = "/raftalloc.api.v1.Allocator/Apply"


class Load:
    """Allocates and releases batches. Goodput counts those released before the run ends."""

    def __init__(self, client: Client, seconds: float) -> None:
        self._client = client
        self._batches = ours.Batches(client, SIZE, small=True)
        self._requests = {}
        for priority in (LOW, MEDIUM):
            for form in self._batches.first.forms:
                form.priority = priority
            self._requests[priority] = self._batches.first.SerializeToString()
        self._seconds = seconds
        self._start = time.perf_counter()
        self._offered = Counter()
        self._shed = Counter()
        self._completed = 0

    @property
    def _elapsed(self) -> float:
        return time.perf_counter() - self._start

    async def closed_loop(self, callers: int) -> dict[str, float]:
        """Keep `callers` batches in flight."""

        async def call() -> None:
            while self._elapsed < self._seconds:
                await self._cycle(MEDIUM)

        await asyncio.gather(*(call() for _ in range(callers)))
        return self._summary()

    async def open_loop(self, rate: float) -> dict[str, float]:
        """Offer `rate` allocations per second, however the cluster responds."""
        tasks = []
        while self._elapsed < self._seconds:
            while len(tasks) * SIZE <= self._elapsed * rate:
                priority = PRIORITIES[len(tasks) % len(PRIORITIES)]
                tasks.append(asyncio.create_task(self._cycle(priority)))
            await asyncio.sleep(SIZE / rate)
        await asyncio.gather(*tasks)
        return self._summary()

    async def _cycle(self, priority: int) -> None:
        """Send a batch once, so that retries do not alter the offered rate."""
        caller = self._client._caller
        request = allocator_pb2.ApplyRequest.FromString(self._requests[priority])
        (sequences,) = await caller.assign_row_sequences(request, priority)
        if self._elapsed < self._seconds:
            self._offered[priority] += SIZE
        try:
            granted = await caller.call_replica("", _APPLY, request, allocator_pb2.ApplyResponse)
        except Overloaded:
            self._shed[priority] += SIZE
            return
        finally:
            caller.sessions.release(sequences)
        await self._client.allocator.apply(self._batches.next(granted, last=True))
        if self._elapsed < self._seconds:
            self._completed += SIZE

    def _summary(self) -> dict[str, float]:
        return {
            "offered": self._offered.total() / self._seconds,
            "goodput": self._completed / self._seconds,
            "low_shed": self._shed[LOW] / self._seconds,
            "medium_shed": self._shed[MEDIUM] / self._seconds,
        }


async def probe(client: Client, seconds: float) -> dict[str, Any]:
    """Hold leases, and time CRITICAL requests from when each was due to be sent."""
    allocator = client.allocator
    request = ours.request(0, 10, 16)
    request.priority, request.lease_ttl_ms = CRITICAL, LEASE_TTL_MS
    responses = await allocator.allocate_many([request] * LEASES)
    leases = [response.granted.allocations[0] for response in responses]
    keep_alive = KeepAlive(lambda renewal, timeout: allocator.renew(renewal, timeout=timeout))
    for lease in leases:
        keep_alive.start(lease, on_renewal=lambda _: None, on_loss=lambda _: None)

    async def time_request(due: float) -> float:
        await asyncio.sleep(due - time.perf_counter())
        response = await allocator.allocate(request)
        latency = time.perf_counter() - due
        await allocator.release_many([ours.release(response.granted.allocations[0])])
        return latency

    start, count = time.perf_counter(), round(seconds / PROBE_INTERVAL_S)
    latencies = await asyncio.gather(
        *(time_request(start + number * PROBE_INTERVAL_S) for number in range(count))
    )
    live = await allocator.get_many([lease.id for lease in leases])
    await keep_alive.close()
    await allocator.release_many([ours.release(lease) for lease in leases])
    return {"latencies": latencies, "leases_lost": live.count(None)}


async def _handle(client: Client, command: str, arguments: dict[str, Any]) -> Any:
    if command == "probe":
        return await probe(client, **arguments)
    load = Load(client, arguments.pop("seconds"))
    return await getattr(load, command)(**arguments)


async def main(options: dict[str, Any]) -> None:
    tls = TlsFiles(*options["tls"])
    async with Client(options["endpoints"], tls=tls, timeout=50, attempt_timeout=25) as client:
        await answer_lines(partial(_handle, client))


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
