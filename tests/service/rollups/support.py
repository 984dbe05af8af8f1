"""An embedded replica whose history is older than its retention."""

import asyncio
from contextlib import asynccontextmanager

import psutil

from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2, ledger_pb2
from raftalloc.client.client import Client
from raftalloc.config import embedded_config
from raftalloc.runtime.system import SystemClock
from raftalloc.server.embedded import open_embedded

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


class PastClock(SystemClock):
    def __init__(self, days_ago: int) -> None:
        super().__init__()
        self._offset_ms = days_ago * DAY_MS

    def wall_ms(self) -> int:
        return super().wall_ms() - self._offset_ms


@asynccontextmanager
async def opened(directory, days_ago: int = 0, **environment: str):
    config = embedded_config(directory, {"RAFTALLOC_STORAGE_RETENTION_DAYS": "7", **environment})
    replica = await open_embedded(directory, config=config, clock=PastClock(days_ago))
    try:
        async with Client(transport=replica.transport, timeout=60) as client:
            yield client
    finally:
        await replica.close()


async def allocate(client: Client, agent: str, cpu: int, duration_ms: int = 0):
    request = allocator_pb2.AllocateRequest(
        agent_id=agent, resources={"cpu": cpu}, duration_ms=duration_ms
    )
    return (await client.allocator.allocate(request)).granted.allocations[0]


async def age(directory) -> None:
    """Grant `longrun` and `early` 9 days ago and `recent` 4 days ago, then prune the first day."""
    async with opened(directory, 9) as client:
        node = fleet_pb2.RegisterNodeRequest(node_id="n", capacity={"cpu": 16}, static=True)
        await client.fleet.register_node(node)
        await allocate(client, "longrun", 2)
        await allocate(client, "early", 2, 20_000)
    async with opened(directory, 4) as client:
        await allocate(client, "recent", 4, HOUR_MS)
    async with opened(directory) as client:
        for _ in range(2):
            await allocate(client, "today", 1, 1)
            await client.admin.snapshot()
        async with asyncio.timeout(60):
            while (await client.admin.status()).lowest_index < 4:  # noqa: ASYNC110 - another process folds first
                await asyncio.sleep(0.05)


async def used(client: Client, from_ms: int = 0, until_ms: int = 0):
    """Return a report by agent, and the unit-ms that each agent used."""
    request = ledger_pb2.ReportRequest(by="agent", from_ms=from_ms, until_ms=until_ms)
    report = await client.usage.report(request)
    lines = (line for line in report.lines if line.account == "used")
    return report, {line.group: line.unit_seconds * 1000 + line.unit_ms for line in lines}


async def history(client: Client, agent: str = "") -> events_pb2.HistoryResponse:
    return await client.events.history(events_pb2.HistoryRequest(agent_id=agent))


def worker_of(directory) -> psutil.Process:
    """Return the process that has the directory's rollups open."""
    [worker] = (
        child
        for child in psutil.Process().children(recursive=True)
        if any(file.path.startswith(f"{directory}/rollups/") for file in child.open_files())
    )
    return worker
