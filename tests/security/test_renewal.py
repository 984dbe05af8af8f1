"""Certificate renewal on three in-process replicas with real TLS connections.

Certificates expire because the replicas' wall clock is advanced. The chaos fault `certificates`
covers real expiry.
"""

import asyncio
import shutil
import sys
from contextlib import aclosing
from unittest.mock import AsyncMock

import pytest

from raftalloc import ResourceManager, ResourceRequest, SyncResourceManager
from raftalloc.api.v1 import access_pb2, allocator_pb2, events_pb2
from raftalloc.client.rpc import channels
from raftalloc.errors import Unauthenticated, Unavailable
from raftalloc.raft.transport import tcp
from raftalloc.security.authority import CertificateAuthority
from raftalloc.security.files import TlsFiles
from raftalloc.server.transport import leader_probe
from tests.marks import release_source
from tests.security.renewal_cluster import Cluster
from tools.support.certificates import Authority, now_s
from tools.support.releases import LATEST_RELEASE
from tools.support.waiting import until

REQUEST = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1})
RELEASED_CLIENT = """
import asyncio, sys
from raftalloc import ResourceRequest, ResourceManager

async def main():
    async with ResourceManager(endpoints=sys.argv[2:], tls=sys.argv[1]) as manager:
        while await asyncio.to_thread(sys.stdin.readline):
            for _ in range(3):
                allocation = await manager.allocate_resources(ResourceRequest(agent_id="a", resources={"cpu": 1}))
            print(allocation.success, flush=True)

asyncio.run(main())
"""


@pytest.fixture
def on_cluster(tmp_path, monkeypatch, run):
    """`on_cluster(scenario)` passes a running cluster to a coroutine function."""
    monkeypatch.setattr(leader_probe, "POLL_SECONDS", 0.05)
    monkeypatch.setattr(channels, "RELOAD_INTERVAL_S", 0.05)

    async def main(scenario):
        async with Cluster(tmp_path, monkeypatch) as cluster:
            await cluster.start()
            await scenario(cluster)
        assert cluster.fatal == []

    return lambda scenario: run(main(scenario))


async def allocate(transport):
    path = "/raftalloc.api.v1.Allocator/Allocate"
    response, _ = await transport.unary(path, REQUEST, allocator_pb2.AllocateResponse, timeout=60)
    (allocation,) = response.granted.allocations
    return allocation


@pytest.mark.slow
@pytest.mark.parametrize("invalidate", [Cluster.expire, Cluster.revoke])
def test_idle_clients_and_forwarders_survive_renewal(on_cluster, monkeypatch, invalidate):
    # Without the periodic checks, every channel finds out through a denied call.
    monkeypatch.setattr(leader_probe.LeaderProbe, "run", AsyncMock())
    monkeypatch.setattr(channels, "RELOAD_INTERVAL_S", 3600)

    async def scenario(cluster):
        transports = [cluster.transport(name) for name in cluster.replicas]
        options = {"endpoints": cluster.endpoints, "tls": cluster.tls}
        manager = await cluster.enter_async_context(ResourceManager(**options))
        blocking = await asyncio.to_thread(SyncResourceManager, **options)
        cluster.push_async_callback(asyncio.to_thread, blocking.close)
        request = ResourceRequest(agent_id="a", resources={"cpu": 1})

        async def allocate_everywhere():
            for _ in range(3):  # Later rounds use the multiplexed stream.
                await asyncio.gather(*map(allocate, transports * 2))
            await manager.allocate_resources(request)
            await asyncio.to_thread(blocking.allocate_resources, request)

        await allocate_everywhere()
        serials = cluster.renew()
        await cluster.wait_for_raft_renewal()
        await invalidate(cluster, serials)
        await allocate_everywhere()
        usage = await cluster.client().usage.utilization()
        assert usage.active_allocations == 40
        await until(lambda: not any(each._channels._retired for each in transports))

    on_cluster(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("invalidate", [Cluster.expire, Cluster.revoke])
def test_watch_resumes_without_a_gap(on_cluster, invalidate):
    async def scenario(cluster):
        granted = events_pb2.WatchRequest(filter={"types": ["Granted"]})
        watch = cluster.client().events.watch(granted)
        await anext(watch)
        allocated, watched = [], []

        async with aclosing(watch):
            allocator = cluster.client().allocator
            for number in range(6):
                if number == 1:
                    await invalidate(cluster, cluster.renew())
                allocated += [
                    each.id for each in (await allocator.allocate(REQUEST)).granted.allocations
                ]
            while len(watched) < 6:
                watched += [event.subject for event in (await anext(watch)).events]
        assert watched == allocated

    on_cluster(scenario)


@pytest.mark.slow
def test_replicas_stop_using_the_old_certificate_before_it_ends(on_cluster, monkeypatch):
    async def scenario(cluster):
        lost = []
        monkeypatch.setattr(
            tcp.TcpTransport, "notify_disconnected", lambda _, peer: lost.append(peer)
        )
        serials = cluster.renew()
        await cluster.wait_for_raft_renewal()
        await until(
            lambda: min(map(cluster.reported_expiry_s, cluster.replicas)) > cluster.first_expiry_s
        )
        lost.clear()  # The end of an old connection can overtake the start of the new one.
        await cluster.revoke(serials)
        await cluster.expire()
        while "wall clock" in (status := await cluster.strict_status()).output:  # noqa: ASYNC110
            await asyncio.sleep(0.2)  # Cluster time is catching up.
        assert (lost, status.exit_code) == ([], 0), status.output
        assert not any(each.not_ready_reason() for each in cluster.replicas.values())

    on_cluster(scenario)


@pytest.mark.slow
def test_expired_client_certificate_is_denied_until_renewed(on_cluster, monkeypatch):
    async def scenario(cluster):
        cluster.renew("n?")
        transports = [cluster.transport(name) for name in cluster.replicas]
        await asyncio.gather(*map(allocate, transports))
        await cluster.expire()
        for transport in transports:
            with pytest.raises(Unauthenticated, match="has expired"):
                await allocate(transport)
        monkeypatch.undo()  # The TLS libraries would reject a certificate from the future.
        await cluster.expire(cluster.renew("client"))
        await asyncio.gather(*map(allocate, transports))

    on_cluster(scenario)


@pytest.mark.slow
def test_expired_follower_reports_its_own_certificate(on_cluster):
    async def scenario(cluster):
        follower = cluster.follower()
        for name in {"client", *cluster.replicas} - {follower}:
            cluster.renew(name)
        await cluster.expire()
        with pytest.raises(Unavailable, match="forwarding replica's certificate"):
            await allocate(cluster.transport(follower))
        replica = cluster.replicas[follower]
        await until(lambda: replica.leader_probe.lasting_problem)
        assert "expired" in replica.not_ready_reason()
        assert cluster.reported_expiry_s(follower) == cluster.first_expiry_s
        status = await cluster.strict_status()
        assert status.exit_code == 1
        assert f"{follower}: the certificate with which" in status.output

    on_cluster(scenario)


@pytest.mark.slow
def test_follower_reports_the_old_expiry_until_the_leader_trusts_its_renewal(
    on_cluster, monkeypatch
):
    async def scenario(cluster):
        follower = cluster.follower()
        await until(lambda: cluster.replicas[follower].leader_probe.certificate)
        with monkeypatch.context() as patch:
            for name in set(cluster.replicas) - {follower}:
                patch.setattr(cluster.replicas[name].credentials, "reload", lambda **_: False)
            CertificateAuthority(cluster.directory, "local", now_s()).init(force=True)
            cluster.renew(follower)
            await allocate(cluster.transport(follower))
            assert (
                cluster.replicas[follower].credentials.expiry_s["replica"] > cluster.first_expiry_s
            )
            assert cluster.reported_expiry_s(follower) == cluster.first_expiry_s
        await until(lambda: cluster.reported_expiry_s(follower) > cluster.first_expiry_s)

    on_cluster(scenario)


@pytest.mark.slow
def test_revoked_forwarder_is_not_reported_as_a_token_callers_fault(on_cluster):
    async def scenario(cluster):
        follower = cluster.follower()
        copy = shutil.copytree(cluster.directory, cluster.directory.with_name("old"))
        serials = cluster.renew(follower)
        await cluster.wait_for_raft_renewal()
        await cluster.revoke(serials)
        leader = next(name for name, each in cluster.replicas.items() if each.sample().is_leader)
        with pytest.raises(Unavailable, match="forwarding replica's certificate is revoked"):
            await cluster.transport(leader, TlsFiles.of_client(copy, follower)).unary(
                "/raftalloc.api.v1.Access/WhoAmI",
                access_pb2.WhoAmIRequest(),
                access_pb2.WhoAmIResponse,
                timeout=60,
                metadata=[("raftalloc-principal", "(anonymous)")],
            )

    on_cluster(scenario)


@pytest.mark.slow
def test_client_waits_for_usable_files_and_follows_a_symlink_swap(
    on_cluster, tmp_path, monkeypatch
):
    monkeypatch.setattr(channels, "RELOAD_INTERVAL_S", 0)
    monkeypatch.chdir(tmp_path)
    untrusted = Authority(tmp_path / "other", "local").client("local").read()

    def publish(source, version):
        (tmp_path / "next").symlink_to(shutil.copytree(source, tmp_path / version))
        (tmp_path / "next").replace(tmp_path / "mount")

    async def scenario(cluster):
        publish(cluster.directory, "v1")
        files = TlsFiles.of_client("mount")
        transport = cluster.transport("n1", files)
        await allocate(transport)
        (tmp_path / "v1/client-key.pem").write_bytes(untrusted.key)
        await allocate(transport)
        await allocate(cluster.transport("n2", files))  # A new connection, with half of the files.
        (tmp_path / "v1/client.pem").write_bytes(untrusted.certificate)
        for _ in range(5):
            await allocate(transport)
        monkeypatch.chdir(tmp_path / "other")
        serials = cluster.renew("client")
        publish(cluster.directory, "v2")
        shutil.rmtree(tmp_path / "v1")
        await cluster.revoke(serials)
        allocation = await allocate(transport)
        assert allocation.principal == "local"

    on_cluster(scenario)


def test_token_client_reloads_its_ca(tmp_path):
    authority = Authority(tmp_path, "local")
    credentials = channels.ClientCredentials(TlsFiles(str(authority.bundle)))
    authority.renew_ca()
    assert credentials.reload()
    assert credentials.diagnose() == ""


@pytest.mark.slow
def test_released_client_survives_expiry(on_cluster):
    source = release_source(LATEST_RELEASE)

    async def scenario(cluster):
        pipe = asyncio.subprocess.PIPE
        command = sys.executable, "-c", RELEASED_CLIENT, cluster.directory, *cluster.endpoints
        process = await asyncio.create_subprocess_exec(
            *command, cwd=source, stdin=pipe, stdout=pipe
        )
        process.stdin.write(b"\n")
        before = await process.stdout.readline()
        await cluster.expire(cluster.renew())
        after, _ = await process.communicate(b"\n")
        assert (before, after, process.returncode) == (b"True\n", b"True\n", 0)

    on_cluster(scenario)
