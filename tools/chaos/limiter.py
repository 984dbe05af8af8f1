"""Check that a slow cluster admits every call under a generous rate limit."""

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

from raftalloc import Priority
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.client.throttle.registry import Identity, LimiterRegistry
from raftalloc.errors import RaftallocError
from tools.chaos.load import PROBE_AGENT
from tools.chaos.report import Violation

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftalloc.client.client import Client
    from tools.chaos.calls import Calls

NAME: Final = "generous"
WAIT_SECONDS: Final = 8.0
"""Two token requests of four slow syncs each. A longer wait could outlast the fault."""


@contextlib.asynccontextmanager
async def expect_admissions(calls: Calls, admin: Client, tenant: Client) -> AsyncIterator[None]:
    """Make a call every second during the block, and report each failure to `calls.violations`."""
    request = build_set_rate_limit_request(NAME, requests="6000/min")
    await calls.make(admin.throttle.set_limit, request)
    registry = LimiterRegistry(tenant.throttle, outage_timeout=WAIT_SECONDS)
    limiter = registry.limiter(Identity(NAME, PROBE_AGENT, "", Priority.MEDIUM))

    async def keep_calling() -> None:
        while True:
            try:
                permit = await limiter.acquire(timeout=WAIT_SECONDS)
            except RaftallocError as error:
                calls.violations.append(Violation("admission", "", 0, str(error)))
            else:
                permit.settle()
            await asyncio.sleep(1)

    caller = asyncio.create_task(keep_calling())
    try:
        yield
    finally:
        caller.cancel()
        await asyncio.wait([caller])
        await registry.close()
