"""Agents that run the demo's jobs through the public client, and the probes that measure downtime."""

import asyncio
import itertools
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.commands.demo import fleet
from raftalloc.cli.commands.demo.workload import LEASE_MS, Ending, generate_jobs

if TYPE_CHECKING:
    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.client.client import Client
    from tools.chaos.calls import Calls

PROBE_AGENT: Final = "auditor_00"
PROBE_SECONDS: Final = 0.05
PROBES_IN_FLIGHT_MAX: Final = 40


async def register(calls: Calls, admin: Client, nodes: int) -> None:
    """Create the demo's quotas and fleet."""
    for quota in fleet.quotas():
        await calls.make(admin.quotas.set_quota, quota)
    await asyncio.gather(
        *(calls.make(admin.fleet.register_node, each) for each in fleet.registrations(nodes))
    )


def holder(allocation: Allocation, agent_id: str = "") -> dict[str, Any]:
    """Return the request fields that identify an allocation and its holder."""
    return {
        "allocation_id": allocation.id,
        "fencing_token": allocation.fencing_token,
        "agent_id": agent_id or allocation.agent_id,
    }


class Agents:
    """Agents that share one client, as those of one machine would."""

    def __init__(self, calls: Calls, client: Client) -> None:
        """Use `client` for every call."""
        self._calls = calls
        self._allocator = client.allocator
        self._probes = itertools.count(1)

    async def work(self, agent_id: str, seed: int) -> None:
        """Run one agent's jobs until cancelled. Requests that wait are left to their leases."""
        for job in generate_jobs(agent_id, seed):
            held = await self._allocate(job.request)
            await asyncio.sleep(job.hold_ms / 1000)
            if job.ending is Ending.RENEW:
                await self._for_each(held, self._allocator.renew, allocator_pb2.RenewRequest)
            if job.ending in (Ending.RENEW, Ending.RELEASE):
                await self._for_each(held, self._allocator.release, allocator_pb2.ReleaseRequest)

    async def probe(self, _number: int = 0) -> bool:
        """Make a small allocation that ends by itself, and return whether it was granted."""
        request = allocator_pb2.AllocateRequest(
            agent_id=PROBE_AGENT,
            workflow_id=f"probe/{next(self._probes):06d}",
            resources={"cpu": 10},
            duration_ms=1000,
            lease_ttl_ms=LEASE_MS,
        )
        return bool(await self._allocate(request))

    async def probe_steadily(self) -> None:
        """Probe until cancelled, without waiting for responses, so that silence means an outage."""
        slots = asyncio.Semaphore(PROBES_IN_FLIGHT_MAX)
        async with asyncio.TaskGroup() as probes:
            while True:
                await slots.acquire()
                probes.create_task(self.probe()).add_done_callback(lambda _: slots.release())
                await asyncio.sleep(PROBE_SECONDS)

    async def _allocate(self, request: allocator_pb2.AllocateRequest) -> list[dict[str, Any]]:
        self._calls.history.add("jobs", request.workflow_id, request.count or 1)
        response = await self._calls.attempt(self._allocator.allocate, request)
        granted = response.granted.allocations if response else ()
        return [holder(each, request.agent_id) for each in granted]

    async def _for_each(self, held: list[dict[str, Any]], method: Any, request_type: Any) -> None:
        await asyncio.gather(*(self._calls.attempt(method, request_type(**each)) for each in held))
