"""The audit trail of three real replicas with TLS."""

import asyncio
import json
import shlex
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftalloc import Client, ResourceManager
from raftalloc.api.v1 import admin_pb2, events_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.errors import Forbidden, Unauthenticated
from raftalloc.security.certificates import CertificateAndKey
from raftalloc.server.rpc import ANONYMOUS
from tests.cluster.support import issue_client_files
from tests.telemetry.scrapes import values
from tools.support.certificates import Authority
from tools.support.metrics import fetch_metrics
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    created = LocalCluster.create(tmp_path_factory.mktemp("audit"), any_ports=True)

    async def start():
        created.start()
        await created.wait_responsive()
        await created.wait_leader()
        await created.close()

    try:
        asyncio.run(start())
        yield created
    finally:
        asyncio.run(created.stop())


@pytest.fixture
def cli(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTALLOC_ENDPOINTS", ",".join(cluster.endpoints))
    monkeypatch.setenv("RAFTALLOC_TLS_DIRECTORY", cluster.config.tls.directory)

    def run(line, exit_code=0):
        result = CliRunner().invoke(app, shlex.split(line), catch_exceptions=False)
        assert result.exit_code == exit_code, result.output
        return result.stdout

    return run


async def wait_for_records(cluster, is_enough, **conditions):
    async with ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls) as manager:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while True:
                if is_enough(records := (await manager.audit_log(**conditions)).records):
                    return records
                await asyncio.sleep(0.1)


def calls(records):
    return sum(1 + record.value["suppressed"] for record in records)


def test_denials_on_every_replica_are_recorded_and_counted(cluster, cli, run):
    cli("auth bind mallory --role agent")
    cli("auth bind eve --role node")

    async def deny(replica_id):
        agent = GrpcTransport(cluster.endpoint(replica_id), issue_client_files(cluster, "mallory"))
        node = GrpcTransport(cluster.endpoint(replica_id), issue_client_files(cluster, "eve"))
        path, request = "/raftalloc.api.v1.Admin/Snapshot", admin_pb2.SnapshotRequest()
        attempts = [
            agent.unary(path, request, admin_pb2.SnapshotResponse, timeout=30) for _ in range(50)
        ]
        errors = await asyncio.gather(*attempts, return_exceptions=True)
        assert {type(error) for error in errors} == {Forbidden}
        watch = events_pb2.WatchRequest(), events_pb2.WatchResponse
        with pytest.raises(Forbidden):
            await anext(node.stream("/raftalloc.api.v1.Events/Watch", *watch))
        await agent.close()
        await node.close()

    async def scenario():
        for replica_id in cluster.replica_ids:
            await deny(replica_id)
        records = await wait_for_records(cluster, lambda found: calls(found) == 153, kinds="denial")
        assert len(records) < 30
        assert {(r.principal, r.action, r.outcome, r.value["replica_id"]) for r in records} == {
            (*call, "denied", replica_id)
            for call in (("mallory", "Admin/Snapshot"), ("eve", "Events/Watch"))
            for replica_id in cluster.replica_ids
        }
        for replica in cluster.config.replicas:
            metrics = values(fetch_metrics(cluster.config, replica.replica_id))
            assert metrics['raftalloc_denials_total{reason="forbidden"}'] == 51

    run(scenario())


def test_certificate_of_another_cluster_is_recorded_as_a_denial(cluster, run, tmp_path):
    authority, directory = Authority(tmp_path, "other"), Path(cluster.config.tls.directory)
    ca = CertificateAndKey(*((directory / name).read_bytes() for name in ("ca.pem", "ca-key.pem")))
    files = replace(authority.client("guest", ca=ca), ca=cluster.tls.ca)

    async def scenario():
        async with Client(cluster.endpoints, tls=files) as guest:
            with pytest.raises(Unauthenticated):
                await guest.admin.status()
        return await wait_for_records(cluster, bool, kinds="denial", principal=ANONYMOUS)

    assert "other" in run(scenario())[0].value["detail"]


def test_replica_changes_and_backups_name_their_principal(
    cluster, cli, run, monkeypatch, free_ports
):
    cli("auth bind olga --role admin")
    olga = issue_client_files(cluster, "olga")
    monkeypatch.setenv("RAFTALLOC_TLS_CERTIFICATE", olga.certificate)
    monkeypatch.setenv("RAFTALLOC_TLS_KEY", olga.key)
    cli("admin transfer")
    cli("replica remove n9", 1)
    raft, grpc, http = (f"127.0.0.1:{port}" for port in free_ports(3))
    cli(f"replica add n4 --raft {raft} --grpc {grpc} --http {http} --wait 0")
    cli("replica remove n4")
    cli("backup state.backup")
    expected = {
        ("Admin/TransferLeadership", "", "started"),
        ("Admin/TransferLeadership", "", "ok"),
        ("Admin/RemoveReplica", "n9", "failed"),
        ("Admin/AddReplica", "n4", "ok"),
        ("Admin/RemoveReplica", "n4", "ok"),
        ("Admin/ReadState", "", "ok"),
        ("Events/ReadBlocks", "", "ok"),
    }

    def by_call(records):
        return {(each.action, each.name, each.outcome): each for each in records}

    found = wait_for_records(cluster, lambda got: expected <= by_call(got).keys(), principal="olga")
    changes = by_call(run(found))
    assert "membership.n4: (unset) -> learner" in changes["Admin/AddReplica", "n4", "ok"].summary
    assert "membership.n4: learner -> (unset)" in changes["Admin/RemoveReplica", "n4", "ok"].summary
    assert "leader -> voter" in changes["Admin/TransferLeadership", "", "ok"].summary


def test_promotion_to_voter_is_recorded(cluster, cli, run):
    members = json.loads(cli("replica list --json"))["members"]
    follower = next(member["replica_id"] for member in members if not member["leader"])
    cli(f"replica replace {follower}")
    found = wait_for_records(
        cluster,
        lambda records: any("learner -> voter" in each.summary for each in records),
        kinds="cluster",
        principal="system:cluster",
    )
    (promotion,) = (record for record in run(found) if record.event == "CallRecorded")
    assert promotion.name == follower
    assert f"membership.{follower}: learner -> voter" in promotion.summary


def test_export_is_signed_and_verifies_without_the_cluster(cluster, cli, tmp_path, monkeypatch):
    cli("quota set research cpu=4")
    cli("quota set research cpu=8")
    assert json.loads(cli("audit export all.jsonl --json"))["signed"]
    assert "the running cluster has the same history" in cli("audit verify all.jsonl --live")
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS")
    monkeypatch.delenv("RAFTALLOC_TLS_DIRECTORY")
    assert "pass --ca FILE" in cli("audit verify all.jsonl", 1)
    verify = f"audit verify all.jsonl --ca {cluster.tls.ca}"
    assert "signed by replica n" in cli(verify)
    path = tmp_path / "all.jsonl"
    path.write_text(path.read_text().replace("limits.cpu: 4 -> 8", "limits.cpu: 4 -> 5"))
    assert json.loads(cli(f"{verify} --json", 1))["problem"] == "altered"
