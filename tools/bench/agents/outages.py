"""Agents on three replicas, through a leader kill and a restart of all replicas.

A failed call fails the case, and so does a lease that is lost after the leader kill.
"""

import asyncio
import time
from contextlib import nullcontext
from itertools import cycle
from pathlib import Path
from typing import Final

from raftalloc.api.v1.admin_pb2 import StatusResponse, TransferLeadershipRequest
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.rpc.closed_port import ClosedPort
from tools.bench.agents.generator import Generators, on_cores
from tools.bench.agents.slow_core import half_speed
from tools.bench.agents.steady import (
    AGENT_CORES,
    RENEWAL_SECONDS,
    SERVER_CORES,
    Load,
    Results,
    set_up,
)

OBSERVE_SECONDS: Final = 35.0
"""Longer than a lease, so that one that is no longer renewed expires."""


async def measure(directory: Path, load: Load, *, halves_core: bool) -> Results:
    """Run working agents as one process each. Holders share processes, and also face the restart."""
    results: Results = {}
    is_working = load.mode == "work"
    async with (
        LocalCluster.create(directory, any_ports=True) as cluster,
        Generators(directory, str(cluster.config.path)) as generators,
    ):
        with on_cores(SERVER_CORES):
            await set_up(cluster, load)
        await _make_first_replica_lead(cluster)
        with on_cores(AGENT_CORES):
            await generators.add(load.mode, load.agents, load.start_seconds, int(is_working))
        await _wait_for_grants(generators, load.agents)
        await asyncio.sleep(RENEWAL_SECONDS)
        if not halves_core:
            results |= await _kill_leader(cluster, generators, is_working=is_working)
        if not is_working:
            with half_speed(SERVER_CORES) if halves_core else nullcontext():
                results |= await _restart_all(cluster, generators, load.agents)
    return results


async def _wait_for_grants(generators: Generators, count: int) -> None:
    """On a slow machine, the agents' start would otherwise last into the fault."""
    granted = 0
    async with asyncio.timeout(4 * OBSERVE_SECONDS):
        while granted < count:
            await asyncio.sleep(0.5)
            granted += len((await generators.collect()).grant_seconds)


async def _kill_leader(
    cluster: LocalCluster, generators: Generators, *, is_working: bool
) -> Results:
    await generators.collect()
    await cluster.kill(await cluster.wait_leader())
    elected = await _leader_status(cluster)
    await asyncio.sleep(OBSERVE_SECONDS)
    grants = (await generators.collect()).grant_seconds
    status = await _leader_status(cluster)
    results: Results = {"kill_further_elections": (status.term - elected.term, "")}
    if is_working:
        results["kill_grants"] = len(grants) / OBSERVE_SECONDS, "1/s"
        results["kill_slowest_grant"] = 1000 * max(grants), "ms"
    else:
        results["kill_leases_held"] = status.allocations_live, ""
    return results


async def _restart_all(cluster: LocalCluster, generators: Generators, holders: int) -> Results:
    """Report the margins. A holder is unconfirmed if it cannot renew within 21 to 30 s of the kill."""
    term = (await _leader_status(cluster)).term
    killed_at = time.perf_counter()
    await asyncio.gather(*map(cluster.kill, cluster.running()))
    with on_cores(SERVER_CORES):
        cluster.start()
    await generators.collect()
    await _wait_for_open_port(cluster)
    opened_at = time.perf_counter()
    await asyncio.sleep(OBSERVE_SECONDS - (opened_at - killed_at))
    tally = await generators.collect(allows_errors=True)
    unconfirmed = tally.errors.pop("lost lease", 0)
    assert not tally.errors, f"agents failed: {tally.errors.most_common(3)}"
    last_renewed_at = max(map(min, tally.renewed_at.values()), default=time.perf_counter())
    status = await _leader_status(cluster)
    return {
        "restart_port_opened": (opened_at - killed_at, "s"),
        "restart_last_renewal": (last_renewed_at - killed_at, "s"),
        "restart_channels_per_holder": (tally.channels / holders, ""),
        "restart_unconfirmed": (unconfirmed, "holders"),
        "restart_further_elections": (status.term - term - 1, ""),
        "restart_leases_held": (status.allocations_live, ""),
    }


async def _wait_for_open_port(cluster: LocalCluster) -> None:
    async with asyncio.timeout(2 * OBSERVE_SECONDS):
        for endpoint in cycle(cluster.endpoints):
            if not await ClosedPort(endpoint).is_still_closed():
                return
            await asyncio.sleep(0.03)


async def _make_first_replica_lead(cluster: LocalCluster) -> None:
    """Clients then connect to no other replica, so a kill makes all of them shake hands at once."""
    first = cluster.replica_ids[0]
    if await cluster.wait_leader() != first:
        async with Client(cluster.endpoints, tls=cluster.tls) as client:
            await client.admin.transfer_leadership(TransferLeadershipRequest(to_replica_id=first))


async def _leader_status(cluster: LocalCluster) -> StatusResponse:
    return await cluster.status(await cluster.wait_leader(), seconds=30)
