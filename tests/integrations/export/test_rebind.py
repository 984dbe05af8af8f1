"""History, rollups and both exports follow an allocation that `Rebind` moves."""

import json

import pytest

from raftalloc.api.v1 import allocator_pb2, events_pb2, rollups_pb2
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from tests.integrations.export.scenarios import (
    allocate,
    export,
    owned,
    postgres_exporter,
    redis_exporter,
    register,
    release,
    replica,
)


@pytest.mark.parametrize(("node", "pool"), [("n2", "second"), (UNPLACED, "")])
def test_every_record_names_the_new_node(run, tmp_path, postgres, redis, node, pool):
    async def recorded_nodes(client):
        await export(postgres_exporter(client, postgres))
        await export(redis_exporter(client, redis))
        (record,) = (await client.events.history(events_pb2.HistoryRequest())).rows
        streamed = [each for each in redis.events() if each.get("agent_id") == "etl_1"]
        stored = postgres.value("SELECT node_id FROM allocations")
        return {record.node_id, stored, streamed[-1]["node_id"]}

    async def scenario():
        async with replica(tmp_path) as client:
            await register(client, pool="first")
            held = await allocate(client)
            await register(client, "n2", pool="second")
            assert await recorded_nodes(client) == {"n1"}
            await client.allocator.rebind(allocator_pb2.RebindRequest(**owned(held), node_id=node))
            assert await recorded_nodes(client) == {node}
            for name in ("first", "second"):
                found = json.loads(redis.client.hget("raftalloc:pools", name))
                assert found["resources"]["cpu"]["used"] == (name == pool)
            assert json.loads(redis.client.get("raftalloc:fleet"))["nodes"] == 2
            assert (await client.admin.status()).nodes_total == 2
            (moved,) = (each for each in redis.events() if each["type"] == "Resized")
        async with replica(tmp_path, hours_later=1) as client:
            await release(client, held)
            assert await recorded_nodes(client) == {node}
            request = rollups_pb2.RollupsRequest(
                measures=["allocated"], group_by=["node", "pool"], from_ms=int(moved["at_ms"])
            )
            rows = (await client.usage.rollups(request)).rows
            assert [tuple(row.group) for row in rows if int(row.values[0])] == [(node, pool)]
            assert postgres.value("SELECT sum(allocated) FROM usage WHERE pool = %s", pool) > 0.9

    run(scenario())
