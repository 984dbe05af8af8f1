"""Real replicas turn encryption on and rotate keys one at a time, each with keys of its own."""

import json
import resource
import signal
import sys

import psutil
import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.cli.commands.demo import collect
from raftalloc.cli.local_cluster import GroupError, LocalCluster
from raftalloc.client.client import Client
from raftalloc.config import load_config
from raftalloc.storage.key_usage import key_ids
from tests.cluster.support import kill_with_store, run_cli, wait_for_history
from tests.keys import (
    FIRST,
    MARK,
    SECOND,
    THIRD,
    file_contents,
    files_with_plaintext,
    joined,
    secret_forms,
)
from tests.server.support.rollups import grants_in_rollups
from tools.support.metrics import fetch_metrics

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(240)]
SETTINGS = {
    "storage": {"data_dir": "data", "snapshot_entries": 15, "archive_dir": "archive"},
    "raft": {"tail_entries": 5},
    "logging": {"level": "debug"},
}
ALL_KEYS = joined(THIRD, SECOND, FIRST)


class Rollout(LocalCluster):
    """Starts a replica with encryption once it has a key file."""

    def program(self, replica_id):
        if not (self.directory / f"{replica_id}.keys").exists():
            return super().program(replica_id)
        path = self.directory / "encrypted.toml"
        path.write_text('include = "group.toml"\n[encryption]\nkey_file = "{name}.keys"\n')
        return "raftalloc.server.start", "--config", str(path), "--replica", replica_id

    async def restart(self, replica_id, keyring):
        self.signal(replica_id, signal.SIGTERM)
        await self.wait_exited(replica_id, seconds=60)
        (self.directory / f"{replica_id}.keys").write_text(keyring.export())
        self.start(replica_id)
        await self.wait_responsive(replica_id)

    async def cli(self, line):
        endpoints = [] if line.startswith("restore") else ["-e", ",".join(self.endpoints)]
        code, report, stderr = await run_cli(self, *line.split(), *endpoints)
        with (self.directory / "logs" / "cli.log").open("a") as log:
            log.write(json.dumps(report) + stderr)
        return code, report


async def allocate(client, count):
    request = allocator_pb2.AllocateRequest(agent_id=MARK, workflow_id=MARK, resources={"cpu": 1})
    for _ in range(count):
        assert (await client.allocator.allocate(request)).HasField("granted")


async def roll_out(cluster, client):
    """n3 encrypts first, then is down for two rotations while n2 is not yet encrypted."""
    await cluster.restart("n3", FIRST)
    await allocate(client, 5)
    await cluster.restart("n1", FIRST)
    await cluster.kill("n3")
    for keyring in (joined(SECOND, FIRST), ALL_KEYS):
        await cluster.restart("n1", keyring)
        await allocate(client, 25)
    code, report = await cluster.cli(f"keys retire n1.keys {FIRST.active_id} --destroy")
    assert code != 0
    assert "n3 may need key" in str(report)
    with pytest.raises(GroupError, match=f"encrypted with key {FIRST.active_id}, which is not"):
        await cluster.restart("n3", THIRD)
    await cluster.restart("n3", joined(SECOND, FIRST))
    await allocate(client, 5)
    assert (await collect.fetch_digests(cluster)).equal
    assert "installed snapshot from another replica" in cluster.log("n3").read_text()
    assert files_with_plaintext(cluster.directory / "data/n2") != []
    # An unencrypted replica rebuilds its events from encrypted peers, and is encrypted last.
    await kill_with_store(cluster, "n2")
    (cluster.directory / "data/n2/events").rename(cluster.directory / "lost")
    cluster.start("n2")
    await cluster.wait_responsive("n2")
    await allocate(client, 5)
    await cluster.restart("n2", THIRD)
    await allocate(client, 5)


def observable_output(cluster):
    """Return the logs, metrics, configuration and process details that others could read."""
    parts = list(file_contents(cluster.directory / "logs").values())
    for replica in cluster.config.replicas:
        parts.append(fetch_metrics(cluster.config, replica.replica_id).encode())
        parent = psutil.Process(cluster.pid(replica.replica_id))
        for process in (parent, *parent.children()):
            parts.append(repr((process.cmdline(), process.environ())).encode())
            if sys.platform == "linux":
                assert process.rlimit(resource.RLIMIT_CORE) == (0, 0)
    config = load_config(cluster.directory / "encrypted.toml")
    parts.append(repr((config, config.load_keyring("n1"), list(ALL_KEYS))).encode())
    return b"".join(parts)


def test_a_cluster_is_encrypted_rotated_backed_up_and_restored(tmp_path, run):
    async def scenario():
        async with Rollout.create(tmp_path / "old", any_ports=True, settings=SETTINGS) as cluster:
            (cluster.directory / "archive").mkdir()
            cluster.start()
            await cluster.wait_responsive()
            async with Client(cluster.endpoints, tls=cluster.tls, timeout=60) as client:
                node = fleet_pb2.RegisterNodeRequest(
                    node_id=MARK, capacity={"cpu": 900}, static=True
                )
                await client.fleet.register_node(node)
                await allocate(client, 20)
                await roll_out(cluster, client)
            digests = await collect.fetch_digests(cluster)
            assert digests.equal
            for name in cluster.replica_ids:
                await wait_for_history(cluster, name, 3)
            logs = await collect.fetch_logs(cluster, digests.index)
            assert len({len(log) for log in logs.values()}) == 1
            code = 1
            while code:  # Until each replica has rewritten its archive files.
                code, report = await cluster.cli("keys status --key-file n1.keys")
            assert [key["used_by"] for key in report["keys"]] == [["n1", "n2"], ["n3"], []]
            assert (await cluster.cli(f"keys retire n1.keys {FIRST.active_id} --move-to old.keys"))[
                0
            ] == 0
            assert (await cluster.cli("backup backup --key-file old.keys"))[0] == 0
            output = observable_output(cluster)
            assert f'raftalloc_encryption_info{{key_id="{SECOND.active_id}"}} 1'.encode() in output
            assert [form for form in secret_forms(ALL_KEYS) if form in output] == []
        assert list(cluster.directory.glob("archive/*"))
        assert list(cluster.directory.glob("data/*/rollups/*.db"))
        for name in ("data", "archive", "backup"):
            assert files_with_plaintext(cluster.directory / name) == []
        await restore(cluster.directory)

    async def restore(old):
        settings = {**SETTINGS, "encryption": {"key_file": "keys"}}
        async with Rollout.create(
            tmp_path / "new", replicas=1, any_ports=True, settings=settings
        ) as cluster:
            (cluster.directory / "logs").mkdir(exist_ok=True)
            (cluster.directory / "keys").write_text(SECOND.export())
            line = f"restore {old}/backup -c group.toml"
            assert f"encrypted with key {FIRST.active_id}" in str(await cluster.cli(line))
            assert not (cluster.directory / "data").exists()
            assert (await cluster.cli(f"{line} --key-file {old}/old.keys"))[0] == 0
            cluster.start()
            assert (await cluster.status(await cluster.wait_leader())).allocations_live == 90
            async with Client(cluster.endpoints, tls=cluster.tls, timeout=60) as client:
                assert await grants_in_rollups(client) == 90
        assert key_ids(cluster.directory / "data/n1") == {SECOND.active_id}
        assert files_with_plaintext(cluster.directory / "data") == []

    run(scenario(), timeout=220)
