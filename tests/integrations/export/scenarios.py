"""Cluster histories for the exporters' tests, and the rows that they should produce."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

from raftalloc.api.v1 import allocator_pb2, audit_pb2, events_pb2, fleet_pb2, quotas_pb2
from raftalloc.cli.commands.events.main import BOOKKEEPING
from raftalloc.client.client import Client
from raftalloc.config import embedded_config
from raftalloc.integrations.export.runner import catch_up
from raftalloc.integrations.postgres.exporter import PostgresExporter
from raftalloc.integrations.redis.exporter import RedisExporter
from raftalloc.runtime.system import SystemClock
from raftalloc.server.embedded import open_embedded
from tools.support.waiting import WAIT_TIMEOUT_S

HOSTILE_NAMES = [
    "'); DROP TABLE allocations; --",
    '%s %(x)s $1 {a} "quoted"',
    r"back\slash \u0000 \\u0000 \.",
    "*3 $5 FLUSHALL a:b [red]",
    "\u202eright to left \U0001f600 \u2028",
    "é" * 128,
]


class ShiftedClock(SystemClock):
    def __init__(self, hours):
        self.hours = hours

    def wall_ms(self):
        return super().wall_ms() + int(self.hours * 3_600_000)


@asynccontextmanager
async def replica(directory, hours_later=0, config=None):
    """Open an embedded replica. It takes its time from the wall clock at each start."""
    config = config or embedded_config(directory)
    config = replace(config, storage=replace(config.storage, retention_days=7))  # For `prune`.
    embedded = await open_embedded(directory, clock=ShiftedClock(hours_later), config=config)
    try:
        async with Client(transport=embedded.transport, timeout=WAIT_TIMEOUT_S) as client:
            yield client
    finally:
        await embedded.close()


async def register(client, node_id="n1", **attributes):
    capacity = {"cpu": 1_000_000, "memory": 65_536}
    request = fleet_pb2.RegisterNodeRequest(
        node_id=node_id, capacity=capacity, attributes=attributes, static=True
    )
    await client.fleet.register_node(request)


async def set_quota(client, name, parent="", **limits):
    await client.quotas.set_quota(
        quotas_pb2.SetQuotaRequest(agent_type=name, parent=parent, limits=limits)
    )


async def allocate(client, agent_id="etl_1", **fields):
    request = allocator_pb2.AllocateRequest(
        agent_id=agent_id, **{"resources": {"cpu": 1000}, **fields}
    )
    return (await client.allocator.allocate(request)).granted.allocations[0]


def owned(allocation):
    return {
        "allocation_id": allocation.id,
        "fencing_token": allocation.fencing_token,
        "agent_id": allocation.agent_id,
    }


async def release(client, allocation):
    await client.allocator.release(allocator_pb2.ReleaseRequest(**owned(allocation)))


async def prune(client):
    """Let retention remove the entries from before this start of the replica."""
    lowest = (await client.admin.status()).applied_index - 1
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while (await client.events.read(events_pb2.ReadRequest())).lowest_index < lowest:
            await set_quota(client, "tick")
            await client.admin.snapshot()


async def read_log(client, *types):
    events, index = [], 0
    while True:
        request = events_pb2.ReadRequest(from_index=index, page_size=1000, filter={"types": types})
        page = await client.events.read(request)
        events += [event for event in page.events if event.type not in BOOKKEEPING]
        index = page.next_index
        if index > page.head_index:
            return events


async def until(read):
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not read():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


def postgres_exporter(client, server, **options):
    options = {"schema": "raftalloc", "timeout": WAIT_TIMEOUT_S, **options}
    return PostgresExporter(client, options.pop("url", server.url), **options)


def redis_exporter(client, server, **options):
    options = {
        "prefix": "raftalloc",
        "events_max": 1000,
        "interval": 1,
        "timeout": WAIT_TIMEOUT_S,
        **options,
    }
    return RedisExporter(client, options.pop("url", server.url), hidden=BOOKKEEPING, **options)


async def export(exporter):
    """Catch up, and return the messages about resynchronizing."""
    reports = []
    try:
        await catch_up(exporter, reports.append)
    finally:
        await exporter.close()
    return [report.message for report in reports]


def positions(entries):
    """Return the log positions of a Redis stream's events."""
    return [(int(each["index"]), int(each["sequence"])) for each in entries if "index" in each]


async def check_stream(client, server):
    """Check that the stream holds every event exactly once, in order."""
    assert positions(server.events()) == [
        (each.index, each.sequence) for each in await read_log(client)
    ]


async def check_allocations(client, server):
    ended = {event.subject for event in await read_log(client, "Ended")}
    expected = [
        (event.subject, event.agent_id, event.subject in ended)
        for event in await read_log(client, "Granted")
    ]
    assert server.query(
        "SELECT id, agent_id, ended_at IS NOT NULL FROM allocations ORDER BY id"
    ) == sorted(expected)


async def check_audit(client, server):
    pages = client.audit.read_pages(audit_pb2.AuditReadRequest(page_size=1000))
    expected = [
        (each.index, each.sequence, each.summary) async for page in pages for each in page.records
    ]
    assert expected
    assert (
        server.query("SELECT log_index, sequence, summary FROM audit_events ORDER BY 1, 2")
        == expected
    )
