"""A request that names no quota is charged to its tenant's only one."""

import pytest

from raftalloc.api.v1 import allocator_pb2, quotas_pb2, reservations_pb2
from raftalloc.errors import Forbidden
from tests.server.auth.support import apply, request, run, two_tenants

POD = "trainer-7d9f8-x2k4q"


async def charged(client, agent_id=POD, agent_type=""):
    response = await client.allocator.allocate(request(agent_type, agent_id=agent_id))
    return response.granted.allocations[0].agent_type


def test_allocation_goes_to_a_matching_quota_of_the_tenant_or_else_its_root():
    async def scenario(harness):
        risk, trading = await two_tenants(harness)
        await harness.add_quota("etl", "risk")
        await harness.bind("risk", "agent", quota="etl")
        assert await charged(risk) == "risk"
        assert await charged(risk, "etl_1") == "etl"
        assert await charged(trading, "etl-7d9f8") == "trading"
        batch = await trading.allocator.allocate_many([request("", agent_id=POD)] * 3)
        assert {each.granted.allocations[0].agent_type for each in batch} == {"trading"}

    run(scenario)


def test_named_or_ambiguous_quota_is_not_replaced():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        with pytest.raises(Forbidden):
            await charged(risk, agent_type="trading")
        with pytest.raises(Forbidden):
            await charged(risk, "trading_1")
        await harness.bind("risk", "agent", quota="trading")
        with pytest.raises(Forbidden):
            await charged(risk)

    run(scenario)


def test_other_calls_use_the_same_quota():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        await apply(harness.admin, "risk", limits={"cpu": 2}, budgets={"cpu": "100h/day"})
        await harness.bind("risk", "viewer")
        too_large = allocator_pb2.ExplainRequest(request=request("", 3000, agent_id=POD))
        explained = await risk.allocator.explain(too_large)
        assert explained.verdict != explained.VERDICT_FITS_NOW

        standing = reservations_pb2.ReserveRequest(
            agent_id=POD, workflow_id="w", resources={"cpu": 1000}, standing=True
        )
        reservation = (await risk.reservations.reserve(standing)).reservation
        assert reservation.agent_type == "risk"
        assert reservation.shared_with == ["risk"]

        delegation = quotas_pb2.DelegateBudgetRequest(
            agent_id=POD, amounts_unit_s={"cpu": 1000}, token="t" * 32, ttl_ms=60_000
        )
        assert (await risk.quotas.delegate_budget(delegation)).delegation_id

    run(scenario)


def test_keyed_retry_survives_a_new_quota_that_matches_its_agent():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        keyed = request("", agent_id=POD, idempotency={"key": "nightly"})
        first = await risk.allocator.allocate(keyed)
        booking = reservations_pb2.ReserveRequest(
            agent_id=POD,
            workflow_id="w",
            resources={"cpu": 1000},
            duration_ms=60_000,
            earliest=True,
        )
        booking.idempotency.key = "booking"
        booked = await risk.reservations.reserve(booking)
        await harness.add_quota("trainer", "risk")
        retry = await risk.allocator.allocate(keyed)
        assert retry.granted.allocations[0].id == first.granted.allocations[0].id
        assert (await risk.reservations.reserve(booking)).reservation.id == booked.reservation.id
        keyed.resources["cpu"] = 2000
        assert (await risk.allocator.allocate(keyed)).rejected.code == "KEY_REUSED"

    run(scenario)
