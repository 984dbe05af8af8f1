"""Workloads, waits and CLI calls that the cluster tests share."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Any

from raftalloc.api.v1 import admin_pb2, allocator_pb2, events_pb2, fleet_pb2, quotas_pb2
from raftalloc.cli.commands.demo.oracle import Acknowledgements
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.errors import OutcomeUnknown, Rejected, Unavailable
from raftalloc.security.authority import CertificateAuthority
from raftalloc.security.files import TlsFiles
from tools.support import waiting
from tools.support.certificates import now_s
from tools.support.waiting import WAIT_TIMEOUT_S

FREQUENT_SNAPSHOTS = {
    "storage": {"data_dir": "data", "snapshot_entries": 40},
    "raft": {"tail_entries": 20},
}
COMMAND = (sys.executable, "-c", "from raftalloc.cli.main import main; main()")

Members = dict[str, admin_pb2.Member]


async def register_fleet(client: Client) -> None:
    for number in range(4):
        node = fleet_pb2.RegisterNodeRequest(
            node_id=f"n-{number}", capacity={"cpu": 8000, "memory": 16_384}, static=True
        )
        await client.fleet.register_node(node)
    provider = fleet_pb2.RegisterNodeRequest(
        node_id="llm", provider=True, capacity={"api_quota": 100_000}, static=True
    )
    await client.fleet.register_node(provider)


async def run_workload(
    client: Client, number: int, acks: Acknowledgements, stop: asyncio.Event, pause_s: float = 0
) -> None:
    """Allocate and release until stopped. Every third allocation is left to expire."""
    for turn in range(100_000):
        await asyncio.sleep(pause_s)
        if stop.is_set():
            return
        workflow = f"job-{number}-{turn}"
        acks.asked[workflow] = 1
        request = allocator_pb2.AllocateRequest(
            agent_id=f"auditor_{number}",
            workflow_id=workflow,
            resources={"cpu": 100, "api_quota": 1000},
            lease_ttl_ms=0 if turn % 3 else 500,
        )
        try:
            response = await client.allocator.allocate(request, timeout=20.0)
        except Unavailable, OutcomeUnknown:
            continue
        if response.WhichOneof("outcome") != "granted":
            await asyncio.sleep(0.05)
            continue
        (allocation,) = response.granted.allocations
        acks.grants[allocation.id] = (allocation.fencing_token, workflow)
        if turn % 3:
            release = allocator_pb2.ReleaseRequest(
                allocation_id=allocation.id,
                fencing_token=allocation.fencing_token,
                agent_id=request.agent_id,
            )
            await client.allocator.release(release, timeout=20.0)
            acks.released.add(allocation.id)


async def wait_for_grants(acks: Acknowledgements, count: int) -> int:
    """Wait for more than `count` acknowledged grants, and return their number."""
    return await waiting.more_than(acks.count, count)


async def run_cli(cluster: LocalCluster, *arguments: object) -> tuple[int, dict[str, Any], str]:
    """Run a command in its own process, and return the exit code, JSON report and stderr."""
    command = [*COMMAND, *map(str, arguments), "--json"]
    environment = {**os.environ, "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory}
    result = await asyncio.to_thread(
        subprocess.run,
        command,
        cwd=cluster.directory,
        env=environment,
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    return result.returncode, json.loads(result.stdout) if result.stdout else {}, result.stderr


async def wait_for_history(cluster: LocalCluster, replica_id: str, index: int) -> None:
    """Wait until the replica has the events from `index` onwards."""
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while (await cluster.status(replica_id)).lowest_index > index:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def wait_for_members(client: Client, condition: Callable[[Members], bool]) -> Members:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            response = await client.admin.list_replicas(timeout=20.0)
            members = {each.replica_id: each for each in response.members}
            if condition(members):
                return members
            await asyncio.sleep(0.1)


async def retry_membership_change(change: Callable[[], object]) -> None:
    """Retry while there is no leader or another change is in progress."""
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            try:
                await change()
            except (Unavailable, Rejected) as error:
                if isinstance(error, Rejected) and error.code != "CHANGE_UNDER_WAY":
                    raise
                await asyncio.sleep(0.2)
            else:
                return


async def kill_with_store(cluster: LocalCluster, replica_id: str) -> None:
    """Kill a replica before its data is replaced. A surviving store process would write into the new directory."""
    os.killpg(cluster.pid(replica_id), signal.SIGKILL)
    await cluster.wait_exited(replica_id)


async def lose_disk_and_replace(client: Client, cluster: LocalCluster, directory: Path) -> None:
    """Restart n3 with an empty disk, and check that it votes only after being replaced."""
    await kill_with_store(cluster, "n3")
    (directory / "data" / "n3").rename(directory / "lost")
    cluster.start("n3")
    await wait_for_members(client, lambda members: members["n3"].stranger)
    # Its peers connect to it before it serves gRPC.
    await cluster.wait_responsive("n3")
    assert (await cluster.status("n3")).without_seat
    request = admin_pb2.ReplaceReplicaRequest(replica_id="n3")
    await retry_membership_change(lambda: client.admin.replace_replica(request, timeout=20.0))
    members = await wait_for_members(client, lambda members: members["n3"].voter)
    assert not members["n3"].stranger
    assert not (await cluster.status("n3")).without_seat


async def register_node_and_quota(client: Client, quota: quotas_pb2.QuotaNode) -> None:
    await client.fleet.register_node(
        fleet_pb2.RegisterNodeRequest(node_id="m1", capacity={"cpu": 100_000}, static=True)
    )
    await client.quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[quota]))


async def watch_events(client: Client, *types: str) -> AsyncGenerator[events_pb2.Event]:
    """Stream the events of these types from the start of the log."""
    wanted = events_pb2.EventFilter(types=types)
    request = events_pb2.WatchRequest(from_index=1, filter=wanted)
    async with contextlib.aclosing(client.events.watch(request)) as stream:
        async for response in stream:
            for event in response.events:
                yield event


def authority_of(cluster: LocalCluster) -> CertificateAuthority:
    return CertificateAuthority(cluster.config.tls.directory, cluster.config.cluster_id, now_s())


def issue_client_files(cluster: LocalCluster, principal: str) -> TlsFiles:
    authority_of(cluster).issue_client(principal)
    return TlsFiles.of_client(cluster.config.tls.directory, f"client-{principal}")
