"""The workloads of the `stalls` bench. Each takes a probe on an empty cluster, and a size."""

import asyncio
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from tools.bench.replica import crowd_cases

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from tools.bench.replica.probe import Probe

HOUR_MS: Final = 3_600_000
HEARTBEAT_TIMEOUT_MS: Final = 8_000
CORES: Final = 64
LOW: Final[dict[str, Any]] = {"priority": "PRIORITY_LOW", "duration_ms": HOUR_MS}
WAITS: Final[dict[str, Any]] = {"wait_ms": 6 * HOUR_MS}


def _request(
    agent: str = "job_1", cores: float = 0.5, *, memory: int = 512, gpu: int = 0, **fields: Any
) -> dict[str, Any]:
    resources = {"cpu": int(cores * 1000), "memory": memory} | ({"gpu": gpu} if gpu else {})
    return {"agent_id": agent, "resources": resources, **fields}


async def _add_nodes(probe: Probe, numbers: range, *, gpus: int = 0, static: bool = True) -> None:
    shared = {
        "capacity": {"cpu": CORES * 1000, "memory": 1 << 18},
        "devices": ["H100"] * gpus,
        "static": static,
    }
    await probe.call_all(
        "Fleet/RegisterNode",
        ({"node_id": f"host{n}", "attributes": {"rack": f"r{n % 12}"}, **shared} for n in numbers),
    )


async def _submit(
    probe: Probe, requests: Sequence[dict[str, Any]], per_call: int = 100
) -> list[Any]:
    responses = []
    for first in range(0, len(requests), per_call):
        batch = await probe.call(
            "Allocator/AllocateBatch", requests=requests[first : first + per_call]
        )
        responses += batch.responses
    return responses


async def _grant(
    probe: Probe, requests: Sequence[dict[str, Any]], per_call: int = 100
) -> list[Any]:
    responses = await _submit(probe, requests, per_call)
    granted = [each for response in responses for each in response.granted.allocations]
    assert len(granted) == sum(each.get("count", 1) for each in requests), "not all were granted"
    return granted


async def _reserve(probe: Probe, count: int, cores: int, apart_ms: int) -> None:
    first_ms = (await probe.call("Usage/Utilization")).at_ms + 2 * HOUR_MS
    for n in range(count):
        window = {"start_ms": first_ms + n * apart_ms, "duration_ms": HOUR_MS}
        await probe.call(
            "Reservations/Reserve", **_request(cores=cores, workflow_id="nightly", **window)
        )


async def _enable_preemption(probe: Probe) -> None:
    await probe.call(
        "Queue/SetQueue",
        preemption="PREEMPTION_LOWER_PRIORITY",
        min_run_ms=0,
        preemptions_per_hour=0,
    )


async def array(probe: Probe, members: int) -> None:
    await _add_nodes(probe, range(members // 8), gpus=8)
    by_rack = {"spread": [{"key": "rack", "label_key": "agent", "label_value": "web_1"}]}
    for operation, request in {
        "CPU": _request(),
        "GPU": _request(gpu=200),
        "GPU gang": _request(gpu=200, gang=True),
        "spread": _request("web_1", terms=by_rack),
        "spread gang": _request("web_1", terms=by_rack, gang=True),
        "least_waste": _request(gpu=200, policy="POLICY_LEAST_WASTE"),
        "least_waste gang": _request(gpu=200, policy="POLICY_LEAST_WASTE", gang=True),
    }.items():
        async with probe.measure(operation):
            await _grant(probe, [{**request, "count": members}])


async def batch(probe: Probe, requests: int) -> None:
    await _add_nodes(probe, range(500))
    async with probe.measure("identical"):
        granted = await _grant(probe, [_request()] * requests, requests)
    async with probe.measure("all different"):
        await _grant(probe, [_request(f"job_{n}") for n in range(requests)], requests)
    async with probe.measure("all rejected"):
        await _submit(probe, [_request(cores=CORES + 1)] * requests, requests)
    async with probe.measure("status with digest"):
        status = await probe.call("Admin/Status", with_digest=True)
        assert status.invariants == "ok"
    async with probe.measure("release"):
        await probe.release(granted)


async def drain(probe: Probe, nodes: int) -> None:
    await _add_nodes(probe, range(1000))
    await _grant(probe, [_request(cores=2, count=2000)] * 8, 1)
    targets = [{"node_id": f"host{n}"} for n in range(nodes)]
    async with probe.measure("concurrent drains"):
        await probe.call_all("Fleet/Drain", targets, nodes)
    async with probe.measure("concurrent removals"):
        await probe.call_all(
            "Fleet/RemoveNode", [{**each, "force": True} for each in targets], nodes
        )


async def loss(probe: Probe, nodes: int) -> None:
    spare = nodes // 5
    await _add_nodes(probe, range(nodes))
    await _grant(probe, [_request(cores=4, count=16, **LOW)] * nodes)
    await _reserve(probe, spare, CORES, 0)
    await _add_nodes(probe, range(nodes, nodes + spare))
    await _add_nodes(probe, range(nodes), static=False)
    await probe.call("Fleet/Heartbeat", node_ids=[f"host{n}" for n in range(nodes)])
    async with probe.measure("nodes time out together"):
        while (await probe.call("Usage/Utilization")).nodes_ready > spare:  # noqa: ASYNC110
            await asyncio.sleep(1)


async def reservations(probe: Probe, count: int) -> None:
    await _add_nodes(probe, range(100), gpus=8)
    await probe.call("Quotas/SetQuota", agent_type="job", limits={"cpu": 95 * CORES * 1000})
    async with probe.measure("book"):
        await _reserve(probe, count, 16, 60_000)
    async with probe.measure("100 grants"):
        await _grant(probe, [_request()] * 90 + [_request(gpu=1000)] * 10)
    async with probe.measure("remove a node"):
        await probe.call("Fleet/RemoveNode", node_id="host0", force=True)


async def quotas(probe: Probe, count: int) -> None:
    await _add_nodes(probe, range(100))
    await probe.call("Quotas/ApplyQuotas", nodes=[{"name": f"org{n}"} for n in range(count // 50)])
    settings = {"limits": {"cpu": 32_000}, "allowance": {"nominal": {"cpu": 600}}}
    leaves = [{"name": f"app{n}", "parent": f"org{n // 50}", **settings} for n in range(count)]
    async with probe.measure("create"):
        for first in range(0, count, 1000):
            await probe.call("Quotas/ApplyQuotas", nodes=leaves[first : first + 1000])
    async with probe.measure("a grant each"):
        await _grant(probe, [_request(f"app{n}_1", 0.5) for n in range(count)])
    async with probe.measure("move"):
        await probe.call("Quotas/SetQuota", agent_type="app0", parent="org1")
    async with probe.measure("list"):
        await probe.call("Quotas/ListQuotas", with_implicit=True, with_entitlements=True)


async def waiting(probe: Probe, shapes: int) -> None:
    await _add_nodes(probe, range(100))
    holders = await _grant(probe, [_request(cores=4, count=1600, **LOW)])
    requests = [
        _request(f"team{n % 20}_1", 4, memory=512 + n, duration_ms=HOUR_MS, **WAITS)
        for n in range(shapes)
    ]
    async with probe.measure("enqueue"):
        responses = await _submit(probe, requests)
    async with probe.measure("one release"):
        await probe.release(holders[:1])
    async with probe.measure("explain and list"):
        await probe.call("Allocator/Explain", request_id=responses[-1].queued.request_id)
        await probe.call("Queue/ListQueue")
    async with probe.measure("add a node"):
        await _add_nodes(probe, range(100, 101))
    async with probe.measure("20 releases"):
        await probe.release(holders[1:21])
    async with probe.measure("enable preemption"):
        await _enable_preemption(probe)


async def gang(probe: Probe, members: int) -> None:
    await _add_nodes(probe, range(1000))
    await _grant(
        probe,
        [
            _request(cores=8, count=8, **LOW | {"duration_ms": HOUR_MS + 500 * n})
            for n in range(1000)
        ],
    )
    request = _request("training_1", CORES // 2, count=members, gang=True, **WAITS)
    async with probe.measure("explain"):
        await probe.call("Allocator/Explain", request=request)
    async with probe.measure("wait"):
        await probe.call("Allocator/Allocate", **request, priority="PRIORITY_LOW")
    await _enable_preemption(probe)
    async with probe.measure("preempt"):
        await probe.call("Allocator/Allocate", **request, priority="PRIORITY_CRITICAL")


async def log(probe: Probe, grants: int) -> None:
    await _add_nodes(probe, range(100))
    agents, rows = ["audit_1", "job_1"], [0] + [1] * 999
    for _ in range(grants // len(rows)):
        granted = await probe.call(
            "Allocator/Apply", forms=map(_request, agents), form=[row + 1 for row in rows]
        )
        held = {"allocation_id": granted.allocation_id, "fencing_token": granted.fencing_token}
        await probe.call("Allocator/Apply", agents=agents, agent=rows, form=[0] * len(rows), **held)
    async with probe.measure("history of a rare agent"):
        history = await probe.call("Events/History", agent_id=agents[0])
        assert history.rows
    async with probe.measure("history of a busy agent"):
        history = await probe.call("Events/History", agent_id=agents[1])
        assert history.rows
    async with probe.measure("filtered read"):
        page = await probe.call("Events/Read", page_size=1000, filter={"agent_id": agents[0]})
        assert page.events
    async with probe.measure("explain an ended allocation"):
        await probe.call("Allocator/Explain", request_id=granted.allocation_id[0])


async def fleet(probe: Probe, nodes: int) -> None:
    """Replace allocations on a fleet that is 90% full, adding one complication at a time."""
    await _add_nodes(probe, range(nodes), gpus=4)
    plain = [_request(f"team{n % 10}_1", 4, memory=512 << n % 4, **LOW) for n in range(200)]
    full = await _grant(probe, plain * (nodes * 16 // len(plain)), 2000)
    for offset in (0, 10):
        await probe.release(full[offset::20])
    remaining = [each for offset in range(1, 10) for each in full[offset::10]]

    async def churn(operation: str, requests: list[dict[str, Any]]) -> None:
        async with probe.measure(operation):
            for _ in range(5):
                await probe.release([remaining.pop() for _ in plain])
                await _submit(probe, requests, len(requests))

    await churn("plain", plain)
    mixed = [each if n % 10 else _request(cores=4, gpu=1000, **LOW) for n, each in enumerate(plain)]
    await churn("with GPUs", mixed)
    await _submit(probe, [_request(cores=CORES, memory=512 + n, **LOW, **WAITS) for n in range(50)])
    await churn("with a queue", mixed)
    await _enable_preemption(probe)
    await churn(
        "with preemption",
        [_request("pager_1", CORES, priority="PRIORITY_CRITICAL", **WAITS), *mixed],
    )


@dataclass(frozen=True, slots=True)
class Case:
    run: Callable[[Probe, int], Awaitable[None]]
    size: int
    compiled: bool = True


CASES: Final = {
    "array": Case(array, 10_000),
    "batch": Case(batch, 10_000),
    "uncompiled": Case(batch, 10_000, compiled=False),
    "drain": Case(drain, 400),
    "loss": Case(loss, 1_000),
    "reservations": Case(reservations, 4_096),
    "quotas": Case(quotas, 10_000),
    "waiting": Case(waiting, 10_000),
    "gang": Case(gang, 640),
    "log": Case(log, 1_000_000),
    "fleet": Case(fleet, 10_000),
    "crowd": Case(partial(crowd_cases.crowd, settings={}), 10_000),
    "crowd_preemption": Case(partial(crowd_cases.crowd, settings=crowd_cases.PREEMPTION), 10_000),
    "crowd_reclaim": Case(partial(crowd_cases.crowd, settings=crowd_cases.RECLAIM), 10_000),
    "crowd_victims": Case(crowd_cases.preempting_crowd, 10_000),
    "own_limits": Case(crowd_cases.own_limits, 1_000),
}
