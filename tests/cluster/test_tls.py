"""Mutual TLS on real replicas: authentication, forwarded principals and certificate rotation."""

import asyncio
import shutil
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from raftalloc.api.v1 import access_pb2, allocator_pb2, events_pb2, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.rpc.status import OtherCluster
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.errors import Forbidden, Unauthenticated, Unavailable
from raftalloc.security.certificates import CertificateAndKey, create_ca, create_leaf
from raftalloc.security.files import TlsFiles
from raftalloc.security.names import CLIENT, Identity
from tests.cluster.support import authority_of, issue_client_files
from tools.support.certificates import now_s
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Coroutine, Iterator
    from pathlib import Path

    from tests.conftest import Run


pytestmark = [pytest.mark.cluster, pytest.mark.slow]
ALLOCATE = "/raftalloc.api.v1.Allocator/Allocate"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    created = LocalCluster.create(tmp_path_factory.mktemp("tls"), any_ports=True)

    async def start() -> None:
        created.start()
        await created.wait_responsive()
        await created.wait_leader()
        async with Client(created.endpoints, tls=created.tls) as client:
            node = fleet_pb2.RegisterNodeRequest(node_id="n", capacity={"cpu": 64_000}, static=True)
            await client.fleet.register_node(node)
            for principal in ("alice", "bob", "carol", *created.replica_ids):
                binding = access_pb2.Binding(principal=principal, role="agent")
                await client.access.bind(access_pb2.BindRequest(binding=binding))
        await created.close()

    try:
        asyncio.run(start())
        yield created
    finally:
        asyncio.run(created.stop())


@pytest.fixture
def run(run: Run, cluster: LocalCluster) -> Run:
    """Close the shared cluster's connections even if a test fails: they are bound to its event loop."""

    async def closing[T](coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            return await coroutine
        finally:
            await cluster.close()

    return lambda coroutine, timeout=WAIT_TIMEOUT_S: run(closing(coroutine), timeout)


def allocate_request() -> allocator_pb2.AllocateRequest:
    return allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1_000})


async def principal_at(
    cluster: LocalCluster, replica_id: str, tls: TlsFiles | None, metadata: tuple = ()
) -> str:
    transport = GrpcTransport(cluster.endpoint(replica_id), tls)
    try:
        response, _ = await transport.unary(
            ALLOCATE,
            allocate_request(),
            allocator_pb2.AllocateResponse,
            timeout=30.0,
            metadata=metadata,
        )
    finally:
        await transport.close()
    return response.granted.allocations[0].principal


def test_the_principal_is_the_name_in_the_certificate_at_every_replica(
    cluster: LocalCluster, run: Run
):
    async def scenario() -> None:
        alice = issue_client_files(cluster, "alice")
        for replica_id in cluster.replica_ids:
            assert await principal_at(cluster, replica_id, alice) == "alice"
            assert await principal_at(cluster, replica_id, cluster.tls) == "local"

    run(scenario())


def test_non_preemptible_requests_need_the_role_at_every_replica(cluster: LocalCluster, run: Run):
    async def scenario() -> None:
        request = allocate_request()
        request.non_preemptible = True
        for replica_id in cluster.replica_ids:
            for principal, tls in (
                ("alice", issue_client_files(cluster, "alice")),
                ("local", cluster.tls),
            ):
                transport = GrpcTransport(cluster.endpoint(replica_id), tls)
                call = transport.unary(
                    ALLOCATE, request, allocator_pb2.AllocateResponse, timeout=30.0
                )
                try:
                    if principal == "local":
                        await call
                    else:
                        with pytest.raises(Forbidden, match="non_preemptible: principal alice"):
                            await call
                finally:
                    await transport.close()

    run(scenario())


def test_client_cannot_set_the_forwarded_principal(cluster: LocalCluster, run: Run):
    async def scenario() -> None:
        for replica_id in cluster.replica_ids:
            metadata = (("raftalloc-principal", "alice"),)
            bob = issue_client_files(cluster, "bob")
            assert await principal_at(cluster, replica_id, bob, metadata) == "bob"

    run(scenario())


def test_replica_can_forward_a_principal(cluster: LocalCluster, run: Run):
    async def scenario() -> None:
        leader = await cluster.wait_leader()
        replica = cluster.config.tls_files(leader)
        metadata = (("raftalloc-principal", "carol"),)
        assert await principal_at(cluster, leader, replica, metadata) == "carol"
        assert await principal_at(cluster, leader, replica) == leader

    run(scenario())


def invalid_files(cluster: LocalCluster, directory: Path, problem: str) -> TlsFiles | None:
    """Return TLS files that the cluster must reject for the given reason."""
    if problem == "plaintext":
        return None
    cluster_id = cluster.config.cluster_id
    own = authority_of(cluster).directory
    days, issued_s = 30, now_s()
    if problem == "expired":
        days, issued_s = 1, now_s() - 10 * 86_400
    if problem == "not yet valid":
        issued_s = now_s() + 86_400
    if problem == "other cluster":
        cluster_id = "others"
    ca = create_ca("others", now_s=now_s(), days=1)
    if problem != "other CA":
        ca = CertificateAndKey((own / "ca.pem").read_bytes(), (own / "ca-key.pem").read_bytes())
    pair = create_leaf(
        ca, Identity(cluster_id, CLIENT, "eve"), addresses=(), now_s=issued_s, days=days
    )
    (directory / "eve.pem").write_bytes(pair.certificate)
    (directory / "eve-key.pem").write_bytes(pair.key)
    return TlsFiles(str(own / "ca.pem"), str(directory / "eve.pem"), str(directory / "eve-key.pem"))


@pytest.mark.parametrize(
    ("problem", "error", "message"),
    [
        ("plaintext", Unavailable, "connection limit, or, if it has TLS on, set RAFTALLOC_TLS_DIR"),
        ("other CA", Unavailable, r"probably rejected .*eve.pem"),
        ("expired", Unavailable, r"eve.pem has expired"),
        ("not yet valid", Unavailable, r"eve.pem is not valid before"),
        (
            "other cluster",
            OtherCluster,
            "the certificate is for spiffe://raftalloc/others/client/eve",
        ),
    ],
)
def test_invalid_certificate_error_names_the_cause(
    problem: str,
    error: type[Exception],
    message: str,
    cluster: LocalCluster,
    tmp_path: Path,
    run: Run,
):
    async def scenario() -> None:
        with pytest.raises(error, match=message):
            await principal_at(cluster, "n1", invalid_files(cluster, tmp_path, problem))

    run(scenario())


def test_client_moves_on_from_a_replica_of_another_cluster(cluster, tmp_path, run):
    other = LocalCluster.create(tmp_path, replicas=1, cluster_id="others", any_ports=True)
    (tmp_path / "certs").mkdir()
    for name in ("ca.pem", "ca-key.pem"):
        shutil.copy(authority_of(cluster).directory / name, tmp_path / "certs")

    def connect(*endpoints: str) -> Client:
        return Client([*other.endpoints, *endpoints], tls=cluster.tls, timeout=WAIT_TIMEOUT_S)

    async def watch(client: Client) -> None:
        async with aclosing(client.events.watch(events_pb2.WatchRequest(from_index=1))) as stream:
            await anext(stream)

    calls = (
        lambda client: client.allocator.allocate(allocate_request()),
        lambda client: client.fleet.list_nodes(stale=True),
        lambda client: client.admin.status(),
        watch,
    )

    async def scenario() -> None:
        async with other:
            other.start()
            await other.wait_responsive()
            for call in calls:
                async with connect(*cluster.endpoints) as client:
                    await call(client)
                async with connect() as client:
                    with pytest.raises(Unauthenticated, match="belongs to cluster 'others'"):
                        await call(client)

    run(scenario())


def test_a_client_without_a_certificate_is_refused(cluster: LocalCluster, run: Run):
    async def scenario() -> None:
        assert cluster.tls is not None
        leader = await cluster.wait_leader()
        before = await cluster.status(leader)
        credentials = grpc.ssl_channel_credentials(cluster.tls.read().ca)
        async with grpc.aio.secure_channel(cluster.endpoint(leader), credentials) as channel:
            send: Any = channel.unary_unary(ALLOCATE)
            call = send(allocate_request().SerializeToString(), timeout=WAIT_TIMEOUT_S)
            assert await call.code() is grpc.StatusCode.UNAVAILABLE
        assert (await cluster.status(leader)).grants_total == before.grants_total

    run(scenario())


def test_a_client_with_another_ca_does_not_trust_the_replica(
    cluster: LocalCluster, tmp_path: Path, run: Run
):
    async def scenario() -> None:
        own = cluster.tls
        assert own is not None
        ca = tmp_path / "ca.pem"
        ca.write_bytes(create_ca("others", now_s=now_s(), days=1).certificate)
        wrong = TlsFiles(str(ca), own.certificate, own.key)
        with pytest.raises(
            Unavailable, match=r"the server certificate is not signed by the CA in .*ca.pem"
        ):
            await principal_at(cluster, "n1", wrong)

    run(scenario())


def test_silent_connections_are_closed_without_blocking_calls(cluster: LocalCluster, run: Run):
    async def scenario() -> None:
        host, port = cluster.endpoint("n1").rsplit(":", 1)
        silent = [await asyncio.open_connection(host, int(port)) for _ in range(50)]
        assert await principal_at(cluster, "n1", cluster.tls) == "local"
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            for reader, writer in silent:
                assert await reader.read() == b""
                writer.close()

    run(scenario())


async def connect_with_ca(address: str, ca: bytes, tls: TlsFiles) -> None:
    """Open a new connection that trusts only this CA."""
    pem = tls.read()
    credentials = grpc.ssl_channel_credentials(ca, pem.key, pem.certificate)
    async with grpc.aio.secure_channel(address, credentials) as channel:
        await asyncio.wait_for(channel.channel_ready(), WAIT_TIMEOUT_S)


async def leaders_of(cluster: LocalCluster) -> set[str | None]:
    """Return the leader according to each replica, or None for one that does not respond."""
    return {getattr(status, "leader_id", None) for status in (await cluster.statuses()).values()}


def test_ca_rotation_under_load_needs_no_restart(cluster: LocalCluster, run: Run):
    async def scenario() -> None:
        own = cluster.tls
        assert own is not None
        authority = authority_of(cluster)
        pids = [cluster.pid(replica_id) for replica_id in cluster.replica_ids]
        granted: list[int] = []

        async def work(client: Client) -> None:
            while True:
                response = await client.allocator.allocate(allocate_request(), timeout=20.0)
                (allocation,) = response.granted.allocations
                granted.append(allocation.id)
                release = allocator_pb2.ReleaseRequest(
                    allocation_id=allocation.id,
                    agent_id="a",
                    fencing_token=allocation.fencing_token,
                )
                await client.allocator.release(release, timeout=20.0)

        async with Client(cluster.endpoints, tls=own) as client:
            working = asyncio.create_task(work(client))
            authority.init(force=True)
            new_ca = authority.list_certificates()[0][1]
            assert new_ca.is_ca
            authority.issue_all(cluster.config.tls_addresses(), force=True)
            assert authority.remove_old_cas() == 1
            only_new = authority.ca_path.read_bytes()
            # A restart forces new peer connections, which must use the new certificates.
            before = len(granted)
            leader = await cluster.wait_leader()
            victim = next(name for name in cluster.replica_ids if name != leader)
            await cluster.kill(victim)
            cluster.start(victim)
            await cluster.wait_responsive(victim)
            for replica_id in cluster.replica_ids:
                await connect_with_ca(cluster.endpoint(replica_id), only_new, own)
            while len(granted) < before + 20:
                assert not working.done(), working.exception()
                await asyncio.sleep(0.02)
            working.cancel()
        assert len(set(granted)) == len(granted)
        survivors = [
            pid for pid in pids if pid in {cluster.pid(name) for name in cluster.replica_ids}
        ]
        assert len(survivors) == 2, "the others were not restarted"
        # The restarted replica serves gRPC before its peers have redialled it.
        deadline = asyncio.get_running_loop().time() + WAIT_TIMEOUT_S
        while (leaders := await leaders_of(cluster)) != {await cluster.wait_leader()}:
            assert asyncio.get_running_loop().time() < deadline, leaders
            await asyncio.sleep(0.02)

    run(scenario(), timeout=170)


def test_certificate_is_valid_for_localhost(cluster: LocalCluster, run: Run):
    async def scenario() -> None:
        port = cluster.endpoint(await cluster.wait_leader()).rpartition(":")[2]
        async with Client([f"localhost:{port}"], tls=cluster.tls) as client:
            assert (await client.usage.utilization()).nodes_total == 1

    run(scenario())
