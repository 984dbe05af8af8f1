"""The gauges of a running replica have the right values and a bounded number of series."""

import shutil
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftalloc import Priority, ResourceManager
from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from raftalloc.runtime.system import SystemClock
from raftalloc.telemetry import gauge_tables
from raftalloc.telemetry.gauge_tables import GaugeTable, TableCollector
from raftalloc.telemetry.metrics import Metrics
from raftalloc.telemetry.observers import ObserverGuard
from raftalloc.telemetry.state_gauges import TABLES


def parse(text: bytes) -> dict[str, dict[tuple[str, ...], float]]:
    """Return values by short metric name, and by label values in the order of the label names."""
    return {
        family.name.removeprefix("raftalloc_"): {
            tuple(value for _, value in sorted(sample.labels.items())): sample.value
            for sample in family.samples
        }
        for family in text_string_to_metric_families(text.decode())
    }


@pytest.fixture
def scrape(tmp_path, run, monkeypatch):
    """`scrape(prepare)` returns a replica's metrics after `prepare(manager)` and `later` seconds."""
    collectors = []
    monkeypatch.setattr(Metrics, "register", lambda _, collector: collectors.append(collector))

    def scrape(prepare, later=0):
        async def render():
            (collector,) = [each for each in collectors if isinstance(each, TableCollector)]
            sample = collector._sample()
            sample = replace(sample, now_ms=sample.now_ms + 1000 * later)
            metrics = Metrics(replica_id="n1", cluster_id="c", version="1")
            metrics._registry.register(TableCollector(TABLES, lambda: sample, metrics.guard))
            return parse(metrics.render())

        async def scenario():
            async with ResourceManager(data_dir=str(tmp_path)) as manager:
                await manager.register_node("m1", {"cpu": 16, "memory": 64})
                await prepare(manager)
                return await manager._connect().thread.call(render())

        return run(scenario())

    return scrape


async def request(manager, agent_type, cpu, **fields):
    await manager.client.allocator.allocate(
        allocator_pb2.AllocateRequest(
            agent_id="a", agent_type=agent_type, resources={"cpu": 1000 * cpu}, **fields
        )
    )


def test_only_the_full_provider_reports_waits(scrape):
    async def prepare(manager):
        for name in ("postgresql", "redis"):
            await manager.register_node(name, {"db_connections": 20}, provider=True)
        for cpu in (1, 2, 3):
            message = allocator_pb2.AllocateRequest(
                agent_id="etl",
                resources={"cpu": cpu, "db_connections": 20_000},
                terms={"providers": ["postgresql"]},
                wait_ms=3_600_000,
            )
            await manager.client.allocator.allocate(message)

    found = scrape(prepare, later=1080)
    full, idle = ("db_connections", "postgresql"), ("db_connections", "redis")
    assert found["provider_used_units"] == {full: 20_000, idle: 0}
    assert found["provider_waiting_requests"] == {full: 2, idle: 0}
    assert found["provider_oldest_wait_seconds"][full] >= 1080
    assert found["provider_oldest_wait_seconds"][idle] == 0


def test_quotas_report_their_subtrees_and_the_tighter_limit(scrape):
    async def prepare(manager):
        await manager.set_quota("org", {"cpu": 12})
        await manager.set_quota(
            "risk", {"cpu": 8}, parent="org", nominal={"cpu": 2}, borrowing_limits={"cpu": 3}
        )
        await request(manager, "risk", 3)
        await request(manager, "unconfigured", 1)

    found = scrape(prepare)
    assert found["quota_allocations"] == {("root",): 2, ("default",): 1, ("org",): 1, ("risk",): 1}
    assert found["quota_used_units"] == {
        ("cpu", "root"): 4000,
        ("cpu", "default"): 1000,
        ("cpu", "org"): 3000,
        ("cpu", "risk"): 3000,
    }
    assert found["quota_limit_units"] == {("cpu", "org"): 12000, ("cpu", "risk"): 5000}
    assert found["quota_nominal_units"]["cpu", "risk"] == 2000
    assert found["quota_borrowed_units"]["cpu", "risk"] == 1000
    assert found["kind_unit_scale"].items() >= {(("cpu",), 1000), (("memory",), 1024)}


def test_waits_grow_while_the_log_is_idle(scrape):
    async def prepare(manager):
        await manager.set_quota("risk", {})
        await request(manager, "risk", 16)
        for agent_type, cpu, priority in (("risk", 1, 1), ("risk", 2, 1), ("other", 1, 3)):
            await request(manager, agent_type, cpu, priority=priority, wait_ms=10**7)

    found = scrape(prepare, later=1000)
    assert (Priority.LOW, Priority.HIGH) == (1, 3)
    assert found["queue_waiting_requests"] == {
        ("low",): 2,
        ("medium",): 0,
        ("high",): 1,
        ("critical",): 0,
    }
    assert found["quota_waiting_requests"] == {("root",): 3, ("default",): 1, ("risk",): 2}
    waits = found["queue_oldest_wait_seconds"]
    assert waits["low",] >= waits["high",] >= 1000 > waits["medium",] == 0
    assert found["quota_oldest_wait_seconds"]["root",] == waits["low",]
    assert found["quota_oldest_wait_seconds"]["default",] == waits["high",]


def test_budgets_are_spent_while_the_log_is_idle(scrape):
    async def prepare(manager):
        await manager.set_quota("risk", {}, budgets={"cpu": "4h/30d", "memory": "1h/30d"})
        await request(manager, "risk", 2)

    found = scrape(prepare, later=3600)
    assert found["budget_spent_ratio"] == {
        ("cpu", "30d", "risk"): pytest.approx(0.5, abs=0.02),
        ("memory", "30d", "risk"): 0,
    }
    assert found["budget_exhaustion_seconds"] == {
        ("cpu", "30d", "risk"): pytest.approx(3600, abs=99)
    }


def test_rate_limits_report_each_configured_bucket(scrape):
    async def prepare(manager):
        await manager.set_rate_limit("llm", requests=["120/min", "4/day"])
        await manager.set_rate_limit("llm", agent_id="crawler", requests="1/s")
        async with manager.rate_limiter("llm", agent_id="a").acquire():
            pass

    found = scrape(prepare)
    assert found["rate_limit_per_second"] == {
        ("requests", "1m", "llm", "provider"): 2,
        ("requests", "1d", "llm", "provider"): pytest.approx(4 / 86400),
        ("requests", "1s", "llm", "agent:crawler"): 1,
    }
    assert found["rate_limit_available_ratio"]["requests", "1d", "llm", "provider"] < 0.76
    assert found["rate_limit_available_ratio"]["requests", "1s", "llm", "agent:crawler"] == 1


def test_limit_for_each_agent_is_one_series_with_the_lowest_level(scrape):
    async def prepare(manager):
        await manager.set_rate_limit("crm", requests="2/day", each_agent=True)
        for agent_id in ("acme", "acme", "bolt"):
            async with manager.rate_limiter("crm", agent_id=agent_id).acquire():
                pass

    found = scrape(prepare)["rate_limit_available_ratio"]
    assert found == {("requests", "1d", "crm", "each_agent:root"): 0}


def test_reservations_report_amounts_and_the_first_start_at_risk(scrape):
    async def prepare(manager):
        await manager.reserve_resources("standing", resources={"cpu": 2}, standing=True)
        await manager.register_node("m2", {"disk": 100})
        for hours in (2, 1):
            start = datetime.fromtimestamp(SystemClock().wall_ms() / 1000 + hours * 3600, UTC)
            await manager.reserve_resources("later", start, "1h", {"disk": 8})
        await manager.client.fleet.drain(fleet_pb2.DrainRequest(node_id="m2"))

    found = scrape(prepare)
    assert found["reservations"] == {("open",): 1, ("upcoming",): 2}
    assert found["reservation_booked_units"] == {("cpu", "open"): 2000, ("disk", "upcoming"): 16384}
    assert found["reservation_at_risk_start_seconds"] == {(): pytest.approx(3600, abs=99)}


def test_too_many_quotas_drop_the_deepest_and_say_so(scrape, monkeypatch, tmp_path):
    async def prepare(manager):
        await manager.set_quota("org", {})
        await manager.set_quota("team", {}, parent="org")
        await manager.set_quota("late", {})

    monkeypatch.setattr(gauge_tables, "ROWS_MAX", 4)
    found = scrape(prepare)
    assert set(found["quota_allocations"]) == {("root",), ("default",), ("org",), ("late",)}
    assert found["metrics_truncated"].items() >= {(("quotas",), 1), (("queue",), 0)}
    assert found["reservation_at_risk_start_seconds"] == {}
    assert found["raft_voters"] == found["raft_voters_active"] == {(): 1}
    assert found["disk_size_bytes"] == {(): shutil.disk_usage(tmp_path).total}


def test_a_failing_table_hides_no_other():
    errors = []
    tables = [
        GaugeTable("broken", (), {"broken": "Help."}, lambda _: [((), (1 / 0,))]),
        GaugeTable("working", (), {"working": "Help."}, lambda _: [((), (1,))]),
    ]
    collector = TableCollector(tables, lambda: None, ObserverGuard(escalate=errors.append))
    assert next(collector.collect()).name == "working"
    assert [type(error) for error in errors] == [ZeroDivisionError]


@pytest.mark.parametrize(("later", "waited"), [(600, 0), (4200, 600)])
def test_a_draw_waits_from_the_start_of_its_window(scrape, later, waited):
    async def prepare(manager):
        booking = await manager.reserve_resources("draws", "+1h", "1h", {"cpu": 4}, agent_type="t")
        await request(manager, "t", 1, reservation_id=booking.id, wait_ms=7_200_000)

    found = scrape(prepare, later)
    assert found["quota_waiting_requests"]["root",] == 1
    assert found["queue_oldest_wait_seconds"]["medium",] == pytest.approx(waited, abs=30)
    assert found["quota_oldest_wait_seconds"]["root",] == pytest.approx(waited, abs=30)
