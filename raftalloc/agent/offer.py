"""Let only one of the user's allocators offer this machine, since none knows the others' grants.

Before an allocator first offers the machine, its process takes the `MachineLock`, which excludes embedded
replicas, and asks each of the user's other clusters whether it has the machine.
"""

import asyncio
import logging
import math
import os
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.agent.machine import discover
from raftalloc.agent.machine_lock import MachineLock
from raftalloc.agent.registration import find_node, may_view
from raftalloc.api.machine_identity import HOSTNAME, is_same_machine
from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.base.sockets import local_ports
from raftalloc.client.client import Client
from raftalloc.config.clients import ENDPOINTS_VARIABLE, find_client_tls
from raftalloc.config.clusters import StartedCluster, down_command, known_clusters, up_command
from raftalloc.config.discovery import split_endpoints
from raftalloc.config.user import load_cluster_records
from raftalloc.errors import ConfigError, RaftallocError
from raftalloc.security.expiry import system_time_s

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Collection, Sequence

    from raftalloc.config.user import SavedConnection
    from raftalloc.security.files import TlsFiles

WAIT_S_MAX: Final = 60
_ENDLESS_MS: Final = 1 << 50
_POLL_S: Final = 0.05

_log = logging.getLogger(__name__)


@asynccontextmanager
async def offering(client: Client, ignored: Collection[str] = ()) -> AsyncIterator[None]:
    """Guard a block that registers this machine with a cluster. See `claim_machine`."""
    with ExitStack() as stack:
        # Listing the fleet is costly, so it is left until there is a conflict.
        if not await is_offered_by(client, only_named=True):
            try:
                lock = await claim_machine([*client.endpoints, *ignored])
                stack.callback(lock.close)
            except ConfigError:
                if not await is_offered_by(client):
                    raise
        yield


async def check_existing_offer(client: Client, ignored: Collection[str] = ()) -> None:
    """Check a cluster that the user joins or brings back, which may have this machine already."""
    if await is_offered_by(client):
        lock = await claim_machine([*client.endpoints, *ignored])
        lock.close()


async def claim_machine(ignored: Collection[str]) -> MachineLock:
    """Return the acquired lock, or raise ConfigError if another allocator offers this machine."""
    lock = await lock_machine()
    try:
        await check_clusters(ignored, "use that cluster")
    except BaseException:
        lock.close()
        raise
    return lock


async def lock_machine() -> MachineLock:
    """Return the acquired lock, or raise ConfigError if an embedded replica has it."""
    lock = MachineLock()
    try:
        await _acquire(lock)
    except BaseException:
        lock.close()
        raise
    return lock


async def check_clusters(ignored: Collection[str], sharing_remedy: str) -> None:
    """Raise ConfigError if a cluster offers this machine.

    Args:
        ignored: Endpoints of the clusters that do not count, such as the caller's own.
        sharing_remedy: The way for the caller to use the other cluster instead.
    """
    for cluster in await asyncio.to_thread(_other_clusters, ignored):
        await _check_cluster(cluster, sharing_remedy)
    if not ignored:  # The caller is an embedded replica.
        await _check_inherited_cluster(sharing_remedy)
    await _wait_for_earlier_work()


def already_offered(holder: str) -> ConfigError:
    return ConfigError(
        f"this machine is already offered by the embedded allocator of {holder}; "
        "try again when that process has ended. To run several programs at once, delete "
        "their embedded data, and start them after `raftalloc up --detach --register`"
    )


async def is_offered_by(client: Client, *, only_named: bool = False) -> bool:
    """Return whether an allocator is known to have this machine, optionally only under its host name."""
    return await may_view(client) and bool(await find_own_node_id(client, only_named=only_named))


async def remaining_work_s(client: Client) -> int:
    """Return how long work on this machine can go on if its cluster stops now."""
    node_id = await find_own_node_id(client)
    if not node_id:
        return 0
    request = allocator_pb2.ListRequest(node_id=node_id, state=types_pb2.Allocation.STATE_LIVE)
    remaining_ms = [_remaining_ms(each) async for each in client.allocator.list_all(request)]
    return math.ceil(max([0, *remaining_ms]) / 1000)


def _remaining_ms(allocation: types_pb2.Allocation) -> float:
    """Work without a lease counts only on a GPU, the one unit that a second grant would also name."""
    if allocation.lease_ttl_ms or not allocation.devices:
        return allocation.lease_ttl_ms
    return allocation.ends_ms - 1000 * system_time_s() if allocation.ends_ms else _ENDLESS_MS


async def find_own_node_id(client: Client, *, only_named: bool = False) -> str:
    """Return the ID of this machine's node, or "" if it has none that is in use or can be granted."""
    named = await find_node(client, os.uname().nodename)
    if named and _is_active(named):
        is_declared = HOSTNAME not in named.attributes  # `run` takes it for this machine.
        if is_declared or await _match_machine([named]):
            return named.node_id
    if only_named:
        return ""
    nodes = [node async for node in client.fleet.list_all_nodes() if HOSTNAME in node.attributes]
    return await _match_machine(list(filter(_is_active, nodes)))


def _is_active(node: fleet_pb2.Node) -> bool:
    return not node.provider and (node.state != node.STATE_LOST or any(node.used.values()))


async def _match_machine(nodes: Sequence[fleet_pb2.Node]) -> str:
    if not nodes:
        return ""
    machine = await asyncio.to_thread(discover)
    matches = (node for node in nodes if is_same_machine(machine.attributes, node.attributes))
    return next((node.node_id for node in matches), "")


async def _acquire(lock: MachineLock) -> None:
    previous_holder = ""
    while not lock.try_acquire():
        holder = lock.read_holder()
        # For a moment after it is acquired, the file still names the holder before.
        if holder and holder == previous_holder:
            raise already_offered(holder)
        previous_holder = holder
        await asyncio.sleep(_POLL_S)


def _other_clusters(ignored: Collection[str]) -> list[StartedCluster | SavedConnection]:
    """Return the started clusters first, because the user can act on those."""
    others = [
        cluster
        for cluster in known_clusters()
        if set(cluster.endpoints).isdisjoint(ignored)
        and local_ports(cluster.endpoints).isdisjoint(local_ports(ignored))
    ]
    return sorted(others, key=lambda cluster: not isinstance(cluster, StartedCluster))


async def _check_cluster(cluster: StartedCluster | SavedConnection, sharing_remedy: str) -> None:
    is_stopped = isinstance(cluster, StartedCluster) and cluster.is_stopped()
    node_id = None if is_stopped else await _ask(cluster.endpoints, cluster.tls, token="")
    if node_id == "":
        return
    if isinstance(cluster, StartedCluster):
        name = f"your cluster in {cluster.directory}"
        removal = f"let its work end and stop it with `{down_command(cluster.directory)}`"
    elif node_id or cluster.node_id or await _runs_here(cluster):
        name = f"the cluster that you joined at {', '.join(cluster.endpoints)}"
        removal = f"have its operator remove the node {node_id}"
        if node_id is None:
            removal = "run `raftalloc disconnect` if that cluster no longer uses this machine"
    else:
        return  # Nothing suggests that the unreachable, remote cluster has this machine.
    problem = f"this machine is already offered by {name}, as the node {node_id}"
    if node_id is None:
        remedy = (
            cluster.restart_remedy()
            if isinstance(cluster, StartedCluster)
            else cluster.outage_remedy()
        )
        reason = remedy or "it did not list its nodes"
        problem = f"this machine may already be offered by {name} ({reason})"
    raise ConfigError(f"{problem}; {sharing_remedy}, or else {removal}")


async def _runs_here(cluster: SavedConnection) -> bool:
    return bool(await asyncio.to_thread(local_ports, cluster.endpoints))


async def _check_inherited_cluster(sharing_remedy: str) -> None:
    """Check the cluster in the environment, over which a manager's `config_path` takes precedence."""
    endpoints = split_endpoints(os.environ.get(ENDPOINTS_VARIABLE, ""))
    if not endpoints:
        return
    if node_id := await _ask(endpoints, find_client_tls(endpoints), token=None):
        raise ConfigError(
            f"this machine is already offered by the cluster in {ENDPOINTS_VARIABLE}; "
            f"{sharing_remedy}, or else have its operator remove the node {node_id}"
        )


async def _ask(endpoints: Sequence[str], tls: TlsFiles | None, token: str | None) -> str | None:
    """Return the ID of this machine's node in a cluster, "" if it has none, or None if unknown."""
    try:
        async with Client(endpoints, tls=tls, token=token) as client:
            return await find_own_node_id(client)
    except RaftallocError:
        return None


async def _wait_for_earlier_work() -> None:
    """Wait for the work that outlived a `down`, or raise ConfigError if that would take long."""
    for record in load_cluster_records():
        remaining_s = record.work_ends_s - system_time_s()
        problem = f"work from the stopped cluster in {record.directory} may still use this machine"
        if 0 < remaining_s <= WAIT_S_MAX:
            _log.warning("waiting %.0f s, because %s", remaining_s, problem)
            await asyncio.sleep(remaining_s)
        elif remaining_s > 0 and await asyncio.to_thread(os.path.exists, record.directory):
            raise ConfigError(
                f"{problem}; restart that cluster with `{up_command(Path(record.directory))}`, "
                "and either use it, or have the holders release its allocations before you stop it. "
                "`raftalloc node remove NODE --force` ends them all"
            )
