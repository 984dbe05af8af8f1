"""The first steps of a `resource_manager` user, with the example configuration."""

import shutil
from pathlib import Path

import pytest

import raftalloc
from resource_manager import InvalidRequest, Priority, ResourceManager, ResourceRequest

CONFIG = "config/resource_manager.yaml"
RESOURCES = {"cpu": 4, "memory": 8, "disk": 50, "api_quota": 1000}
REQUEST = ResourceRequest(
    agent_id="policy_analyzer_01",
    workflow_id="audit",
    priority=Priority.HIGH,
    resources=RESOURCES,
    duration=3600,
)


@pytest.fixture
def session(tmp_path, monkeypatch, run):
    """Run a scenario on a manager that is not initialized."""
    monkeypatch.chdir(tmp_path)
    Path("config").mkdir()
    shutil.copy(Path(__file__).parents[3] / f"{CONFIG}.example", CONFIG)

    async def use(scenario, manager):
        try:
            await scenario(manager)
        finally:
            await manager.close()

    return lambda scenario, **options: run(use(scenario, ResourceManager(**options)))


def test_getting_started(session):
    async def scenario(manager):
        await manager.initialize()
        await manager.start_resource_tracking()
        assert (await manager.allocate_resources(REQUEST)).success

    session(scenario, config_path=CONFIG)


def test_basic_allocation(session):
    async def scenario(manager):
        allocation = await manager.allocate_resources(REQUEST)
        assert (allocation.allocated_resources, allocation.node_id) == (RESOURCES, "example-node")

    session(scenario)


def test_quota_management(session):
    async def scenario(manager):
        limits = {"cpu": 12, "memory": 32, "api_quota": 10_000}
        await manager.set_quota(agent_type="policy_analyzer", resources=limits)
        await manager.allocate_resources(REQUEST)
        usage = await manager.get_quota_usage("policy_analyzer")
        assert (usage.cpu.used, usage.cpu.limit, usage.memory.limit) == (4, 12, 32)

    session(scenario)


def test_reservation(session):
    async def scenario(manager):
        start = (await manager.get_utilization_metrics()).at.year + 1
        terms = {
            "workflow_id": "check",
            "duration": 7200,
            "resources": {"cpu": 8, "memory": 16, "gpu": 1},
            "priority": Priority.CRITICAL,
        }
        reservation = await manager.reserve_resources(
            start_time=f"{start}-01-15T09:00:00Z", **terms
        )
        assert reservation.id
        assert reservation.end_time.isoformat() == f"{start}-01-15T11:00:00+00:00"
        with pytest.raises(InvalidRequest, match="2020-01-15T09:00:00Z is in the past"):
            await manager.reserve_resources(start_time="2020-01-15T09:00:00Z", **terms)

    session(scenario)


@pytest.mark.slow
def test_monitoring(session):
    async def scenario(manager):
        await manager.allocate_resources(REQUEST)
        metrics = await manager.get_utilization_metrics()
        assert metrics.cpu.utilization == metrics.cpu.percent == 12.5
        assert (metrics.memory.available, metrics.active_allocations) == (120, 1)
        plain = await raftalloc.ResourceManager.get_utilization_metrics(manager)
        assert (plain.cpu.utilization, plain.cpu.percent) == (0.125, 12.5)
        history = await manager.get_allocation_history(time_range="24h", agent_id=REQUEST.agent_id)
        assert [record.resources for record in history] == [RESOURCES]

    session(scenario)
    with ResourceManager().sync as blocking:
        assert blocking.get_utilization_metrics().cpu.utilization == 12.5
