"""A real Prometheus scrapes three replicas, answers every dashboard query and raises alerts."""

import re
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from raftalloc import ResourceManager, ResourceRequest
from raftalloc.api.v1 import admin_pb2, allocator_pb2, fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.errors import RaftallocError
from raftalloc.runtime.system import SystemClock
from scripts import dashboards
from tests.deploy.prometheus import check_dashboards, start_prometheus
from tests.deploy.shipped_files import ALERTS
from tools.support.waiting import STALLED_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


async def populate(manager):
    """Use every feature that has a panel or an alert."""
    await manager.client.admin.record_backup(admin_pb2.RecordBackupRequest(backup_index=1))
    await manager.create_pool("web")
    await manager.create_pool("burst", {"cpu": 1}, min_nodes=1, max_nodes=2)
    await manager.register_node("m1", {"cpu": 16, "memory": 64}, attributes={"pool": "web"})
    await manager.register_node("m2", {"disk": 100})
    await manager.register_node("postgresql", {"db_connections": 20}, provider=True)
    use = fleet_pb2.NodeUse(node_id="m1", shares={"cpu": 300})
    await manager.client.fleet.heartbeat(
        fleet_pb2.HeartbeatRequest(node_ids=["m1"], measured=[use])
    )
    await manager.set_quota('risk "eu"', {"cpu": 4}, nominal={"cpu": 2}, budgets={"cpu": "1h/5h"})
    request = allocator_pb2.AllocateRequest(
        agent_id="a", agent_type='risk "eu"', resources={"cpu": 4000}, wait_ms=600_000
    )
    for _ in range(2):
        await manager.client.allocator.allocate(request)
    start = datetime.fromtimestamp(SystemClock().wall_ms() / 1000 + 3600, UTC)
    await manager.reserve_resources("audit", start, "1h", {"disk": 8})
    await manager.client.fleet.drain(fleet_pb2.DrainRequest(node_id="m2"))
    await manager.set_quota("broke", {}, budgets={"cpu": "1h/day"})
    await manager.allocate_resources(
        ResourceRequest(agent_id="broke", resources={"cpu": 2}, duration="1h")
    )
    await manager.set_rate_limit("llm", requests="60/min", burst={"requests": 1})
    await manager.client.admin.snapshot()  # Retention runs after a snapshot.


async def send_traffic(manager):
    for cpu in (1, 1000):
        request = ResourceRequest(agent_id="b", resources={"cpu": cpu})
        if allocation := await manager.allocate_resources(request):
            await allocation.release()
    limiter = manager.rate_limiter("llm", agent_id="b")
    for _ in range(2):
        with suppress(RaftallocError):
            async with limiter.acquire(tokens=9, timeout=0.2) as permit:
                permit.settle(input_tokens=9)


async def check_alerts(prometheus, cluster):
    def active(name):
        return f'ALERTS{{alertname="Raftalloc{name}"}}'

    selectors = {
        selector
        for rule in ALERTS.values()
        for selector in re.findall(r"(?:raftalloc_|process_)\w+(?:{.*?})?", rule["expr"])
        if "_proxy_" not in selector  # The proxy's tests cover those.
        and selector != "raftalloc_gpu_idle_seconds"  # It takes a minute to appear.
    }
    await prometheus.wait_for_data(selectors)
    expected = (
        "QuotaExhausted",
        "BudgetExhaustionPredicted",
        "BudgetRefusing",
        "PoolNotScaling",
        "ReservationAtRisk",
    )
    await prometheus.wait_for_data(map(active, expected))
    assert not await prometheus.query(active("RedundancyLost"))
    leader = await cluster.wait_leader()
    await cluster.kill(leader)
    await prometheus.wait_for_data(map(active, ("RedundancyLost", "ReplicaDown")))
    await cluster.kill(await cluster.wait_leader(other_than=leader))
    await prometheus.wait_for_data([active("NoLeader")])
    groups = (await prometheus.get("rules"))["groups"]
    assert {rule["health"] for group in groups for rule in group["rules"]} == {"ok"}


def test_dashboards_and_alerts_work_on_a_real_cluster(tmp_path, program, free_ports, run):
    executable = program("prometheus")

    async def scenario():
        async with LocalCluster.create(tmp_path / "cluster", any_ports=True) as cluster:
            cluster.start()
            targets = [str(replica.http) for replica in cluster.config.replicas]
            async with start_prometheus(
                executable, tmp_path, cluster, *free_ports(1), targets
            ) as prometheus:
                await cluster.wait_leader(seconds=STALLED_S)
                async with ResourceManager(
                    endpoints=cluster.endpoints, tls=cluster.tls, timeout=STALLED_S
                ) as manager:
                    await populate(manager)
                    documents = [
                        dashboards.capacity(),
                        dashboards.tenants(),
                        dashboards.cluster_health(),
                    ]
                    await check_dashboards(prometheus, documents, lambda: send_traffic(manager))
                await check_alerts(prometheus, cluster)

    run(scenario(), timeout=170)
