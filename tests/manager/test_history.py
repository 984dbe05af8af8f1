"""The manager looks back, and asks what if."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from raftalloc import ResourceManager, ResourceRequest, SyncResourceManager
from raftalloc.api.v1 import quotas_pb2
from raftalloc.api.v1.allocator_pb2 import ExplainResponse
from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.server.servicers import quotas

if TYPE_CHECKING:
    from pathlib import Path

    from tests.conftest import Run


def test_figures_of_then_are_those_that_were_given_then(run: Run, tmp_path: Path):
    async def story() -> None:
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            await manager.set_quota("a", {"cpu": 4})
            before = await manager.get_utilization_metrics()
            quota = await manager.get_quota_usage("a")
            allocation = await manager.allocate_resources(
                ResourceRequest(agent_id="a_1", resources={"cpu": 2})
            )
            assert allocation.success
            then = await manager.get_utilization_metrics(at=before.index)
            assert (then.cpu.used, before.cpu.used) == (0, 0)
            assert (await manager.get_quota_usage("a", at=before.index)).cpu == quota.cpu
            assert (await manager.get_quota_usage("a")).cpu.used == 2
            for wrong in (0, -1, "recently"):
                with pytest.raises(InvalidRequest):
                    await manager.get_utilization_metrics(at=wrong)

    run(story())


def test_the_tree_of_quotas_is_told_of_now_and_of_then(run: Run, tmp_path: Path):
    async def story() -> None:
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
            then = await manager.get_quota_tree("team", at=before.index)
            assert [(each.cpu.used, each.cpu.left) for each in then] == [(0, 4), (0, 4)]
            with pytest.raises(Rejected, match="quota nobody not found"):
                await manager.get_quota_tree("nobody")

    run(story())


def test_a_long_list_of_quotas_is_made_beside_the_leader_and_is_the_same(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    async def story() -> None:
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            for name in ("a", "b", "c"):
                await manager.set_quota(name, {"cpu": 4})
            request = quotas_pb2.ListQuotasRequest(with_entitlements=True, with_agents=True)
            here = await manager.client.quotas.list_quotas(request)
            monkeypatch.setattr(quotas, "INLINE_QUOTAS_MAX", 3)
            await manager.set_quota("d", {"cpu": 4})
            beside = await manager.client.quotas.list_quotas(request)
            assert [quota.agent_type for quota in beside.quotas][-2:] == ["c", "d"]
            assert beside.quotas[:-1] == here.quotas
            assert beside.index > here.index
            one = await manager.get_quota_tree("d")
            assert [quota.cpu.limit for quota in one] == [4]
            with pytest.raises(Rejected, match="quota nobody not found"):
                await manager.client.quotas.list_quotas(
                    quotas_pb2.ListQuotasRequest(under="nobody", with_entitlements=True)
                )

    run(story())


def test_rules_of_a_quota_are_set_by_name_and_stay_unless_named(run: Run, tmp_path: Path):
    async def story() -> None:
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            await manager.set_quota("a", {"cpu": 4}, agent_limits={"cpu": 1}, allocations_max=2)
            quota = await manager.set_quota("a", {"cpu": 5}, enforcement="soft")
            assert (quota.cpu.limit, quota.allocations_max, quota.soft) == (5, 2, True)
            quota = await manager.set_quota("a", {}, allocations_max=None, enforcement="strict")
            assert (quota.cpu.limit, quota.allocations_max, quota.soft) == (None, None, False)
            request = ResourceRequest(agent_id="a_1", resources={"cpu": 1.5})
            refused = await manager.allocate_resources(request)
            assert "quota a" in refused.reason
            for wrong in ({"nominal": {"cpus": 1}}, {"burst": 1}, {"allocations_max": -1}):
                with pytest.raises(InvalidRequest):
                    await manager.set_quota("a", {}, **wrong)

    run(story())


def test_what_if_tries_and_does_nothing(run: Run, tmp_path: Path):
    async def story() -> None:
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            request = ResourceRequest(agent_id="a_1", resources={"cpu": 6}, duration="1h")
            answer = await manager.what_if(
                request, WhatIfStep(lose_node="n1"), request, WhatIfStep(advance_ms=3_600_000)
            )
            assert answer.outcomes[0].allocated.granted.allocations[0].node_id == "n1"
            assert answer.outcomes[2].allocated.rejected.code == "NO_CAPACITY"
            assert (answer.before.active_allocations, answer.after.active_allocations) == (0, 0)
            assert (await manager.get_utilization_metrics()).active_allocations == 0

    run(story())


def test_a_request_is_explained_by_its_id_or_before_it_is_made_and_as_it_was(
    run: Run, tmp_path: Path
):
    async def story() -> None:
        async with ResourceManager(data_dir=str(tmp_path)) as manager:
            await manager.register_node("n1", {"cpu": 8})
            request = ResourceRequest(agent_id="a_1", resources={"cpu": 6})
            before = await manager.explain(request)
            assert before.verdict == ExplainResponse.VERDICT_FITS_NOW
            granted = await manager.allocate_resources(request)
            assert (await manager.explain(granted.id)).decision.node_id == "n1"
            now = await manager.explain(request)
            assert now.changes[0].message == "release 4 cores on n1"
            then = await manager.explain(request, at=before.index)
            assert then.verdict == ExplainResponse.VERDICT_FITS_NOW
            with pytest.raises(Rejected, match="999 not found"):
                await manager.explain(999)

    run(story())


def test_the_synchronous_manager_asks_the_same(tmp_path: Path):
    with SyncResourceManager(data_dir=str(tmp_path)) as manager:
        request = ResourceRequest(agent_id="a_1", resources={"cpu": 9})
        assert manager.explain(request).verdict == ExplainResponse.VERDICT_NEVER_FITS
        manager.register_node("n1", {"cpu": 8})
        answer = manager.what_if(ResourceRequest(agent_id="a_1", resources={"cpu": 9}))
        assert answer.outcomes[0].allocated.rejected.code == "UNSATISFIABLE"
