"""The client processes of the overload benchmark: a load generator and a probe."""

import asyncio
import copy
import gc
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
from raftalloc.errors import OutcomeUnknown, Unavailable
from raftalloc.security.files import TlsFiles
from tools.bench.support import harness
from tools.bench.support.children import serve_commands

SIZE: Final = 1_000
PRIORITIES: Final = (MEDIUM, LOW, LOW, LOW, LOW, LOW)
"""At three times the closed-loop rate, MEDIUM work alone needs half of the cluster."""
CALLERS: Final = 32
"""Callers per priority that retry: enough for LOW to exceed its share of the queue 2.5 times."""
LEASES: Final = 100
LEASE_TTL_MS: Final = 2_000
PROBE_INTERVAL_S: Final = 0.05
_APPLY: Final = "/raftalloc.api.v1.Allocator/Apply"


class Load:
    """Allocates and releases batches. Goodput counts those released before the run ends."""

    def __init__(self, client: Client, seconds: float) -> None:
        self._client = client
        self._batches = harness.Batches(client, SIZE, small=True)
        self._requests = {}
        for priority in (LOW, MEDIUM):
            for form in self._batches.first.forms:
                form.priority = priority
            self._requests[priority] = copy.deepcopy(self._batches.first)
        self._seconds = seconds
        self._start = time.perf_counter()
        self._callers = {priority: asyncio.Semaphore(CALLERS) for priority in (LOW, MEDIUM)}
        self._faults = client.faults
        self._completed = Counter()

    @property
    def _elapsed(self) -> float:
        return time.perf_counter() - self._start

    async def closed_loop(self, callers: int) -> dict[str, float]:
        """Keep `callers` batches in flight."""

        async def call() -> None:
            while self._elapsed < self._seconds:
                await self._send_with_retries(MEDIUM)

        await asyncio.gather(*(call() for _ in range(callers)))
        return self._summary()

    async def open_loop(self, rate: float, flood: bool) -> dict[str, float]:
        """Offer `rate` allocations per second, however the cluster responds."""
        send = self._send_once if flood else self._send_with_retries
        tasks = []
        while self._elapsed < self._seconds:
            while len(tasks) * SIZE <= self._elapsed * rate:
                tasks.append(asyncio.create_task(send(PRIORITIES[len(tasks) % len(PRIORITIES)])))
            await asyncio.sleep(SIZE / rate)
        summary = {"offered": len(tasks) * SIZE / self._seconds, **self._summary()}
        await asyncio.gather(*tasks)
        return summary

    async def _send_with_retries(self, priority: int) -> None:
        """Wait for a free caller, which uses the client and so honours the retry delay."""
        async with self._callers[priority]:
            if self._elapsed < self._seconds:
                granted = await self._client.allocator.apply(self._requests[priority])
                await self._release(priority, granted)

    async def _send_once(self, priority: int) -> None:
        """Send at once, ignoring earlier retry delays. Drop the batch if it fails."""
        try:
            granted = await self._client._caller.call_replica(
                self._client.leader, _APPLY, self._requests[priority], allocator_pb2.ApplyResponse
            )
        except Unavailable, OutcomeUnknown:
            return
        await self._release(priority, granted)

    async def _release(self, priority: int, granted: allocator_pb2.ApplyResponse) -> None:
        await self._client.allocator.apply(self._batches.next(granted, last=True))
        if self._elapsed < self._seconds:
            self._completed[priority] += SIZE

    def _summary(self) -> dict[str, float]:
        return {
            "goodput": self._completed.total() / self._seconds,
            "medium_goodput": self._completed[MEDIUM] / self._seconds,
            "refused": (self._client.faults - self._faults) * SIZE / self._seconds,
        }


async def probe(client: Client, seconds: float) -> dict[str, Any]:
    """Hold leases, and time CRITICAL requests from when each was due to be sent."""
    allocator = client.allocator
    request = harness.request(0, 10, 16)
    request.priority, request.lease_ttl_ms = CRITICAL, LEASE_TTL_MS
    responses = await allocator.allocate_many([request] * LEASES)
    leases = [response.granted.allocations[0] for response in responses]
    keep_alive = KeepAlive(lambda renewal, timeout: allocator.renew(renewal, timeout=timeout))
    for lease in leases:
        keep_alive.start(lease, on_renewal=lambda *_: None, on_loss=lambda *_: None)

    async def time_request(due: float) -> float:
        await asyncio.sleep(due - time.perf_counter())
        response = await allocator.allocate(request)
        latency = time.perf_counter() - due
        await allocator.release_many([harness.release(response.granted.allocations[0])])
        return latency

    gc.freeze()  # A full collection in this process would count as the cluster's latency.
    start, count = time.perf_counter(), round(seconds / PROBE_INTERVAL_S)
    latencies = await asyncio.gather(
        *(time_request(start + number * PROBE_INTERVAL_S) for number in range(count))
    )
    live = await allocator.get_many([lease.id for lease in leases])
    await keep_alive.close()
    await allocator.release_many([harness.release(lease) for lease in leases])
    return {"latencies": latencies, "leases_lost": live.count(None)}


async def _handle(client: Client, command: str, arguments: dict[str, Any]) -> Any:
    if command == "probe":
        return await probe(client, **arguments)
    load = Load(client, arguments.pop("seconds"))
    gc.freeze()  # A full collection would stop the load, and take a core from the cluster.
    return await getattr(load, command)(**arguments)


async def main(options: dict[str, Any]) -> None:
    tls = TlsFiles(*options["tls"])
    async with Client(options["endpoints"], tls=tls, timeout=50, attempt_timeout=25) as client:
        await serve_commands(partial(_handle, client))


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
