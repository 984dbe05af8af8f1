"""A cluster whose certificates are renewed while it runs."""

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path

from typer.testing import CliRunner

from raftalloc.api.v1 import access_pb2, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.client.client import Client
from raftalloc.client.rpc.transport import GrpcTransport
from raftalloc.security.expiry import DAY_SECONDS
from raftalloc.server.transport.grpc_server import GrpcServer
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.replica import open_replica
from tools.support.certificates import now_s, renew_all
from tools.support.waiting import until


class Cluster(AsyncExitStack):
    """Replicas whose first certificates are valid for a day."""

    def __init__(self, path, monkeypatch):
        super().__init__()
        settings = {"storage": {"data_dir": "data", "event_store": "inline"}}
        local = LocalCluster.create(path, any_ports=True, settings=settings)
        local.ensure_certificates()
        self.config, self.endpoints, self.endpoint = local.config, local.endpoints, local.endpoint
        self.directory, self.tls = Path(local.config.tls.directory), local.tls
        self.first_expiry_s = now_s() + DAY_SECONDS
        renew_all(self.directory, expires_s=self.first_expiry_s)
        self.replicas, self.fatal, self._monkeypatch = {}, [], monkeypatch

    async def start(self):
        ports, config = system_ports(), self.config
        for member in config.replicas:
            name = member.replica_id
            replica = self.replicas[name] = await open_replica(
                config,
                name,
                ports=ports,
                directory=config.data_directory(name),
                on_fatal=self.fatal.append,
            )
            self.push_async_callback(replica.close)
            server = GrpcServer(
                replica.dispatcher,
                message_bytes=1 << 20,
                tls=replica.credentials,
                cluster_id=config.cluster_id,
            )
            await server.start(member.grpc)
            self.push_async_callback(server.stop, 0)
            self.callback(replica.end_streams)
            self.callback(asyncio.create_task(replica.leader_probe.run(ports.clock)).cancel)
        await until(lambda: not any(each.not_ready_reason() for each in self.replicas.values()))
        node = fleet_pb2.RegisterNodeRequest(node_id="n", capacity={"cpu": 64_000}, static=True)
        await self.client().fleet.register_node(node)

    def client(self, tls=None):
        client = Client(self.endpoints, tls=tls or self.tls, timeout=60)
        self.push_async_callback(client.close)
        return client

    def transport(self, name, tls=None):
        """Connect to one replica, without the retries of a client."""
        transport = GrpcTransport(self.endpoint(name), tls or self.tls)
        self.push_async_callback(transport.close)
        return transport

    def follower(self):
        return next(name for name, each in self.replicas.items() if not each.sample().is_leader)

    def reported_expiry_s(self, name):
        return dict(self.replicas[name].sample().certificate_expiry)["replica"]

    def renew(self, pattern="*"):
        return renew_all(self.directory, expires_s=now_s() + 90 * DAY_SECONDS, pattern=pattern)

    async def expire(self, _serials=()):
        real_ns = time.time_ns
        self._monkeypatch.setattr(time, "time_ns", lambda: real_ns() + 2 * DAY_SECONDS * 10**9)

    async def revoke(self, serials):
        access = self.client().access
        for serial in serials:
            await access.revoke_certificate(access_pb2.RevokeCertificateRequest(serial=serial))

    async def wait_for_raft_renewal(self):
        wires = [each._consensus._core.gate._transport for each in self.replicas.values()]
        for replica in self.replicas.values():
            replica.credentials.reload()
        await until(
            lambda: (
                not any(any(map(wire._is_outdated, wire._established.values())) for wire in wires)
            )
        )

    async def strict_status(self):
        arguments = ["status", "--strict", "-e", ",".join(self.endpoints)]
        environment = {"RAFTALLOC_TLS_DIRECTORY": str(self.directory)}
        return await asyncio.to_thread(CliRunner().invoke, app, arguments, env=environment)
