"""Historical reads, quota trees, what-if and explain through the manager."""

import pytest

from raftalloc import ResourceManager, ResourceRequest, SyncResourceManager
from raftalloc.api.v1 import events_pb2, quotas_pb2
from raftalloc.api.v1.allocator_pb2 import ExplainResponse
from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.server.servicers import quotas


@pytest.mark.slow
def test_historical_metrics_match_the_original_ones(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            await manager.set_quota("a", {"cpu": 4})
            before = await manager.get_utilization_metrics()
            quota = await manager.get_quota_usage("a")
            allocation = await manager.allocate_resources(
                ResourceRequest(agent_id="a_1", resources={"cpu": 2})
            )
            assert allocation.success
            historical = await manager.get_utilization_metrics(at=before.index)
            assert (historical.cpu.used, before.cpu.used) == (0, 0)
            assert (await manager.get_quota_usage("a", at=before.index)).cpu == quota.cpu
            assert (await manager.get_quota_usage("a")).cpu.used == 2
            for invalid in (0, -1, "recently"):
                with pytest.raises(InvalidRequest):
                    await manager.get_utilization_metrics(at=invalid)

    run(scenario())


def test_history_all_follows_the_pages_newest_first(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            for agent_id in ("a_1", "a_2", "a_3", "a_4", "a_5"):
                await manager.allocate_resources(
                    ResourceRequest(agent_id=agent_id, resources={"cpu": 1})
                )
            rows = manager.client.events.history_all(events_pb2.HistoryRequest(page_size=2))
            return [row.agent_id async for row in rows]

    assert run(scenario()) == ["a_5", "a_4", "a_3", "a_2", "a_1"]


def test_quota_tree_is_read_live_and_historically(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            await manager.set_quota("team", {"cpu": 4})
            await manager.set_quota("a", {}, parent="team")
            before = await manager.get_utilization_metrics()
            request = ResourceRequest(agent_id="a_1", resources={"cpu": 2})
            assert (await manager.allocate_resources(request)).success
            tree = await manager.get_quota_tree("team")
            assert [each.agent_type for each in tree] == ["team", "a"]
            assert [(each.cpu.used, each.cpu.left) for each in tree] == [(2, 2), (2, 2)]
            assert [each.allocations_count for each in tree] == [1, 1]
            assert tree[0].share == 0.25
            assert not tree[1].agents
            _, leaf = await manager.get_quota_tree("team", agents=True)
            agent = leaf.agents["a_1"]
            assert (agent.cpu.used, agent.cpu.limit, agent.allocations_count) == (2, None, 1)
            assert (agent.gpu.used, agent.quota, agent.allocations_max) == (0, "a", None)
            historical = await manager.get_quota_tree("team", at=before.index)
            assert [(each.cpu.used, each.cpu.left) for each in historical] == [(0, 4), (0, 4)]
            with pytest.raises(Rejected, match="quota nobody not found"):
                await manager.get_quota_tree("nobody")

    run(scenario())


def test_query_worker_lists_quotas_like_the_leader(run, tmp_path, monkeypatch):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            for name in ("a", "b", "c"):
                await manager.set_quota(name, {"cpu": 4})
            request = quotas_pb2.ListQuotasRequest(with_entitlements=True, with_agents=True)
            inline = await manager.client.quotas.list_quotas(request)
            monkeypatch.setattr(quotas, "INLINE_QUOTAS_MAX", 3)
            await manager.set_quota("d", {"cpu": 4})
            from_worker = await manager.client.quotas.list_quotas(request)
            assert [quota.agent_type for quota in from_worker.quotas][-2:] == ["c", "d"]
            assert from_worker.quotas[:-1] == inline.quotas
            assert from_worker.index > inline.index
            one = await manager.get_quota_tree("d")
            assert [quota.cpu.limit for quota in one] == [4]
            with pytest.raises(Rejected, match="quota nobody not found"):
                await manager.client.quotas.list_quotas(
                    quotas_pb2.ListQuotasRequest(under="nobody", with_entitlements=True)
                )

    run(scenario())


def test_set_quota_keeps_options_that_are_not_given(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            await manager.set_quota("a", {"cpu": 4}, agent_limits={"cpu": 1}, allocations_max=2)
            quota = await manager.set_quota("a", {"cpu": 5}, enforcement="soft")
            assert (quota.cpu.limit, quota.allocations_max, quota.soft) == (5, 2, True)
            quota = await manager.set_quota(
                "a", {"cpu": None}, allocations_max=None, enforcement="strict"
            )
            assert (quota.cpu.limit, quota.allocations_max, quota.soft) == (None, None, False)
            request = ResourceRequest(agent_id="a_1", resources={"cpu": 1.5})
            rejected = await manager.allocate_resources(request)
            assert "quota a" in rejected.reason
            for invalid in ({"nominal": {"cpus": 1}}, {"burst": 1}, {"allocations_max": -1}):
                with pytest.raises(InvalidRequest):
                    await manager.set_quota("a", {}, **invalid)

    run(scenario())


def test_what_if_has_no_side_effects(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            request = ResourceRequest(agent_id="a_1", resources={"cpu": 6}, duration="1h")
            response = await manager.what_if(
                request, WhatIfStep(lose_node="n1"), request, WhatIfStep(advance_ms=3_600_000)
            )
            assert response.outcomes[0].allocated.granted.allocations[0].node_id == "n1"
            assert response.outcomes[2].allocated.rejected.code == "NO_CAPACITY"
            assert (response.before.active_allocations, response.after.active_allocations) == (0, 0)
            assert (await manager.get_utilization_metrics()).active_allocations == 0

    run(scenario())


def test_explain_accepts_an_id_a_request_and_a_past_index(run, tmp_path):
    async def scenario():
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            request = ResourceRequest(agent_id="a_1", resources={"cpu": 6})
            before = await manager.explain(request)
            assert before.verdict == ExplainResponse.VERDICT_FITS_NOW
            granted = await manager.allocate_resources(request)
            assert (await manager.explain(granted.id)).decision.node_id == "n1"
            now = await manager.explain(request)
            assert now.changes[0].message == "release 4 cores on n1"
            historical = await manager.explain(request, at=before.index)
            assert historical.verdict == ExplainResponse.VERDICT_FITS_NOW
            with pytest.raises(Rejected, match="999 not found"):
                await manager.explain(999)

    run(scenario())


def test_sync_manager_supports_explain_and_what_if(tmp_path):
    with SyncResourceManager(data_dir=str(tmp_path)) as manager:
        request = ResourceRequest(agent_id="a_1", resources={"cpu": 9})
        assert manager.explain(request).verdict == ExplainResponse.VERDICT_NEVER_FITS
        manager.register_node("n1", {"cpu": 8})
        response = manager.what_if(ResourceRequest(agent_id="a_1", resources={"cpu": 9}))
        assert response.outcomes[0].allocated.rejected.code == "UNSATISFIABLE"
