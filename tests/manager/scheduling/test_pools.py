"""The pool methods of the managers."""

import pytest

import resource_manager
from raftalloc import InvalidRequest, Policy, Rejected, ResourceRequest, SyncResourceManager
from raftalloc.client.handles.rebalance import CANDIDATE_NODES
from tools.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=str(tmp_path), timeout=WAIT_TIMEOUT_S) as manager:
        manager.register_node("n1", {"cpu": 8})
        yield manager


def allocate(manager, agent_id, cpu):
    return manager.allocate_resources(ResourceRequest(agent_id=agent_id, resources={"cpu": cpu}))


@pytest.mark.slow
def test_pool_is_created_changed_and_deleted(manager):
    created = manager.create_pool("p", {"cpu": 8}, devices=["T4"], max_nodes=3, policy="spread")
    assert (created.policy, created.elastic.resources) == (Policy.SPREAD, {"cpu": 8, "gpu": 1})
    changed = manager.update_pool("p", devices=[], min_nodes=1, cooldown="1m")
    elastic = changed.elastic
    assert (elastic.resources, elastic.desired, elastic.cooldown) == ({"cpu": 8}, 1, 60)
    assert (changed.policy, elastic.max_nodes) == (Policy.SPREAD, 3)
    assert manager.get_pool("p", at=created.version) == created
    cleared = manager.update_pool("p", policy=Policy.DEFAULT, remove_template=True)
    assert (cleared.policy, cleared.elastic) == (Policy.DEFAULT, None)
    assert manager.list_pools() == [cleared]
    with pytest.raises(Rejected, match="already exists"):
        manager.create_pool("p")
    manager.delete_pool("p")
    assert manager.list_pools() == []


def test_concurrent_updates_keep_each_others_settings(manager, monkeypatch):
    manager.create_pool("p")
    service = manager.client.pools
    set_pool = service.set_pool

    async def after_another_writer(request):
        monkeypatch.undo()
        await manager.asynchronous.update_pool("p", policy="spread")
        return await set_pool(request)

    monkeypatch.setattr(service, "set_pool", after_another_writer)
    pool = manager.update_pool("p", dedicated_to=["audit"])
    assert (pool.policy, pool.dedicated_to) == (Policy.SPREAD, ("audit",))


@pytest.mark.slow
def test_move_reports_misplaced_work(manager, caplog):
    work = allocate(manager, "web_1", 2)
    booked = manager.reserve_resources("w", "+1h", "1h", {"cpu": 1})
    manager.create_pool("secure", dedicated_to=["audit"])
    assert "audit, which has no quota yet" in caplog.text
    predicted = manager.move_nodes(["n1"], to="secure", dry_run=True)
    assert "NodeMoved" in [event.type for event in predicted.events]
    assert manager.get_pool_members("secure").node_ids == ()
    moved = manager.move_nodes(["n1"], to="secure")
    assert [(each.allocation_id, each.status) for each in moved.misplaced] == [(work.id, "KEPT")]
    assert moved.reservations_at_risk == predicted.reservations_at_risk == (booked.id,)
    assert manager.get_pool_members("secure").misplaced == moved.misplaced == predicted.misplaced
    assert manager.get_pool("secure").utilization.cpu.utilization == 0.25
    assert manager.move_nodes(["n1"], to=None).misplaced == ()
    with pytest.raises(Rejected, match="n9"):
        manager.move_nodes(["n9"], to="secure", dry_run=True)


@pytest.mark.parametrize(
    ("call", "field"),
    [
        (lambda m: m.create_pool("p", dedicated_to="audit"), "dedicated_to"),
        (lambda m: m.create_pool("p", {"cpu": 1}), "max_nodes"),
        (lambda m: m.create_pool("p", {"cpu": 1}, max_nodes="3"), "max_nodes"),
        (lambda m: m.create_pool("p", {"cpu": 1}, max_nodes=1, attributes={"a": 1}), "attributes"),
        (lambda m: m.create_pool(None), "name"),
        (lambda m: m.move_nodes("n1", to="p"), "node_ids"),
        (lambda m: m.move_nodes(["n1"], to=""), "to"),
        (lambda m: m.move_nodes(["n1"], to="p", running="kill"), "running"),
    ],
)
def test_bad_argument_is_named(manager, call, field):
    with pytest.raises(InvalidRequest) as error:
        call(manager)
    assert error.value.field == field


@pytest.mark.slow
@pytest.mark.parametrize(("agent_id", "target"), [("web_1", "z"), ("auditor_1", "closed0")])
def test_rebalance_uses_only_the_pools_that_are_open_to_an_allocation(manager, agent_id, target):
    manager.set_quota("audit", {})
    manager.set_quota("auditor", {}, parent="audit")
    for _ in range(2):
        assert allocate(manager, agent_id, 4)
    manager.create_pool("secure", dedicated_to=["audit"])
    for number in range(CANDIDATE_NODES):  # Enough to crowd out the open node.
        manager.register_node(f"closed{number}", {"cpu": 8}, attributes={"pool": "secure"})
    manager.register_node("z", {"cpu": 8})
    assert [move.to_node for move in manager.rebalance().moves] == [target]


@pytest.mark.slow
def test_resource_manager_module_reports_percent(tmp_path):
    with resource_manager.ResourceManager(data_dir=str(tmp_path)).sync as manager:
        manager.register_node("n1", {"cpu": 8}, attributes={"pool": "p"})
        allocate(manager, "a", 2)
        assert manager.get_pool("p").utilization.cpu.utilization == 25
        assert manager.reserve_resources("w", resources={"cpu": 1}, standing=True).state == "OPEN"
