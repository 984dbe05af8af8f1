"""Back up a running cluster and restore it into a new one."""

import asyncio
import shutil
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.commands.demo import collect
from raftalloc.cli.commands.demo.oracle import Acknowledgements
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.server.restore import restore
from tests.cluster.support import (
    FREQUENT_SNAPSHOTS,
    register_fleet,
    run_cli,
    run_workload,
    wait_for_grants,
)

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(180)]
REQUEST = allocator_pb2.AllocateRequest(agent_id="last", workflow_id="w", resources={"cpu": 100})


async def back_up_under_load(cluster: LocalCluster, file: Path) -> tuple[dict[str, Any], int]:
    """Take a backup during writes, and return its report and the cluster's last fencing token."""
    acks, stop = Acknowledgements(), asyncio.Event()
    cluster.start()
    await cluster.wait_leader()
    endpoints = ",".join(cluster.endpoints)
    async with Client(cluster.endpoints, tls=cluster.tls) as client:
        await register_fleet(client)
        # Writing at full speed would starve the backup's low-priority worker.
        workers = [
            asyncio.create_task(run_workload(client, number, acks, stop, pause_s=0.03))
            for number in range(3)
        ]
        await wait_for_grants(acks, 100)
        code, report, stderr = await run_cli(cluster, "backup", file, "--endpoint", endpoints)
        stop.set()
        await asyncio.gather(*workers)
        last = await client.allocator.allocate(REQUEST)
    assert code == 0, (report, stderr)
    code, error, _ = await run_cli(cluster, "backup", file, "--endpoint", endpoints)
    assert code != 0
    assert "already exists" in str(error)
    return report, last.granted.allocations[0].fencing_token


@pytest.mark.heavy
def test_restored_cluster_continues_with_higher_fencing_tokens(tmp_path, run):
    async def scenario() -> None:
        file = tmp_path / "cluster.backup"
        async with LocalCluster.create(
            tmp_path / "a", any_ports=True, settings=FREQUENT_SNAPSHOTS
        ) as old:
            report, token = await back_up_under_load(old, file)
            assert report["index"] > 100
            assert report["blocks"] > 90
        async with LocalCluster.create(
            tmp_path / "b", cluster_id="second", any_ports=True, settings=FREQUENT_SNAPSHOTS
        ) as new:
            code, restored, stderr = await run_cli(
                new, "restore", file, "--config", new.config.path
            )
            assert code == 0, (report, stderr)
            assert restored["from_cluster_id"] == "local"
            assert restored["index"] == report["index"]
            code, error, _ = await run_cli(new, "restore", file, "--config", new.config.path)
            assert code != 0
            assert "is not empty" in str(error)
            new.start()
            await new.wait_leader()
            for name in new.replica_ids:
                await new.wait_responsive(name)
            states = [await new.status(name, with_digest=True) for name in new.replica_ids]
            assert {each.invariants for each in states} == {"ok"}
            assert {each.lowest_index for each in states} == {restored["first_event"]}
            async with Client(new.endpoints, tls=new.tls) as client:
                granted = await client.allocator.allocate(REQUEST)
                (first,) = granted.granted.allocations
                acks, stop = Acknowledgements(), asyncio.Event()
                workers = asyncio.create_task(run_workload(client, 77, acks, stop))
                await wait_for_grants(acks, 60)
                stop.set()
                await workers
            found = await collect.fetch_digests(new)
            assert found.equal
            assert found.invariant_status == "ok"
            assert first.fencing_token > restored["restore_index"] > token

    run(scenario(), timeout=170)


def test_a_connected_client_learns_which_allocations_a_restore_lost(tmp_path, run):
    async def scenario() -> None:
        async with LocalCluster.create(tmp_path, replicas=1, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            async with ResourceManager(
                config_path=str(cluster.config.path), timeout=120
            ) as manager:
                await manager.register_node("box", {"cpu": 4})
                request = ResourceRequest(agent_id="etl_1", resources={"cpu": 1})
                kept = await manager.allocate_resources(request)
                await run_cli(cluster, "backup", "backup", "-e", cluster.endpoints[0])
                lost = await manager.allocate_resources(request)
                loss = asyncio.create_task(lost.wait_lost())
                await run_cli(
                    cluster, "status", "-e", cluster.endpoints[0]
                )  # Gives the watch time to start.
                await cluster.stop()
                await asyncio.to_thread(shutil.rmtree, cluster.config.data_directory("n1"))
                await asyncio.to_thread(restore, tmp_path / "backup", cluster.config)
                cluster.start()
                await loss
                assert lost.lost.code == "ALREADY_ENDED"
                assert (
                    await manager.allocate_resources(request)
                ).fencing_token > lost.fencing_token
                await kept.release()

    run(scenario(), timeout=170)
