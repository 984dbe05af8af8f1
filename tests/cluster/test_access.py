"""Roles, tokens and revocation on three replicas with TLS, through the CLI where possible."""

import asyncio
import json
import shlex

import pytest
from typer.testing import CliRunner

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.api.v1 import access_pb2, admin_pb2, allocator_pb2, events_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.cli.replicas.ports import free_ports
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.errors import Forbidden, InvalidRequest, Unauthenticated
from raftalloc.security.authority import CertificateAuthority
from raftalloc.security.files import TlsFiles
from tests.server.auth.support import request
from tests.server.support.calls import call_rpc
from tools.support.certificates import now_s
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("access")
    settings = {"roles": {"admin": "rescue"}, "logging": {"level": "debug"}}
    LocalCluster.create(directory, any_ports=True, settings=settings)
    path = directory / "group.toml"
    text = path.read_text()
    for number, port in enumerate(free_ports(3), 1):
        header = f"[replicas.n{number}]\n"
        text = text.replace(header, f'{header}token_grpc = "127.0.0.1:{port}"\n')
    path.write_text(text)
    created = LocalCluster.from_config(directory, path)

    async def start():
        created.start()
        await created.wait_responsive()
        await created.wait_leader()
        await created.close()

    try:
        asyncio.run(start())
        cli(created, "node register n1 cpu=1000")
        cli(created, "quota set red cpu=100")
        cli(created, "quota set blue cpu=100")
        yield created
    finally:
        asyncio.run(created.stop())


def certificate(cluster, principal):
    if principal == "local":
        return cluster.tls
    directory = cluster.config.tls.directory
    CertificateAuthority(directory, cluster.config.cluster_id, now_s()).issue_client(principal)
    return TlsFiles.of_client(directory, f"client-{principal}")


def cli(cluster, line, *, user="local", code=0, token=""):
    files, endpoints = certificate(cluster, user), cluster.endpoints
    environment = {"RAFTALLOC_TLS_CERTIFICATE": files.certificate, "RAFTALLOC_TLS_KEY": files.key}
    if token:
        environment, endpoints = {"RAFTALLOC_TOKEN": token}, token_endpoints(cluster)
    environment |= {"RAFTALLOC_TLS_CA": files.ca, "RAFTALLOC_ENDPOINTS": ",".join(endpoints)}
    result = CliRunner().invoke(app, shlex.split(line), env=environment | {"COLUMNS": "200"})
    assert result.exit_code == code, result.output
    return result


def token_endpoints(cluster):
    return [str(replica.token_grpc) for replica in cluster.config.replicas]


def at_every_replica(endpoints, tls, check, token=""):
    """Run a check at each replica, which covers the leader and forwarding."""

    async def main():
        for endpoint in endpoints:
            transport = GrpcTransport(endpoint, tls, token)
            try:
                await check(transport)
            finally:
                await transport.close()

    asyncio.run(main())


async def wait_applied(cluster, replica_ids, index):
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        for replica_id in replica_ids:
            while (await cluster.status(replica_id)).applied_index < index:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    await cluster.close()


def test_an_unbound_certificate_has_no_rights_until_a_default_role_is_set(cluster, tmp_path):
    for command in ("quota list", "quota set green cpu=1", f"backup {tmp_path}/copy"):
        assert "raftalloc auth bind old" in cli(cluster, command, user="old", code=5).output
    assert "no roles" in cli(cluster, "auth whoami", user="old").output
    assert "without a binding" not in cli(cluster, "status").output
    cli(cluster, "auth bind helper --role viewer", user="rescue")  # From `roles.admin`.
    (tmp_path / "old.yaml").write_text("default_role: legacy\n")
    try:
        for verb in ("diff", "apply"):
            assert (
                "opens the cluster" in cli(cluster, f"{verb} --all -f {tmp_path}/old.yaml").output
            )
        assert "without a binding has the role legacy" in cli(cluster, "status").output
        cli(cluster, "quota set green cpu=1", user="old")
        cli(cluster, "submit cpu=1 --priority critical", user="old")
        cli(cluster, "auth bind old --role admin", user="old", code=5)
    finally:
        cli(cluster, "auth default-role none")


def test_a_tenant_can_use_the_everyday_commands_and_sees_no_other(cluster):
    cli(cluster, "submit cpu=1 --agent blue_1 --workflow blueflow")
    assert "did you mean" in cli(cluster, "auth bind carol --role agent --scope redd").output
    cli(cluster, "auth unbind carol")
    cli(cluster, "auth bind alice --role agent --scope red")
    cli(cluster, "submit cpu=1 --agent red_1", user="alice")
    assert "set --type to red" in cli(cluster, "submit cpu=1 --type x", user="alice", code=5).output
    assert '"red"' in cli(cluster, "submit cpu=1 -a x --duration 1s --json", user="alice").stdout
    assert '"red"' in cli(cluster, "submit cpu=1 --duration 1s --json", user="alice").stdout
    cli(cluster, "submit cpu=1 --agent red_1 --priority critical", user="alice", code=5)
    cli(cluster, "auth can-i allocate --scope red", user="alice")
    cli(cluster, "auth can-i allocate --scope blue", user="alice", code=1)
    for line in ("allocation list", "quota list", "quota show red", "events read", "auth whoami"):
        output = cli(cluster, line, user="alice").output
        assert ("red" in output, "blue" in output) == (True, False), output
    for line in (
        "status",
        "usage",
        "node list",
        "queue list",
        "pool list",
        "limit list",
        "top --once",
    ):
        assert "blue" not in cli(cluster, line, user="alice").output
    cli(cluster, "auth limit alice --pending 3")
    cli(cluster, "auth limit alice --keys 9")
    (limits,) = json.loads(cli(cluster, "auth list --json").stdout)["limits"]
    assert (limits["pending"], limits["keys"]) == (3, 9)
    events = cli(cluster, "events read --type RoleBound --type PrincipalLimitsSet").output
    assert "alice has the role agent for quota red, up to HIGH" in events
    assert "alice: keys=9 pending=3" in events


def test_bindings_apply_to_forwarded_and_local_calls(cluster):
    cli(cluster, "auth bind dave --role agent --scope red")

    async def check(transport):
        assert (await call_rpc(transport, "Allocator/Allocate", request("red"))).granted.allocations
        for method, message in (
            ("Allocator/Allocate", request("blue")),
            ("Admin/RemoveReplica", admin_pb2.RemoveReplicaRequest(replica_id="n1")),
            ("Admin/ReadState", admin_pb2.ReadStateRequest(at_index=1)),
            ("Events/ReadBlocks", events_pb2.ReadBlocksRequest()),
        ):
            with pytest.raises(Forbidden):
                await call_rpc(transport, method, message, raftalloc_principal="local")

    at_every_replica(cluster.endpoints, certificate(cluster, "dave"), check)


def test_a_token_replaces_a_certificate_and_never_reaches_a_log(cluster):
    cli(cluster, "auth bind ci --role agent --scope red")
    issued = json.loads(cli(cluster, "auth token create ci --ttl 1h --json").stdout)
    secret, ca_only = issued["secret"], TlsFiles(cluster.tls.ca)
    assert "by token" in cli(cluster, "auth whoami", token=secret).output

    async def allocate():
        options = {"endpoints": token_endpoints(cluster), "tls": ca_only, "token": secret}
        async with ResourceManager(**options) as manager:
            wanted = ResourceRequest(agent_id="red_1", resources={"cpu": 1})
            assert await manager.allocate_resources(wanted)

    async def is_accepted(transport):
        reply = await call_rpc(transport, "Allocator/Allocate", request("red"))
        assert reply.granted.allocations[0].principal == "ci"

    async def is_refused(transport):
        for method, message in (
            ("Allocator/Allocate", request("red")),
            ("Admin/Status", admin_pb2.StatusRequest()),
        ):
            with pytest.raises(Unauthenticated):
                await call_rpc(transport, method, message, raftalloc_principal="local")

    asyncio.run(allocate())
    at_every_replica(token_endpoints(cluster), ca_only, is_accepted, secret)
    at_every_replica(cluster.endpoints, cluster.tls, is_accepted, secret)
    at_every_replica(token_endpoints(cluster), ca_only, is_refused)
    at_every_replica(token_endpoints(cluster), cluster.tls, is_refused)
    revoked = json.loads(cli(cluster, f"auth token revoke {issued['id']} --json").stdout)
    asyncio.run(wait_applied(cluster, cluster.replica_ids, revoked["index"]))
    at_every_replica(token_endpoints(cluster), ca_only, is_refused, secret)
    for path in cluster.directory.rglob("*"):
        assert not path.is_file() or secret.encode() not in path.read_bytes(), path
    with pytest.raises(InvalidRequest, match="without TLS"):
        GrpcTransport("replica.invalid:7001", None, secret)


def test_revoking_a_certificate_ends_its_open_streams_and_connections(cluster):
    files = certificate(cluster, "eve")
    cli(cluster, "auth bind eve --role viewer")

    async def drain(stream):
        async for response in stream:  # Earlier events may still be in flight.
            assert "CertificateRevoked" not in str(response)

    async def main():
        transports = [GrpcTransport(endpoint, files) for endpoint in cluster.endpoints]
        path = "/raftalloc.api.v1.Events/Watch"
        streams = [
            each.stream(path, events_pb2.WatchRequest(), events_pb2.WatchResponse)
            for each in transports
        ]
        for stream in streams:
            await anext(stream)
        await asyncio.to_thread(cli, cluster, f"auth revoke {files.certificate} --reason lost")
        for transport, stream in zip(transports, streams, strict=True):
            with pytest.raises(Unauthenticated, match="revoked"):
                await drain(stream)
            with pytest.raises(Unauthenticated, match="revoked"):
                await call_rpc(transport, "Allocator/List", allocator_pb2.ListRequest())
            with pytest.raises(Unauthenticated, match="revoked"):
                await call_rpc(
                    transport,
                    "Access/WhoAmI",
                    access_pb2.WhoAmIRequest(),
                    raftalloc_certificate="1",
                )
            await transport.close()

    asyncio.run(main())
    assert "lost" in cli(cluster, "auth list").output


def test_a_revoked_replica_is_shut_out_until_it_has_a_new_certificate(cluster):
    async def main():
        leader = await cluster.wait_leader()
        follower = next(each for each in cluster.replica_ids if each != leader)
        files = cluster.config.tls_files(follower)
        await asyncio.to_thread(cli, cluster, f"auth revoke {files.certificate}")
        await until(lambda: "revoked" in cluster.log(leader).read_text())
        await asyncio.to_thread(cli, cluster, "quota set later cpu=1")
        head = (await cluster.status(leader)).applied_index
        assert (await cluster.status(follower)).applied_index < head
        config = f"--config {cluster.config.path}"
        await asyncio.to_thread(cli, cluster, f"certs issue --force {config}")
        await wait_applied(cluster, [follower], head)

    asyncio.run(main())
