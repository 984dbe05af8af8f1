"""The requests and output of `migrate`, `node drain` and `rebalance`."""

import json

import pytest

from raftalloc.api.v1 import access_pb2, allocator_pb2, fleet_pb2, simulation_pb2, types_pb2
from raftalloc.cli.output import Exit
from raftalloc.errors import Rejected


@pytest.fixture(autouse=True)
def may_view(fake_cluster):
    fake_cluster.respond("CanI", access_pb2.CanIResponse(allowed=True))
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse())


def test_migrate_sends_the_target_and_shows_the_migration(fake_cluster, raftalloc):
    old = types_pb2.Allocation(
        id=7, state=types_pb2.Allocation.STATE_MIGRATING, node_id="n-1", replacement_id=9
    )
    new = types_pb2.Allocation(id=9, state=types_pb2.Allocation.STATE_LIVE, node_id="n-2")
    fake_cluster.respond("Migrate", allocator_pb2.MigrateResponse(allocation=old, replacement=new))
    result = raftalloc("migrate", "7", "--to", "n-2", "--deadline", "90s")
    assert result.exit_code == Exit.OK, result.stderr
    assert "MIGRATING" in result.stdout
    request = fake_cluster.only_request("Migrate")
    assert (request.allocation_id, request.to_node_id, request.grace_ms) == (7, "n-2", 90_000)


def test_drain_prints_counts_and_sends_in_place(fake_cluster, raftalloc):
    fake_cluster.respond("Drain", fleet_pb2.NodeChangeResponse(moving_count=3, staying_count=1))
    result = raftalloc("node", "drain", "n-1", "--in-place")
    assert "3 migrating, 1 remaining" in result.stdout
    assert fake_cluster.only_request("Drain").in_place


def test_uncordon_lists_unfinished_migrations(fake_cluster, raftalloc):
    moving = types_pb2.Allocation(id=7, replacement_id=9, migrate_ms=1_796_115_600_000)
    listed = allocator_pb2.ListResponse(allocations=[types_pb2.Allocation(id=6), moving])
    fake_cluster.respond("List", listed)
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=types_pb2.Allocation(id=9)))
    fake_cluster.respond("Uncordon", fleet_pb2.NodeChangeResponse(moving_count=1))
    printed = raftalloc("node", "uncordon", "n-1").stdout
    assert "1 migration had begun" in printed
    assert "7 is migrating to 9, and ends 2026-12-01" in printed
    assert "to keep 7: `raftalloc allocation release 9`" in " ".join(printed.split())
    assert fake_cluster.only_request("List").node_id == "n-1"


def test_drain_follow_waits_until_the_node_is_empty(fake_cluster, raftalloc, monkeypatch):
    monkeypatch.setattr("raftalloc.cli.commands.fleet.migrate.POLL_SECONDS", 0.01)
    fake_cluster.respond("Drain", fleet_pb2.NodeChangeResponse(moving_count=2, staying_count=1))
    cordoned = fleet_pb2.Node(node_id="n-1", state=fleet_pb2.Node.STATE_CORDONED)
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse(nodes=[cordoned]))
    result = raftalloc("node", "drain", "n-1", "--follow")
    assert result.exit_code == Exit.OK
    assert "2 migrating, 1 waiting" in result.stderr
    assert "if they cannot migrate" in " ".join(result.stderr.split())
    assert "drained: 0 migrating, 0 remaining" in result.stdout


def test_rebalance_simulates_moves_and_migrates_only_with_apply(fake_cluster, raftalloc):
    ready = fleet_pb2.Node.STATE_READY
    full = fleet_pb2.Node(node_id="n-1", state=ready, capacity={"cpu": 4000}, used={"cpu": 4000})
    empty = fleet_pb2.Node(node_id="n-2", state=ready, capacity={"cpu": 4000})
    live = [
        types_pb2.Allocation(
            id=allocation_id,
            state=types_pb2.Allocation.STATE_LIVE,
            agent_id=f"a_{allocation_id}",
            node_id="n-1",
            resources={"cpu": 2000},
            suppliers={"cpu": "n-1"},
        )
        for allocation_id in (7, 8)
    ]
    listed = fleet_pb2.ListNodesResponse(nodes=[full, empty], index=42)
    fake_cluster.respond("ListNodes", listed)
    columns = allocator_pb2.AllocationColumns(
        id=[each.id for each in live],
        others=[{"row": row, "allocation": each} for row, each in enumerate(live)],
    )
    fake_cluster.respond("List", allocator_pb2.ListResponse(columns=columns, index=42))

    def simulate(request: simulation_pb2.WhatIfRequest) -> simulation_pb2.WhatIfResponse:
        """Reject every move of allocation 7."""
        rejected = types_pb2.Rejection(code="NO_CAPACITY")
        outcomes = [
            simulation_pb2.WhatIfOutcome(rejected=rejected)
            if step.migrate.allocation_id == 7
            else simulation_pb2.WhatIfOutcome(subject=9)
            for step in request.steps
        ]
        return simulation_pb2.WhatIfResponse(outcomes=outcomes)

    fake_cluster.respond("WhatIf", simulate)
    result = raftalloc("rebalance", "--json")
    assert result.exit_code == Exit.OK, result.stderr
    plan = json.loads(result.stdout)
    assert (plan["index"], plan["before"], plan["after"]) == (42, 500_000, 250_000)
    assert [(move["allocation_id"], move["to_node"]) for move in plan["moves"]] == [(8, "n-2")]
    assert plan["applied"] is None
    assert fake_cluster.requests("Migrate") == []

    fake_cluster.respond("Migrate", Rejected("NO_CAPACITY", "no capacity left"))
    result = raftalloc("rebalance", "--apply", "--deadline", "1m")
    assert "no capacity left" in result.stdout
    assert "1 rejected: imbalance 50.00 % before, 50.00 % after" in result.stdout
    assert fake_cluster.only_request("Migrate").grace_ms == 60_000
    plan = json.loads(raftalloc("rebalance", "--apply", "--json").stdout)
    assert plan["after"] == plan["before"]
    assert "no capacity left" in plan["applied"][0]["refused"]


@pytest.mark.parametrize(("state", "count"), [("READY", 2), ("READY", 0), ("CORDONED", 2)])
def test_interrupted_drain_is_not_reported_as_drained(
    fake_cluster, raftalloc, monkeypatch, state, count
):
    monkeypatch.setattr("raftalloc.cli.commands.fleet.migrate.POLL_SECONDS", 0.01)
    fake_cluster.respond("Drain", fleet_pb2.NodeChangeResponse(staying_count=2))
    node = fleet_pb2.Node(node_id="n-1", state=f"STATE_{state}", allocations_count=count)
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse(nodes=[node]))
    assert "n-1 is no longer draining" in raftalloc("node", "drain", "n-1", "--follow").stdout
