"""A backup of a live group, and a new group made of it."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.commands.demo import collect
from raftalloc.cli.commands.demo.oracle import Acknowledgements
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.server.restore import restore
from tests.cluster.test_local_cluster import more_than, register, worker

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(180)]
SHORT: dict[str, dict[str, int | str]] = {
    "storage": {"data_dir": "data", "snapshot_entries": 40},
    "raft": {"tail_entries": 20},
}
COMMAND = (sys.executable, "-c", "from raftalloc.cli.main import main; main()")
DONE = allocator_pb2.AllocateRequest(agent_id="last", workflow_id="w", resources={"cpu": 100})


async def raftalloc(group: LocalCluster, *arguments: object) -> tuple[int, dict[str, Any], str]:
    """The command line; its exit code, its report and what it told people."""
    words = [*COMMAND, *map(str, arguments), "--json"]
    environment = {**os.environ, "RAFTALLOC_TLS_DIRECTORY": group.config.tls.directory}
    done = await asyncio.to_thread(
        subprocess.run,
        words,
        cwd=group.directory,
        env=environment,
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    return done.returncode, json.loads(done.stdout) if done.stdout else {}, done.stderr


async def written_to(group: LocalCluster, file: Path) -> tuple[dict[str, Any], int]:
    """A backup while others write; what it says, and the last fencing token of the group."""
    told, ended = Acknowledgements(), asyncio.Event()
    group.start()
    await group.wait_leader()
    endpoints = ",".join(group.endpoints)
    async with Client(group.endpoints, tls=group.tls) as client:
        await register(client)
        work = [asyncio.create_task(worker(client, number, told, ended)) for number in range(3)]
        await more_than(told, 100)
        code, report, said = await raftalloc(group, "backup", file, "--endpoint", endpoints)
        ended.set()
        await asyncio.gather(*work)
        last = await client.allocator.allocate(DONE)
    assert code == 0, (report, said)
    again, refusal, _ = await raftalloc(group, "backup", file, "--endpoint", endpoints)
    assert again != 0
    assert "already exists" in str(refusal)
    return report, last.granted.allocations[0].fencing_token


def test_a_new_group_goes_on_from_a_backup_of_a_live_one(tmp_path, run):
    async def story() -> None:
        file = tmp_path / "group.backup"
        async with LocalCluster.create(tmp_path / "a", any_ports=True, settings=SHORT) as old:
            report, token = await written_to(old, file)
            assert report["index"] > 100
            assert report["blocks"] > 90
        async with LocalCluster.create(
            tmp_path / "b", cluster_id="second", any_ports=True, settings=SHORT
        ) as new:
            code, made, said = await raftalloc(new, "restore", file, "--config", new.config.path)
            assert code == 0, (report, said)
            assert made["from_cluster_id"] == "local"
            assert made["index"] == report["index"]
            refused, refusal, _ = await raftalloc(new, "restore", file, "--config", new.config.path)
            assert refused != 0
            assert "is not empty" in str(refusal)
            new.start()
            await new.wait_leader()
            for name in new.replica_ids:
                await new.wait_responsive(name)
            states = [await new.status(name, with_digest=True) for name in new.replica_ids]
            assert {each.invariants for each in states} == {"ok"}
            assert {each.lowest_index for each in states} == {made["first_event"]}
            async with Client(new.endpoints, tls=new.tls) as client:
                granted = await client.allocator.allocate(DONE)
                (first,) = granted.granted.allocations
                told, ended = Acknowledgements(), asyncio.Event()
                work = asyncio.create_task(worker(client, 77, told, ended))
                await more_than(told, 60)
                ended.set()
                await work
            found = await collect.fetch_digests(new)
            assert found.equal
            assert found.invariant_status == "ok"
            assert first.fencing_token > made["restore_index"] > token

    run(story(), timeout=170)


def test_a_connected_client_learns_which_allocations_a_restore_lost(tmp_path, run):
    async def story() -> None:
        async with LocalCluster.create(tmp_path, replicas=1, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            async with ResourceManager(
                config_path=str(cluster.config.path), timeout=120
            ) as manager:
                await manager.register_node("box", {"cpu": 4})
                request = ResourceRequest(agent_id="etl_1", resources={"cpu": 1})
                kept = await manager.allocate_resources(request)
                await raftalloc(cluster, "backup", "backup", "-e", cluster.endpoints[0])
                lost = await manager.allocate_resources(request)
                loss = asyncio.create_task(lost.wait_lost())
                await raftalloc(
                    cluster, "status", "-e", cluster.endpoints[0]
                )  # Meanwhile, it watches.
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

    run(story(), timeout=170)
