"""An idle client does not fill the audit log with credentials that the cluster has refused."""

import asyncio
from pathlib import Path

import pytest

from raftalloc import ResourceManager
from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.rpc import refresh
from raftalloc.client.rpc.multiplex import CallStream
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.errors import Unauthenticated
from raftalloc.security.serials import read_serial_and_expiry
from tests.cluster.support import authority_of, issue_client_files
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


class Idler:
    """A client, with the streams that it has opened and the rounds of its search for members."""

    def __init__(self, monkeypatch, cluster, **options):
        self.client = Client(cluster.endpoints, timeout=WAIT_TIMEOUT_S, **options)
        self.streams, self.rounds = [], 0
        request_members = GrpcTransport.request_members

        async def count_round(transport):
            await request_members(transport)
            self.rounds += transport in self.transports

        def open_stream(channel, credentials, reconnect, on_members):
            stream = CallStream(channel, credentials, reconnect, on_members)
            if on_members.__self__ in self.transports:
                self.streams.append(stream)
            return stream

        monkeypatch.setattr(refresh, "PAUSE_S_MAX", 0.02)
        monkeypatch.setattr("raftalloc.client.rpc.multiplex.REOPEN_S", 0)
        monkeypatch.setattr("raftalloc.client.rpc.transport.CallStream", open_stream)
        monkeypatch.setattr(GrpcTransport, "request_members", count_round)

    @property
    def transports(self):
        return list(self.client._grpc_transports.values())

    def receives_members(self):
        return any(each.receives_members for each in self.transports)

    async def wait_quiet(self):
        """Wait for the first refusal, and check that later rounds open no stream."""
        await until(lambda: self.client._refused.is_refused)
        opened, rounds = len(self.streams), self.rounds
        await until(lambda: self.rounds > rounds + 10)
        assert len(self.streams) == opened


def serial_of(files):
    return read_serial_and_expiry(Path(files.certificate).read_bytes())[0]


async def restart(cluster):
    await cluster.stop_replicas()
    cluster.start()
    await cluster.wait_leader()


@pytest.mark.parametrize("credential", ["token", "certificate"])
def test_idle_client_stops_offering_refused_credentials(tmp_path, monkeypatch, credential):
    async def scenario():
        async with LocalCluster.create(tmp_path, replicas=1, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            options = {"endpoints": cluster.endpoints, "tls": cluster.tls}
            async with ResourceManager(timeout=WAIT_TIMEOUT_S, **options) as admin:
                await admin.bind_role("eve", "admin")
                if credential == "token":
                    issued = await admin.issue_token("eve", ttl="1h")
                    idler = Idler(monkeypatch, cluster, tls=cluster.tls, token=issued.secret)
                else:
                    files = issue_client_files(cluster, "eve")
                    idler = Idler(monkeypatch, cluster, tls=files)
                request = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1})
                await idler.client.allocator.allocate(request)
                await until(idler.receives_members)
                if credential == "token":
                    await admin.revoke_token(issued.id)
                else:
                    await admin.revoke_certificate(serial_of(files))
            async with idler.client:
                await restart(cluster)
                await idler.wait_quiet()
                with pytest.raises(Unauthenticated, match="revoked"):
                    await idler.client.access.who_am_i()
                if credential == "token":  # Closing must not offer it either.
                    monkeypatch.setattr(idler.client._caller, "close_sessions", pytest.fail)
                else:
                    authority_of(cluster).issue_client("eve", force=True)
                    await until(idler.receives_members)
                    assert (await idler.client.access.who_am_i()).principal == "eve"

    asyncio.run(scenario())
