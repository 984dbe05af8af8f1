"""On a registered machine, `acquire` is local without a call for each grant."""

import asyncio
import os
from collections import Counter

import pytest

from raftalloc import Rejected, ResourceRequest, SyncResourceManager, Terms
from raftalloc.api.v1 import access_pb2, fleet_pb2
from raftalloc.client.client import observe_calls
from tests.manager.fleet import own_client

HERE = {"hostname": os.uname().nodename}


@pytest.fixture
def manager(tmp_path):
    """The best fit for any request is `far`."""
    with SyncResourceManager(data_dir=tmp_path) as opened:
        opened.register_node("far", {"cpu": 4, "tpu": 1}, devices=["T4"], attributes={"pool": "p"})
        opened.register_node("here", {"cpu": 8, "fpga": 1}, devices=["T4"], attributes=HERE)
        yield opened


def node_of(manager, **options):
    with manager.acquire(**options) as held:
        return held.node_id


def count_calls(manager):
    calls = Counter()
    observe_calls(own_client(manager), lambda method: calls.update([method.rpartition("/")[2]]))
    return calls


@pytest.mark.parametrize("options", [{}, {"wait": 0.1}, {"idempotency_key": "step"}])
def test_second_gpu_is_not_granted_on_another_machine(manager, options):
    with manager.acquire(gpu=1, local=True):
        with pytest.raises(Rejected) as raised:
            manager.acquire(gpu=1, **options)
        assert "local=False" in raised.value.remedy
        with pytest.raises(Rejected):
            manager.requires(gpu=1)(pytest.fail)("ran with the GPU of another machine")
        assert node_of(manager, gpu=1, local=False) == "far"


def test_async_manager_is_local(run, manager):
    async def scenario():
        held = await asyncio.gather(*(manager.asynchronous.acquire(cpu=1) for _ in range(4)))
        return {each.node_id for each in held}

    calls = count_calls(manager)
    assert run(scenario()) == {"here"}
    assert calls["Explain"] == 1


@pytest.mark.parametrize(
    "options",
    [
        {"local": False},
        {"node_id": "far"},
        {"pool": "p"},
        {"terms": Terms(pool="p")},
        {"constraints": {"pool": "p"}},
        {"policy": "best_fit"},
        {"tpu": 1},
        {"idempotency_key": "step"},
    ],
)
def test_other_node_is_allowed(manager, options):
    assert node_of(manager, cpu=1, **options) == "far"


def test_allocate_resources_uses_any_node(manager):
    request = ResourceRequest(agent_id="a", resources={"cpu": 1})
    assert manager.allocate_resources(request).node_id == "far"


def test_laptop_uses_the_gpu_of_another_node(manager):
    manager.register_node("here", {"cpu": 8}, attributes=HERE)
    assert node_of(manager, cpu=1, gpu=1) == "far"
    assert node_of(manager, cpu=1) == "here"


def test_providers_are_not_pinned(manager):
    manager.register_node("ours", {"licence": 1}, provider=True, attributes=HERE)
    manager.register_node("theirs", {"licence": 2}, provider=True)
    with manager.acquire(licence=2) as held:
        assert held.suppliers == {"licence": "theirs"}
    assert node_of(manager, cpu=1, licence=2) == "here"


def test_small_machine_names_the_remedy(manager):
    manager.register_node("far", {"cpu": 64})
    with pytest.raises(Rejected, match="this machine is too small") as raised:
        manager.acquire(cpu=16)
    assert "local=False" in raised.value.remedy


def test_default_follows_the_fleet(manager, tmp_path, monkeypatch):
    assert node_of(manager, cpu=1) == "here"
    with SyncResourceManager(data_dir=tmp_path) as operator:
        operator.run(operator.client.fleet.remove_node(fleet_pb2.RemoveNodeRequest(node_id="here")))
        monkeypatch.setattr("raftalloc.manager.local_default.RECHECK_S", 0)
        assert node_of(manager, cpu=1) == "far"
        operator.register_node("back", {"cpu": 8}, attributes=HERE)
    assert node_of(manager, cpu=1) == "back"


def test_own_registration_counts_at_once(manager):
    assert node_of(manager, tpu=1) == "far"
    manager.register_node("here", {"tpu": 8}, attributes=HERE)
    assert node_of(manager, tpu=1) == "here"


def test_answer_for_an_agent_over_its_quota_misleads_no_other(manager):
    manager.register_node("here", {"cpu": 8}, attributes=HERE)
    manager.set_quota("poor", {"gpu": 0})
    with pytest.raises(Rejected):
        manager.acquire(gpu=1, agent_id="poor")
    assert node_of(manager, gpu=1, agent_id="rich") == "far"


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("permissions", [["allocate", "view"], ["allocate"]])
def test_scoped_caller_asks_once_and_is_never_denied(cluster, permissions):
    name = "-".join(permissions)
    target = {"endpoints": cluster.endpoints, "tls": cluster.tls}
    with SyncResourceManager(**target) as admin:
        admin.register_node("lathe-far", {"lathe": 1, "cpu": 1})
        admin.register_node("lathe-here", {"lathe": 8, "cpu": 8}, attributes=HERE)
        admin.set_quota("workshop", {})
        role = access_pb2.Role(name=name, permissions=permissions)
        admin.run(admin.client.access.set_role(access_pb2.SetRoleRequest(role=role)))
        admin.bind_role(name, name, quota="workshop")
        try:
            with SyncResourceManager(**target, token=admin.issue_token(name).secret) as tenant:
                calls = count_calls(tenant)
                nodes = {node_of(tenant, cpu=1, lathe=1, agent_id="workshop") for _ in range(5)}
        finally:
            for node_id in ("lathe-far", "lathe-here"):
                removal = fleet_pb2.RemoveNodeRequest(node_id=node_id)
                admin.run(admin.client.fleet.remove_node(removal))
        may_view = "view" in permissions
        assert nodes == {"lathe-here" if may_view else "lathe-far"}
        assert (calls["CanI"], calls["Explain"], calls["ListNodes"]) == (1, may_view, 0)
        assert not admin.audit_log(principal=name, kinds="denial").records
