"""Running clients follow the cluster while every replica that they were configured with is replaced."""

import asyncio
import contextlib
import os
import subprocess
from pathlib import Path

import pytest

from raftalloc.api.v1 import admin_pb2, events_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.replicas.ports import HOST, free_ports
from raftalloc.client.client import Client
from raftalloc.web.fleet import check_replicas
from tests.cluster.support import COMMAND, retry_membership_change, wait_for_members
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(700)]

HEARTBEAT_TIMEOUT_S = 15


def with_replica(cluster, name):
    """Return the cluster as configured on a new replica."""
    ports = zip(("grpc", "raft", "http"), free_ports(3), strict=True)
    path = cluster.directory / f"with-{name}.toml"

    text = f"{Path(cluster.config.path).read_text()}\n[replicas.{name}]\n"
    path.write_text(text + "".join(f'{key} = "{HOST}:{port}"\n' for key, port in ports))
    return LocalCluster.from_config(cluster.directory, path)


@contextlib.contextmanager
def start_command(cluster, *arguments):
    variables = {
        "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
        "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory,
    }
    command = [*COMMAND, *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=os.environ | variables) as process:
        try:
            yield process
        finally:
            process.kill()


async def wait_for_status(client, condition):
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not condition(await client.admin.status()):  # noqa: ASYNC110 - in another process
            await asyncio.sleep(0.1)


async def replace(admin, cluster, old, grown):
    """Remove first, so that a client of the old replica does not hear of the new one from it."""
    removal = admin_pb2.RemoveReplicaRequest(replica_id=old)
    await retry_membership_change(lambda: admin.admin.remove_replica(removal, timeout=20.0))
    await cluster.kill(old)
    new = grown.config.replicas[-1]
    grown.start(new.replica_id)
    addition = admin_pb2.AddReplicaRequest(
        replica_id=new.replica_id,
        raft_address=str(new.raft),
        address=str(new.grpc),
        http_address=str(new.http),
    )
    await retry_membership_change(lambda: admin.admin.add_replica(addition, timeout=20.0))
    await wait_for_members(admin, lambda members: members[new.replica_id].voter)


def test_replacing_all_replicas_ends_no_job_and_loses_no_node(tmp_path, run):
    async def scenario(stack):
        settings = {"fleet": {"heartbeat_timeout_ms": 1000 * HEARTBEAT_TIMEOUT_S}}
        cluster = LocalCluster.create(tmp_path, any_ports=True, settings=settings)
        await stack.enter_async_context(cluster)
        cluster.start()
        await cluster.wait_responsive(seconds=WAIT_TIMEOUT_S)
        admin = await stack.enter_async_context(Client(cluster.endpoints, tls=cluster.tls))
        stack.enter_context(start_command(cluster, "agent"))
        await wait_for_status(admin, lambda status: status.nodes_total)
        job = stack.enter_context(start_command(cluster, "run", "cpu=0.1", "--", "cat"))
        await wait_for_status(admin, lambda status: status.allocations_live)
        # With other endpoints, it shares nothing with `admin`. It makes no calls during the replacements.
        first = await cluster.wait_leader()
        idle = await stack.enter_async_context(Client([cluster.endpoint(first)], tls=cluster.tls))
        await idle.admin.status()
        await until(lambda: len(idle.addresses) == 3)

        grown = cluster
        originals = sorted(cluster.replica_ids, key=lambda name: name != first)
        for old, new in zip(originals, ("n4", "n5", "n6"), strict=True):
            grown = await stack.enter_async_context(with_replica(grown, new))
            await replace(admin, cluster, old, grown)
            added = grown.endpoint(new)
            await until(lambda added=added: added in idle.addresses)
        (before,) = (await admin.allocator.list()).allocations
        await asyncio.sleep(1.3 * HEARTBEAT_TIMEOUT_S)

        assert set(idle.addresses) == set(grown.endpoints[3:])
        (after,) = (await idle.allocator.list()).allocations
        assert after.expires_ms > before.expires_ms
        assert job.poll() is None
        losses = events_pb2.EventFilter(types=["NodeStateChanged", "Ended"])
        assert not (await idle.events.read(events_pb2.ReadRequest(filter=losses))).events
        # The UI and the proxy create clients as callers arrive.
        async with Client(cluster.endpoints, tls=cluster.tls, stale=True) as late:
            assert (await late.admin.status()).replica_id in ("n4", "n5", "n6")
            assert len(await check_replicas(late, {})) == 3
        job.stdin.close()
        assert await asyncio.to_thread(job.wait, WAIT_TIMEOUT_S) == 0

    async def main():
        async with contextlib.AsyncExitStack() as stack:
            await scenario(stack)

    run(main(), timeout=660)
