"""Mix all features through the public API of a real daemon, with the compiled fast path and metrics on.

The seed fixes the order of operations and their random numbers. Interleaving and timers follow real time, so
reproducing a failure may take several runs.
"""

import asyncio
import json
from collections import Counter
from contextlib import aclosing, suppress
from pathlib import Path
from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc import Rejected, ResourceManager, ResourceRequest
from raftalloc.api.v1 import admin_pb2, events_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.server.restore import restore
from tests.marks import campaign
from tests.random_api import access_operations as _access  # noqa: F401 - adds to OPERATIONS
from tests.random_api import analytics_operations as _analytics  # noqa: F401 - adds to OPERATIONS
from tests.random_api import pool_operations as _registered  # noqa: F401 - adds to OPERATIONS
from tests.random_api.operations import (
    EXPECTED_EVENTS,
    FAST_PATH_OPERATIONS,
    OPERATIONS,
    World,
    set_up,
)
from tests.telemetry.scrapes import scrape
from tools.support.waiting import STALLED_S, until

FAST_PATH_ROUNDS = 3
"""Opening rounds, without the features that can keep the fast path off for an entire run."""
ROUNDS_MIN = 5
ROUNDS_MAX = 30
CALLERS = 4
FAST_PATH = "raftalloc_fast_path_commands_total"
SEEDS = range(campaign(short=1, long=8))


async def wait_for_fast_path(world, port):
    """Send batches until one takes the fast path, which the daemon loads in the background."""
    batch = [ResourceRequest(agent_id="warmup_1", resources={"cpu": 0.1}, duration=0.1)] * 32
    while not (count := (await scrape(port))[FAST_PATH]):
        await world.manager.allocate_many(batch)
        await asyncio.sleep(0.3)
    return count


async def watch(client, events):
    async with aclosing(client.events.watch(events_pb2.WatchRequest(from_index=1))) as stream:
        async for response in stream:
            events.extend(response.events)


async def run_round(world, rng, operations=OPERATIONS):
    # One generator per call, so that interleaving does not change the numbers that a call draws.
    calls = [(operation, Random(rng.getrandbits(64))) for operation in operations]
    rng.shuffle(calls)

    async def caller():
        while calls:
            operation, call_rng = calls.pop()
            with suppress(Rejected):
                await operation(world, call_rng)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(CALLERS):
            tasks.create_task(caller())


async def check_state(client):
    status = await client.admin.status(admin_pb2.StatusRequest(with_digest=True))
    assert status.invariants == "ok"


async def read_log(client):
    events, index = [], 1
    while True:
        page = await client.events.read(events_pb2.ReadRequest(from_index=index, page_size=1000))
        events.extend(page.events)
        index = page.next_index
        if index > page.head_index:
            return events


def check_log(events, acknowledged):
    live, granted, tokens = set(), set(), set()
    for event in events:
        if event.type == "Granted":
            token = json.loads(event.detail_json)["token"]
            assert token not in tokens, event
            assert event.subject not in granted, event
            tokens.add(token)
            granted.add(event.subject)
            live.add(event.subject)
        elif event.type == "Ended":
            assert event.subject in live, event
            live.remove(event.subject)
    assert acknowledged <= granted
    triggered = [event.subject for event in events if event.type == "ReservationTriggered"]
    assert len(triggered) == len(set(triggered))


async def check_audit(manager, events):
    """Every event has one record, and a changed setting has its previous value."""
    log = await manager.audit_log(kinds="all", limit=len(events))
    assert [(each.log_index, each.sequence, each.event) for each in log.records] == [
        (event.index, event.sequence, event.type) for event in events
    ]
    latest = {}
    for record in log.records:
        if record.event in ("QuotaSet", "QuotaDeleted", "PoolSet", "RateLimitSet", "QueueSet"):
            key = record.kind, record.name
            if key in latest and record.previous is not None:
                assert record.previous == latest[key], record
            latest[key] = record.value


def total(metrics, name):
    return sum(value for series, value in metrics.items() if series.partition("{")[0] == name)


def check_metrics(before, events, after):
    """Compare the log with scrapes from before and after reading it, because timers keep firing."""
    counts = Counter(event.type for event in events)
    for kind, name in {
        "Granted": "raftalloc_grants_total",
        "Ended": "raftalloc_allocations_ended_total",
        "Queued": "raftalloc_requests_queued_total",
        "Refused": "raftalloc_rejections_total",
        "BudgetReached": "raftalloc_budgets_reached_total",
    }.items():
        assert 0 < total(before, name) <= counts[kind] <= total(after, name), kind
    assert total(after, "raftalloc_observer_errors_total") == 0


async def exercise(world, rng, http_port):
    await set_up(world, rng)
    warmup_commands = await wait_for_fast_path(world, http_port)
    watched = []
    async with asyncio.TaskGroup() as tasks:
        watcher = tasks.create_task(watch(world.client, watched))
        for _ in range(FAST_PATH_ROUNDS):
            await run_round(world, rng, FAST_PATH_OPERATIONS)
        for rounds in range(1, ROUNDS_MAX + 1):
            await run_round(world, rng)
            await check_state(world.client)
            missing = EXPECTED_EVENTS - {event.type for event in watched}
            if rounds >= ROUNDS_MIN and not missing:
                break
        before = await scrape(http_port)
        events = await read_log(world.client)
        check_metrics(before, events, await scrape(http_port))
        check_log(events, world.acknowledged)
        await check_audit(world.manager, events)
        await until(lambda: watched and watched[-1].index >= events[-1].index)
        watcher.cancel()
    assert watched[: len(events)] == events
    assert before[FAST_PATH] > warmup_commands, "no random operation took the fast path"
    assert not missing, "some operations never took effect"


async def exercise_after_restore(cluster, world, rng):
    """Continue with the same client, and with small and very large IDs side by side."""
    await cluster.stop()
    directory = Path(cluster.config.data_directory("n1"))
    survivor = await asyncio.to_thread(directory.rename, directory.with_suffix(".old"))
    await asyncio.to_thread(restore, survivor, cluster.config)
    cluster.start()
    await cluster.wait_leader()
    await wait_for_fast_path(world, cluster.config.replica("n1").http.port)
    for operations in (FAST_PATH_OPERATIONS, OPERATIONS, OPERATIONS):
        await run_round(world, rng, operations)
        await check_state(world.client)
    events = await read_log(world.client)
    check_log(events, world.acknowledged)
    await check_audit(world.manager, events)


@pytest.mark.heavy
@pytest.mark.cluster
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.timeout(400)
def test_random_operations_keep_the_invariants(run, free_ports, tmp_path, seed):
    grpc, raft, http = free_ports(3)
    config = tmp_path / "cluster.toml"
    config.write_text(
        'cluster.id = "random"\ntls.mode = "off"\n[replicas.n1]\n'
        f'grpc = "127.0.0.1:{grpc}"\nraft = "127.0.0.1:{raft}"\nhttp = "127.0.0.1:{http}"\n'
    )

    async def scenario():
        async with LocalCluster.from_config(tmp_path, config) as cluster:
            cluster.start()
            await cluster.wait_leader()
            try:
                async with ResourceManager(config_path=str(config), timeout=STALLED_S) as manager:
                    world, rng = World(manager), Random(seed)
                    await exercise(world, rng, http)
                    if seed == SEEDS[0]:
                        await exercise_after_restore(cluster, world, rng)
            finally:
                # The daemon's traceback explains a failure better than the client's timeout.
                log = cluster.log("n1").read_text()
                assert "Traceback" not in log, log[log.find("Traceback") :]
            assert cluster.alive("n1")

    run(scenario(), timeout=380)  # allows for compiling the fast path with a cold cache
