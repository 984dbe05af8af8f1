"""The exporters keep their client through a certificate renewal."""

import pytest

from tests.integrations.export.scenarios import (
    allocate,
    check_allocations,
    export,
    postgres_exporter,
    redis_exporter,
)
from tests.security.renewal_cluster import Cluster


@pytest.mark.slow
def test_exports_continue_after_the_old_certificates_expire(
    run, tmp_path, monkeypatch, postgres, redis
):
    async def allocate_and_export(cluster, clients, agent_id):
        await allocate(cluster.client(), agent_id)
        await export(postgres_exporter(clients[0], postgres))
        await export(redis_exporter(clients[1], redis))

    async def scenario():
        async with Cluster(tmp_path, monkeypatch) as cluster:
            await cluster.start()
            clients = cluster.client(), cluster.client()
            await allocate_and_export(cluster, clients, "before_1")
            cluster.renew()
            await cluster.wait_for_raft_renewal()
            await cluster.expire()
            await allocate_and_export(cluster, clients, "after_1")
            await check_allocations(cluster.client(), postgres)

    run(scenario())
    grants = [event["agent_id"] for event in redis.events() if event["type"] == "Granted"]
    assert grants == ["before_1", "after_1"]
