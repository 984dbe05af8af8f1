"""Usage that is older than the event log survives a restore and the replacement of a replica."""

import pytest

from raftalloc.cli.commands.cluster.live_backup import back_up_cluster
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.security.keyring import NO_ENCRYPTION
from tests.cluster.support import FREQUENT_SNAPSHOTS, lose_disk_and_replace, run_cli
from tests.service.rollups.support import age, allocate, history, opened, used

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(240)]


def test_rollups_survive_a_restore_and_a_replacement(tmp_path, run):
    async def scenario() -> None:
        await age(tmp_path / "embedded")
        async with opened(tmp_path / "embedded") as client:
            before, expected = await used(client)
            await back_up_cluster(client, tmp_path / "backup", NO_ENCRYPTION)
        assert "early" in expected
        async with LocalCluster.create(
            tmp_path / "new", any_ports=True, settings=FREQUENT_SNAPSHOTS
        ) as cluster:
            code, _, output = await run_cli(
                cluster, "restore", tmp_path / "backup", "--config", cluster.config.path
            )
            assert code == 0, output
            cluster.start()
            await cluster.wait_leader()
            async with Client(cluster.endpoints, tls=cluster.tls) as client:
                assert (await used(client, 0, before.until_ms))[1] == expected
                await allocate(client, "restored", 1)
                await lose_disk_and_replace(client, cluster, cluster.directory)
            async with Client([cluster.endpoint("n3")], tls=cluster.tls, stale=True) as client:
                report, usage = await used(client, 0, before.until_ms)
                assert (report.complete_from_ms, usage) == (0, expected)
                assert len((await history(client, "restored")).rows) == 1
            assert "copied the rollups of another replica" in cluster.log("n3").read_text()

    run(scenario(), timeout=230)
