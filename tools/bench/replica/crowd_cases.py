"""The workloads of the `stalls` bench in which many waiters or holders arrive or end together."""

import asyncio
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tools.bench.replica.probe import Probe

TIME_OUT: Final = "waiters time out"
PREEMPTION: Final[dict[str, Any]] = {"preemption": "PREEMPTION_LOWER_PRIORITY", "min_run_ms": 0}
RECLAIM: Final[dict[str, Any]] = {"reclaim": "RECLAIM_OWN"}
_UNIT: Final = 1_000
_LONG_MS: Final = 3_600_000
_POLL_SECONDS: Final = 0.25


async def crowd(probe: Probe, size: int, settings: dict[str, Any]) -> None:
    """Let a crowd of waiters leave in each possible way, and then replace two crowds of holders."""
    if settings:
        await probe.call("Queue/SetQueue", **settings)
    await _add_providers(probe, slot=size, other=1)
    # The searches have a possible victim, which is of no use to them.
    await probe.call(
        "Allocator/Allocate", agent_id="idle", resources={"other": _UNIT}, priority="PRIORITY_LOW"
    )
    holders = await _allocate(probe, "holder", size)
    short_ms = _short_ms(size)

    async with probe.measure("requests are rejected"):
        await _allocate(probe, "waiter", size)
    async with probe.measure("waiters arrive"):
        await _allocate(probe, "waiter", size, wait_ms=short_ms)
    async with probe.measure(TIME_OUT):
        await _until_waiting(probe, 0)

    await _allocate(probe, "waiter", size, wait_ms=short_ms)
    patient = await _allocate(probe, "patient", 1, wait_ms=_LONG_MS)
    async with probe.measure("they do so ahead of a longer wait"):
        await _until_waiting(probe, 1)
    await _cancel(probe, "patient", patient)

    await _allocate(
        probe, "waiter", size, wait_ms=_LONG_MS, lease_ttl_ms=short_ms, renews_wait=True
    )
    async with probe.measure("waiters' leases expire"):
        await _until_waiting(probe, 0)

    waiters = await _allocate(probe, "waiter", size, wait_ms=_LONG_MS)
    async with probe.measure("waiters cancel"):
        await _cancel(probe, "waiter", waiters)

    await _allocate(probe, "waiter", size, wait_ms=_LONG_MS, lease_ttl_ms=2 * short_ms)
    async with probe.measure("holders release"):
        await _release(probe, holders)
    await _allocate(probe, "heir", size, wait_ms=_LONG_MS)
    async with probe.measure("holders' leases expire"):
        await _until_waiting(probe, 0)


async def preempting_crowd(probe: Probe, size: int) -> None:
    await probe.call("Queue/SetQueue", **PREEMPTION, preemptions_per_hour=0)
    await _add_providers(probe, slot=size)
    await _allocate(probe, "holder", size, priority="PRIORITY_LOW")
    async with probe.measure("waiters arrive and claim victims"):
        await _allocate(probe, "waiter", size, wait_ms=_LONG_MS)


async def own_limits(probe: Probe, agents: int) -> None:
    """Let each agent hold one allocation, and wait twice at its per-agent limit of one."""
    await probe.call("Queue/SetQueue", **PREEMPTION, **RECLAIM)
    await _add_providers(probe, slot=10 * agents)
    quota = {"name": "customer", "allowance": {"agent_allocations_max": 1}}
    await probe.call("Quotas/ApplyQuotas", nodes=[quota])
    holders = await _allocate(probe, "customer", agents)
    async with probe.measure("waiters arrive"):
        await _allocate(probe, "customer", agents, wait_ms=_LONG_MS)
        await _allocate(probe, "customer", agents, wait_ms=_short_ms(10 * agents))
    async with probe.measure("holders release"):
        await _release(probe, holders)
    async with probe.measure(TIME_OUT):
        await _until_waiting(probe, 0)


def _short_ms(size: int) -> int:
    """Return a wait that outlasts a crowd's arrival, but not the default grace period."""
    return 2_000 + size


async def _add_providers(probe: Probe, **amounts: int) -> None:
    for kind, amount in amounts.items():
        capacity = {kind: amount * _UNIT}
        await probe.call("Fleet/RegisterNode", node_id=kind, provider=True, capacity=capacity)


async def _allocate(probe: Probe, name: str, size: int, **fields: Any) -> Sequence[Any]:
    """Request a slot for each of `size` agents in one call, and return the responses."""
    requests = [
        {"agent_id": f"{name}_{number}", "resources": {"slot": _UNIT}, **fields}
        for number in range(size)
    ]
    batch = await probe.call("Allocator/AllocateBatch", requests=requests)
    return list(batch.responses)


async def _cancel(probe: Probe, name: str, responses: Sequence[Any]) -> None:
    await probe.call_all(
        "Allocator/Cancel",
        (
            {"request_id": response.queued.request_id, "agent_id": f"{name}_{number}"}
            for number, response in enumerate(responses)
        ),
    )


async def _release(probe: Probe, responses: Sequence[Any]) -> None:
    await probe.release([response.granted.allocations[0] for response in responses])


async def _until_waiting(probe: Probe, count: int) -> None:
    while (await probe.call("Usage/Utilization")).waiting_requests > count:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_SECONDS)
