"""The servers to compare with: etcd renewing leases, and an empty grpc.aio stream handler.

Both use mutual TLS with the certificates of a cluster, and one connection per client.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import astuple
from typing import Final

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.replicas.ports import HOST, free_ports
from raftalloc.client.rpc.channels import SecureChannels
from raftalloc.security.files import TlsFiles
from tools.bench.agents.workload import Tally
from tools.bench.peers.etcd import fields_of, message
from tools.bench.support.children import Child

MODES: Final = {"etcd": "/etcdserverpb.Lease/LeaseKeepAlive", "empty": "/empty.Empty/Stream"}
INTERVAL_SECONDS: Final = {"etcd": 10.0, "empty": 1.0}
_LEASE_SECONDS: Final = 30


@asynccontextmanager
async def started(mode: str, cluster: LocalCluster) -> AsyncIterator[tuple[int, str]]:
    """Start a server, and yield its process ID and the target for `run`."""
    cluster.ensure_certificates()
    tls, log = cluster.config.tls_files("n1"), cluster.directory / f"{mode}.log"
    assert tls is not None
    assert cluster.tls is not None
    if mode == "empty":
        server = await Child.start("tools.bench.rpc.empty_server", log, tls=astuple(tls))
        try:
            yield server.pid, json.dumps([await server.call("port"), astuple(cluster.tls)])
        finally:
            await server.kill()
        return
    port, peer_port = free_ports(2)
    with log.open("wb") as output:
        etcd = await asyncio.create_subprocess_exec(
            "etcd",
            f"--listen-client-urls=https://{HOST}:{port}",
            f"--advertise-client-urls=https://{HOST}:{port}",
            f"--listen-peer-urls=http://{HOST}:{peer_port}",
            f"--cert-file={tls.certificate}",
            f"--key-file={tls.key}",
            f"--trusted-ca-file={tls.ca}",
            cwd=cluster.directory,
            stderr=output,
        )
    try:
        yield etcd.pid, json.dumps([port, astuple(cluster.tls)])
    finally:
        etcd.kill()
        await etcd.wait()


async def run(mode: str, target: str, _name: str, tally: Tally) -> None:
    """Send one message per interval until cancelled."""
    port, tls = json.loads(target)
    channels = SecureChannels(f"{HOST}:{port}", TlsFiles(*tls), [("grpc.enable_http_proxy", 0)])
    channel, lease_id = channels.current().raw, 1
    if mode == "etcd":
        grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        granted = await grant(message((1, _LEASE_SECONDS)), wait_for_ready=True)
        lease_id = dict(fields_of(granted))[2]
    stream = channel.stream_stream(MODES[mode])(wait_for_ready=True)
    while True:
        await stream.write(message((1, lease_id)))
        await stream.read()
        tally.calls += 1
        await asyncio.sleep(INTERVAL_SECONDS[mode])
