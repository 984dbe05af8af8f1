"""The end that `allocation show` and `allocation list` give for work on a node that goes out of service."""

import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2

HOUR_MS = 3_600_000
DRAINING = {"state": "STATE_DRAINING", "drain_deadline_ms": 3 * HOUR_MS}
BOOKED = {"maintenance": [{"start_ms": 2 * HOUR_MS, "end_ms": 9 * HOUR_MS}]}
RETURNING = {
    "state": "STATE_CORDONED",
    "drain_deadline_ms": HOUR_MS,
    "maintenance": [{"start_ms": 1, "open": True}],
}


@pytest.mark.parametrize(
    ("nodes", "hours", "end", "reason"),
    [
        ({"n": DRAINING}, 6, "03:00", ", for the drain of n"),
        ({"n": DRAINING}, 0, "03:00", ", for the drain of n"),
        ({"n": DRAINING}, 1, "01:00", ""),
        ({"n": {"state": "STATE_DRAINING"}}, 6, "06:00", ""),
        ({"n": DRAINING, "db": BOOKED}, 6, "02:00", ", for the maintenance of db"),
        ({"n": RETURNING}, 6, "06:00", ""),
    ],
    ids=["drain", "no duration", "ends in time", "no deadline", "provider", "open window"],
)
def test_earliest_end_is_shown_with_its_reason(fake_cluster, raftalloc, nodes, hours, end, reason):
    allocation = types_pb2.Allocation(
        id=7,
        state="STATE_LIVE",
        suppliers={"cpu": "n", "db_connections": "db"},
        ends_ms=hours * HOUR_MS,
    )

    def list_nodes(request):
        node = fleet_pb2.Node(node_id=request.node_id, **nodes.get(request.node_id, {}))
        return fleet_pb2.ListNodesResponse(nodes=[node])

    fake_cluster.respond("ListNodes", list_nodes)
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=allocation))
    fake_cluster.respond("List", allocator_pb2.ListResponse(allocations=[allocation]))
    time = f"1970-01-01 {end}:00.000Z"
    assert f"ends {time}{reason}" in [
        " ".join(line.split()) for line in raftalloc("allocation", "show", "7").stdout.splitlines()
    ]
    assert f"{time}  " in raftalloc("allocation", "list").stdout
