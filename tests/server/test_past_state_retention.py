"""Past states reach as far back as the retained events, however a replica came by its data."""

import asyncio
import shutil
from contextlib import asynccontextmanager

import pytest

from raftalloc.api.v1 import admin_pb2, allocator_pb2
from raftalloc.cli.commands.cluster.live_backup import back_up_cluster
from raftalloc.cli.commands.cluster.status_problems import find_problems, find_warnings
from raftalloc.client.client import Client
from raftalloc.config import embedded_config
from raftalloc.errors import Compacted
from raftalloc.security import key_files
from raftalloc.security.keyring import NO_ENCRYPTION
from raftalloc.server import restore_events
from raftalloc.service.fsm import scrubber
from tests.integrations.export.scenarios import ShiftedClock, allocate, register, replica, set_quota
from tests.server.support.cluster import running_cluster
from tests.server.support.damage import flip_byte
from tests.server.support.restore import restore_embedded
from tests.server.support.workers import forked_workers  # noqa: F401 - autouse
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

LATER_HOURS = 8 * 24
GRANTS = 8


async def wait_for_status(client, condition, **options):
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not condition(status := await client.admin.status(**options)):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return status


async def grant_with_snapshots(client, snapshot=None):
    """Return the allocations, and the status once the first week's events are gone."""
    allocations = []
    for _ in range(GRANTS):
        allocations.append(await allocate(client))
        await (snapshot or client.admin.snapshot)()
    return allocations, await wait_for_status(client, lambda status: status.history_from_index)


async def check_history(client, allocations, before):
    """Check that every retained state and decision is there, and no earlier one."""

    async def count_live(**position):
        request = allocator_pb2.ListRequest(**position)
        return len((await client.allocator.list(request)).allocations)

    status = await client.admin.status()
    assert status.history_from_index == before.history_from_index < status.lowest_index
    assert status.history_from_ms == before.history_from_ms
    assert await count_live(at_time_ms=status.history_from_ms - 3_600_000) == 0
    for count, allocation in enumerate(allocations, 1):
        assert await count_live(at_index=allocation.index) == count
    request = allocator_pb2.ExplainRequest(request_id=allocations[0].id)
    assert (await client.allocator.explain(request)).ByteSize()
    with pytest.raises(Compacted):
        await count_live(at_time_ms=status.history_from_ms - (LATER_HOURS + 1) * 3_600_000)


async def use_for_eight_days(directory, config=None):
    async with replica(directory, config=config) as client:
        await register(client)
    async with replica(directory, LATER_HOURS, config) as client:
        return await grant_with_snapshots(client)


async def reopen_and_check(directory, history, config=None):
    async with replica(directory, LATER_HOURS, config) as client:
        await check_history(client, *history)


def test_history_survives_a_restart_and_a_key_rotation(run, tmp_path):
    data = tmp_path / "data"
    key_files.create_key_file(keys := tmp_path / "keys")
    config = embedded_config(data, {"RAFTALLOC_ENCRYPTION_KEY_FILE": str(keys)})
    history = run(use_for_eight_days(data, config))
    run(reopen_and_check(data, history, config))
    key_files.add_active_key(keys)
    run(reopen_and_check(data, history, config))
    assert len(list(data.glob("events/snapshots/*/state"))) > GRANTS
    assert len(list(data.glob("events/snapshots/*/db"))) == 2


@pytest.mark.parametrize("source", ["backup", "old"])
def test_history_survives_a_restore(run, tmp_path, monkeypatch, source):
    async def back_up():
        async with replica(tmp_path / "old", LATER_HOURS) as client:
            await back_up_cluster(client, tmp_path / "backup", NO_ENCRYPTION)

    history = run(use_for_eight_days(tmp_path / "old"))
    run(back_up())
    monkeypatch.setattr(restore_events, "SPACING_BYTES_MIN", 1)
    monkeypatch.setattr(restore_events, "SPACING_STATES_MIN", 0)
    clock = ShiftedClock(LATER_HOURS)
    result, directory = restore_embedded(tmp_path / source, tmp_path / "new", clock=clock)
    assert result.warnings == ()
    assert len(list(directory.glob("events/snapshots/*"))) > GRANTS
    run(reopen_and_check(directory, history))


def test_damaged_past_state_is_removed_and_history_remains(run, tmp_path, monkeypatch):
    async def scenario():
        async with replica(tmp_path, LATER_HOURS) as client:
            await until(lambda: not damaged.exists())
            await check_history(client, *history)

    history = run(use_for_eight_days(tmp_path))
    flip_byte(damaged := sorted(tmp_path.glob("events/snapshots/*/state"))[3])
    monkeypatch.setattr(scrubber, "PAUSE_SECONDS", 0)
    run(scenario())


def test_replica_that_installs_a_snapshot_gets_the_past_states(run, tmp_path, free_ports):
    @asynccontextmanager
    async def cluster_at(hours):
        no_tail = "[raft]\ntail_entries = 0\ntail_bytes = 0\n"
        async with (
            running_cluster(tmp_path, lambda _: ports, no_tail, ShiftedClock(hours)) as cluster,
            Client(
                [member.address for member in cluster.members], timeout=WAIT_TIMEOUT_S
            ) as client,
        ):
            await cluster.followers()
            yield client

    async def scenario():
        async def snapshot_everywhere():
            # A follower may not know of the last grant yet, and would repeat its last snapshot.
            statuses = [await client.admin.status(endpoint=each) for each in client.endpoints]
            head = max(status.commit_index for status in statuses)
            for endpoint in client.endpoints:
                await wait_for_status(
                    client, lambda status: status.applied_index >= head, endpoint=endpoint
                )
                await client.admin.snapshot(endpoint=endpoint)

        async with cluster_at(0) as client:
            await register(client)
        async with cluster_at(LATER_HOURS) as client:
            # Cluster time steps forward once the replicas have compared their clocks.
            while (await client.admin.status()).clock_ms < ShiftedClock(LATER_HOURS - 1).wall_ms():
                await set_quota(client, "tick")
                await asyncio.sleep(0.1)
            allocations, before = await grant_with_snapshots(client, snapshot_everywhere)
            for endpoint in client.endpoints:
                await wait_for_status(
                    client, lambda status: status.history_from_index, endpoint=endpoint
                )
        (events,) = tmp_path.glob("*/n2/events")
        shutil.rmtree(events)
        async with cluster_at(LATER_HOURS) as client:
            await until(lambda: len(list(events.glob("snapshots/*/MANIFEST"))) >= GRANTS)
            async with Client([client.endpoints[2]], timeout=WAIT_TIMEOUT_S) as direct:
                await check_history(direct, allocations, before)

    ports = free_ports(9)
    run(scenario())


def test_shortened_history_is_a_warning_that_passes_strict():
    status = admin_pb2.StatusResponse(
        replica_id="n1", history_shortened=True, history_from_ms=1, clock_ms=7_200_001
    )
    (warning,) = find_warnings([status])
    assert "2h" in warning.text
    assert "retention_gb" in warning.remedy
    assert not list(find_problems([status]))
