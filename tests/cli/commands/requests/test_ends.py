"""The end that `allocation show` and `allocation list` give for work on a node that goes out of service."""

import re

import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.errors import Forbidden

HOUR_MS = 3_600_000
DRAINING = {"state": "STATE_DRAINING", "drain_deadline_ms": 3 * HOUR_MS}
BOOKED = {"maintenance": [{"start_ms": 2 * HOUR_MS, "end_ms": 9 * HOUR_MS}]}
RETURNING = {
    "state": "STATE_CORDONED",
    "drain_deadline_ms": HOUR_MS,
    "maintenance": [{"start_ms": 1, "open": True}],
}


def read_rows(result):
    return dict(re.findall(r"(?m)^(\S.*?) {2,}(.*?) *$", result.stdout))


@pytest.mark.parametrize(
    ("nodes", "hours", "end", "reason"),
    [
        ({"n": DRAINING}, 6, "03:00", "drain of n"),
        ({"n": DRAINING}, 0, "03:00", "drain of n"),
        ({"n": DRAINING}, 1, "01:00", ""),
        ({"n": {"state": "STATE_DRAINING"}}, 6, "06:00", ""),
        ({"n": DRAINING, "db": BOOKED}, 6, "02:00", "maintenance of db"),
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
    rows = read_rows(raftalloc("allocation", "show", "7"))
    assert rows["ends"] == time
    assert rows.get("cause of end", "") == reason
    assert f"{time}  " in raftalloc("allocation", "list").stdout


def live_on(node_id, allocation_id=7):
    return types_pb2.Allocation(id=allocation_id, state="STATE_LIVE", suppliers={"cpu": node_id})


def test_drain_does_not_end_the_work_of_another_node(fake_cluster, raftalloc):
    nodes = [fleet_pb2.Node(node_id="n", **DRAINING), fleet_pb2.Node(node_id="other")]
    allocations = [live_on("n"), live_on("other", 8)]
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse(nodes=nodes))
    fake_cluster.respond("List", allocator_pb2.ListResponse(allocations=allocations))
    assert raftalloc("allocation", "list").stdout.count("03:00:00") == 1


def test_allocation_is_shown_to_a_caller_that_may_not_read_nodes(fake_cluster, raftalloc):
    fake_cluster.respond("ListNodes", Forbidden("no permission view"))
    fake_cluster.respond("Get", allocator_pb2.GetResponse(allocation=live_on("n")))
    assert raftalloc("allocation", "show", "7").exit_code == 0


def test_past_listing_reads_many_nodes_in_one_call(fake_cluster, raftalloc):
    allocations = [live_on(f"n{number}", number) for number in range(1, 100)]
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse())
    fake_cluster.respond("List", allocator_pb2.ListResponse(allocations=allocations))
    assert raftalloc("at", "--time", "2027-01-01T00:00Z", "allocations").exit_code == 0
    assert len(fake_cluster.requests("ListNodes")) == 1


def serve_fleet(fake_cluster, size):
    """Serve nodes n0, n1 and so on, which all drain. Return the list of the nodes that were sent."""
    sent = []

    def list_nodes(request):
        start = int(request.page_after[1:]) + 1 if request.page_after else 0
        stop = min(start + request.page_size, size)
        names = [request.node_id] if request.node_id else [f"n{n}" for n in range(start, stop)]
        sent.extend(names)
        return fleet_pb2.ListNodesResponse(
            nodes=[fleet_pb2.Node(node_id=name, **DRAINING) for name in names],
            next_page_after="" if request.node_id or stop == size else names[-1],
        )

    fake_cluster.respond("ListNodes", list_nodes)
    return sent


@pytest.mark.parametrize(
    ("numbers", "calls", "nodes_read"),
    [
        (range(17), 1, 1000),
        (range(100), 1, 1000),
        (range(0, 3000, 30), 3, 3000),
        (range(0, 3000, 300), 10, 10),
    ],
    ids=["above the threshold", "first page", "scattered", "short list"],
)
def test_long_list_pages_and_short_list_reads_only_its_nodes(
    fake_cluster, raftalloc, numbers, calls, nodes_read
):
    sent = serve_fleet(fake_cluster, 3000)
    allocations = [live_on(f"n{number}", number + 1) for number in numbers]
    fake_cluster.respond("List", allocator_pb2.ListResponse(allocations=allocations))
    assert raftalloc("allocation", "list").stdout.count("03:00:00") == len(numbers)
    assert len(fake_cluster.requests("ListNodes")) == calls
    assert len(sent) == nodes_read


@pytest.mark.parametrize(
    ("method", "words", "response"),
    [
        ("Renew", ["renew", "7"], allocator_pb2.RenewResponse),
        ("Resize", ["resize", "7", "cpu=2"], allocator_pb2.ResizeResponse),
    ],
)
def test_change_makes_no_call_that_needs_view(fake_cluster, raftalloc, method, words, response):
    fake_cluster.respond("ListNodes", Forbidden("no permission view"))
    fake_cluster.respond(method, response(allocation=live_on("n")))
    result = raftalloc("allocation", *words, "--token", "3", "--agent", "a")
    assert read_rows(result)["allocation"] == "7"
    assert {name for name, _ in fake_cluster.calls} <= {"OpenSession", method, "CloseSession"}
