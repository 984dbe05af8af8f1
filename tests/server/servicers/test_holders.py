"""Replies name the largest holders, at a bounded cost and without any listing."""

import pytest

from raftalloc import Rejected, SyncResourceManager
from raftalloc.api.v1 import access_pb2, allocator_pb2, fleet_pb2, quotas_pb2
from raftalloc.client.handles.cleanup import build_release_request
from raftalloc.server.servicers import holders
from raftalloc.server.servicers.allocator import AllocatorServicer
from tests.server.auth.support import request, run, two_tenants


async def hold(client, quota, agent, cpu, **fields):
    reply = await client.allocator.allocate(request(quota, cpu, agent_id=agent, **fields))
    return reply.granted.allocations[0]


async def refuse(client, quota, cpu=32_000, **fields):
    return (await client.allocator.allocate(request(quota, cpu, **fields))).rejected.holders


def amounts(found):
    return [(each.agent_id, each.amount) for each in found.agents]


def test_largest_totals_come_first_and_the_requester_last():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        await hold(risk, "risk", "crawler-7d9f8b6c5-x2k4q", 10, count=600)
        for agent, cpu in (("me", 1), ("d", 2_000), ("c", 3_000), ("a", 9_000)):
            await hold(risk, "risk", agent, cpu)
        await risk.allocator.release(build_release_request(await hold(risk, "risk", "x", 9_500)))
        found = await refuse(risk, "risk", agent_id="me")
        expected = [("a", 9_000), ("crawler-7d9f8b6c5-x2k4q", 6_000), ("c", 3_000), ("me", 1)]
        assert amounts(found) == expected

    run(scenario)


def test_shared_result_omits_an_earlier_requester():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        for agent, cpu in (("a", 4), ("b", 3), ("c", 2), ("first", 1)):
            await hold(risk, "risk", agent, cpu)
        batch = [request("risk", 32_000, agent_id=each) for each in ("first", "second")]
        _, second = await risk.allocator.allocate_many(batch)
        assert amounts(second.rejected.holders) == [("a", 4), ("b", 3), ("c", 2)]

    run(scenario)


def test_exceeded_quota_names_only_the_holders_in_its_subtree():
    async def scenario(harness):
        await two_tenants(harness)
        admin = harness.admin
        limit = quotas_pb2.SetQuotaRequest(agent_type="risk", limits={"cpu": 2_000})
        await admin.quotas.set_quota(limit)
        await harness.add_quota("desk", "risk")
        await hold(admin, "desk", "inside", 2_000)
        await hold(admin, "trading", "outside", 9_000)
        assert amounts(await refuse(admin, "risk", 1_000)) == [("inside", 2_000)]

    run(scenario)


def test_permission_to_allocate_does_not_reveal_holders():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        role = {"name": "blind", "permissions": ["allocate"]}
        await harness.admin.access.set_role(access_pb2.SetRoleRequest(role=role))
        blind = await harness.as_principal("blind", "blind")
        await hold(risk, "risk", "hidden", 2_000)
        await hold(blind, "risk", "own", 1_000)
        assert amounts(await refuse(blind, "risk")) == [("own", 1_000)]

    run(scenario)


def test_flood_gets_stale_holders_and_leaves_scans_for_others(monkeypatch):
    monkeypatch.setattr(holders, "CREDIT_PER_MS", 0)
    monkeypatch.setattr(holders, "RECENT_MS", 1 << 40)
    monkeypatch.setattr(holders, "scan_cost", lambda _: holders.CREDIT_MAX // 4)

    async def scenario(harness):
        risk, trading = await two_tenants(harness)
        leaving = await hold(risk, "risk", "leaving", 2_000)
        await hold(risk, "risk", "staying", 1_000)
        await hold(trading, "trading", "other", 1_000)
        flood = [await refuse(risk, "risk") for _ in range(10)]
        assert sum(not each.stale for each in flood) == 2
        await risk.allocator.release(build_release_request(leaving))
        assert amounts(await refuse(risk, "risk")) == [("staying", 1_000)]
        assert amounts(await refuse(trading, "trading")) == [("other", 1_000)]

    run(scenario)


def test_provider_lists_its_holders():
    async def scenario(harness):
        admin = harness.admin
        await admin.fleet.register_node(
            fleet_pb2.RegisterNodeRequest(node_id="seats", capacity={"seat": 9}, provider=True)
        )
        await harness.add_node("box")
        for agent, resources in (
            ("a", {"seat": 1}),
            ("b", {"seat": 1, "cpu": 1}),
            ("c", {"cpu": 1}),
        ):
            await admin.allocator.allocate(
                allocator_pb2.AllocateRequest(agent_id=agent, resources=resources)
            )
        for node, expected in (("seats", ["a", "b"]), ("box", ["b", "c"]), ("unknown", [])):
            page = await admin.allocator.list(allocator_pb2.ListRequest(node_id=node))
            assert [each.agent_id for each in page.allocations] == expected

    run(scenario)


def test_rejected_acquire_names_a_late_holder_without_listing(tmp_path, monkeypatch):
    listings = []

    async def record(_self, listing, _call):
        listings.append(listing)
        return allocator_pb2.ListResponse()

    monkeypatch.setattr(AllocatorServicer, "List", record)
    with SyncResourceManager(data_dir=tmp_path) as manager:
        manager.register_node("n", {"cpu": 200}, devices=["L4"])
        manager.acquire(cpu=1, count=120, agent_id="crawler")
        manager.acquire(cpu=1, gpu=1, agent_id="trainer")
        with pytest.raises(Rejected, match=r"holders of gpu include trainer \(1\) in this process"):
            manager.acquire(cpu=1, gpu=1, agent_id="late")
        assert not listings
