"""Check that a stall ends no lease that is being renewed, and that an abandoned one still expires."""

import asyncio
import contextlib
import itertools
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2
from tools.chaos.calls import CALL_SECONDS
from tools.chaos.load import PROBE_AGENT, holder
from tools.chaos.polling import lasting_problem
from tools.chaos.report import Violation

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.client.client import Client
    from tools.chaos.calls import Calls

LEASE_SECONDS: Final = 4


class LeaseWitness:
    """Holds two leases through a fault, and renews one of them."""

    def __init__(self, calls: Calls, client: Client) -> None:
        """Report to `calls.violations`."""
        self._calls = calls
        self._allocator = client.allocator
        self._jobs = itertools.count(1)

    @contextlib.asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Take the leases on entry, and check them on exit."""
        renewed = await self._allocate()
        renewals = asyncio.create_task(self._keep_renewing(renewed))
        try:
            abandoned = await self._allocate()
            yield
            if problem := await lasting_problem(lambda: self._check_ended(abandoned)):
                self._report(abandoned, problem)
            if await self._end_reason(renewed) == "LEASE_EXPIRED":
                self._report(renewed, "expired although it was being renewed")
        finally:
            renewals.cancel()
            await asyncio.wait([renewals])

    async def _allocate(self) -> dict[str, Any]:
        request = allocator_pb2.AllocateRequest(
            agent_id=PROBE_AGENT,
            workflow_id=f"lease/{next(self._jobs):06d}",
            resources={"cpu": 10},
            lease_ttl_ms=LEASE_SECONDS * 1000,
            non_preemptible=True,
        )
        self._calls.history.add("jobs", request.workflow_id, 1)
        response = await self._calls.make(self._allocator.allocate, request)
        return holder(response.granted.allocations[0], PROBE_AGENT)

    async def _keep_renewing(self, lease: dict[str, Any]) -> None:
        while True:
            await asyncio.sleep(LEASE_SECONDS / 3)
            await self._calls.attempt(self._allocator.renew, allocator_pb2.RenewRequest(**lease))

    async def _check_ended(self, lease: dict[str, Any]) -> str:
        return "" if await self._end_reason(lease) else "has not expired although it was abandoned"

    async def _end_reason(self, lease: dict[str, Any]) -> str:
        request = allocator_pb2.GetRequest(id=lease["allocation_id"])
        response = await self._allocator.get(request, timeout=CALL_SECONDS)
        return response.allocation.end_reason

    def _report(self, lease: dict[str, Any], problem: str) -> None:
        message = f"the lease of allocation {lease['allocation_id']} {problem}"
        self._calls.violations.append(Violation("lease", "", 0, message))
