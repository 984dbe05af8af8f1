"""Damaged stores are reported, and prevent neither allocation nor a backup."""

import asyncio
import signal
from contextlib import suppress

import pytest
from typer.testing import CliRunner

from raftalloc.api.v1 import admin_pb2, rollups_pb2
from raftalloc.cli.commands.cluster.live_backup import back_up_cluster
from raftalloc.cli.commands.cluster.status_problems import find_problems
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.client.client import Client
from raftalloc.config import embedded_config
from raftalloc.errors import RaftallocError, Unavailable
from raftalloc.security import key_files
from raftalloc.security.keyring import NO_ENCRYPTION
from raftalloc.server.offline_backup import back_up_directory
from raftalloc.server.restore import rehearse
from raftalloc.storage.key_usage import key_ids
from tests.integrations.export.scenarios import allocate, register, replica
from tests.server.support.damage import damage_events, flip_byte
from tests.server.support.workers import forked_workers  # noqa: F401 - autouse

GRANTS = rollups_pb2.RollupsRequest(measures=["grants"], from_ms=1)


async def grant(client, count):
    await register(client)
    for _ in range(count):
        await allocate(client)


async def problems_of(client, **options):
    while True:
        with suppress(Unavailable):  # The client may not have reconnected to a restarted replica.
            if (status := await client.admin.status(**options)).store_problems:
                break
        await asyncio.sleep(0.05)
    assert list(find_problems([status]))
    return list(status.store_problems)


async def fill(directory, count=1, config=None):
    async with replica(directory, config=config) as client:
        for number in (count, 1):
            await grant(client, number)
            await client.admin.snapshot()
        await client.usage.rollups(GRANTS)


@pytest.mark.slow
def test_lone_replica_with_damaged_events_backs_up_its_state(run, tmp_path):
    async def back_up(name):
        async with replica(data) as client:
            assert await problems_of(client) == ["events"]
            for _ in range(3):  # Enough files for a compaction, which would meet the damage.
                await allocate(client)
                await client.admin.snapshot()
            made = await back_up_cluster(client, tmp_path / name, NO_ENCRYPTION)
            assert (await client.admin.status()).last_backup_ms
            return made

    run(fill(data := tmp_path / "data", 300))
    assert CliRunner().invoke(app, ["log", "verify", str(data)]).exit_code == 0
    damage_events(data)
    assert CliRunner().invoke(app, ["log", "verify", str(data)]).exit_code == 1
    run(back_up("first"))
    live = run(back_up("live"))
    offline = back_up_directory(data, tmp_path / "offline", NO_ENCRYPTION, NO_ENCRYPTION)
    for name, made in (("live", live), ("offline", offline)):
        assert "are left out" in made.warnings[-1]
        restored = rehearse(tmp_path / name)
        assert 10 < restored.first_event < 300 < restored.index


@pytest.mark.slow
def test_damaged_snapshot_is_reported_until_it_is_replaced(run, tmp_path):
    async def scenario():
        async with replica(tmp_path) as client:
            assert await problems_of(client) == ["snapshots"]
            await client.admin.snapshot()
            assert not (await client.admin.status()).store_problems

    run(fill(tmp_path))
    flip_byte(min(tmp_path.glob("events/snapshots/*/state")))
    run(scenario())


@pytest.mark.slow
def test_damaged_rollups_are_rebuilt_after_a_key_rotation(run, tmp_path):
    async def scenario():
        async with replica(data, config=config) as client:
            await allocate(client)
            assert (await client.usage.rollups(GRANTS)).rows[0].values == ["3"]
            assert await problems_of(client) == ["rollups"]

    data, old = tmp_path / "data", key_files.create_key_file(keys := tmp_path / "keys")
    config = embedded_config(data, {"RAFTALLOC_ENCRYPTION_KEY_FILE": str(keys)})
    run(fill(data, config=config))
    (file,) = data.glob("rollups/*.db")
    file.write_bytes(bytes(4096) + file.read_bytes()[4096:])
    new = key_files.add_active_key(keys)
    run(scenario())
    assert key_ids(data) == {old.id, new.id}


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_backup_avoids_a_damaged_leader(run, tmp_path):
    async def scenario():
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_responsive(seconds=120)
            async with Client(cluster.endpoints, tls=cluster.tls, timeout=120) as client:
                endpoint = cluster.endpoint("n1")
                await grant(client, 300)
                while (await client.admin.status(endpoint=endpoint)).allocations_live < 300:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
                await client.admin.snapshot(endpoint=endpoint)
                cluster.signal("n1", signal.SIGTERM)
                await cluster.wait_exited("n1", seconds=120)
                damage_events(tmp_path / "data/n1")
                cluster.start("n1")
                await cluster.wait_responsive(seconds=120)
                assert await problems_of(client, endpoint=endpoint) == ["events"]
                assert "the event store is damaged" in cluster.log("n1").read_text()
                while await cluster.wait_leader(seconds=120) != "n1":
                    with suppress(RaftallocError):
                        request = admin_pb2.TransferLeadershipRequest(to_replica_id="n1")
                        await client.admin.transfer_leadership(request)
                return await back_up_cluster(client, tmp_path / "backup", NO_ENCRYPTION)

    assert run(scenario(), timeout=380).blocks == rehearse(tmp_path / "backup").blocks > 300
