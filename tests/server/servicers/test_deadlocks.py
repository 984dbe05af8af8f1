"""An explanation says when a possible deadlock is more likely an ordinary wait."""

import pytest

from raftalloc.api.v1 import allocator_pb2
from tests.server.auth.support import apply, request, run, two_tenants

POD = "crawler-7d9f8b6c5-x2k4q"
OTHER_PODS = [f"crawler-7d9f8b6c5-{suffix}" for suffix in ("b5n7w", "m8r2t", "z4h6d")]


@pytest.mark.parametrize(
    ("agent", "fields", "quota", "is_unlikely"),
    [
        (POD, {}, {}, False),
        (POD, {"lease_ttl_ms": 30_000}, {}, False),
        (POD, {}, {"agent_allocations_max": 2}, False),
        ("client_1", {}, {}, False),
        ("python", {}, {}, True),
        ("python-train", {}, {}, True),
        ("cli", {}, {}, True),
        ("cli-ana", {}, {}, True),
        (POD, {"duration_ms": 60_000}, {}, True),
        (POD, {}, {"agent_allocations_max": 1}, True),
        (POD, {}, {"agent_limits": {"cpu": 10}}, True),
    ],
)
def test_any_holder_can_make_a_deadlock_unlikely(agent, fields, quota, is_unlikely):
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        await apply(harness.admin, "risk", **quota)
        allocate = risk.allocator.allocate
        for each in OTHER_PODS:
            await allocate(request("risk", 10_000, agent_id=each))
        # The smallest holder, which the replies to others do not name.
        await allocate(request("risk", 2_000, agent_id=agent, **fields))
        replies = [
            await allocate(request("risk", agent_id=each, wait_ms=60_000))
            for each in (*OTHER_PODS, agent, "python-bystander")
        ]
        for reply in replies:
            answer = await risk.allocator.explain(
                allocator_pb2.ExplainRequest(
                    request_id=reply.queued.request_id, without_estimate=True
                )
            )
            assert answer.possible_deadlock
            assert answer.deadlock_unlikely == is_unlikely

    run(scenario)
