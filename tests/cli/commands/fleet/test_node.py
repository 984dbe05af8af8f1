"""The requests and output of `raftalloc node`, with scripted responses."""

import pytest

from raftalloc.api.v1 import (
    access_pb2,
    fleet_pb2,
    usage_pb2,
)
from raftalloc.cli.output import Exit
from raftalloc.errors import Rejected


@pytest.fixture(autouse=True)
def may_view(fake_cluster):
    fake_cluster.respond("CanI", access_pb2.CanIResponse(allowed=True))
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse())


def test_node_is_registered_with_devices_and_attributes(fake_cluster, raftalloc):
    node = fleet_pb2.Node(node_id="n-1", capacity={"cpu": 16_000}, state=fleet_pb2.Node.STATE_READY)
    fake_cluster.respond("ListNodes", Rejected("UNKNOWN_NODE", "there is no node or provider n-1"))
    fake_cluster.respond("RegisterNode", fleet_pb2.RegisterNodeResponse(node=node))
    result = raftalloc(
        *("node", "register", "n-1", "cpu=16", "memory=64", "--gpu", "A100:2", "--gpu", "T4"),
        *("-a", "zone=a", "--heartbeat"),
    )
    assert result.exit_code == Exit.OK, result.stderr
    sent = fake_cluster.only_request("RegisterNode")
    assert dict(sent.capacity) == {"cpu": 16_000, "memory": 65_536}
    assert list(sent.devices) == ["A100", "A100", "T4"]
    assert dict(sent.attributes) == {"zone": "a"}
    assert not sent.static


def test_gpu_only_node_needs_no_other_capacity(fake_cluster, raftalloc):
    fake_cluster.respond("ListNodes", Rejected("UNKNOWN_NODE", "there is no node or provider g"))
    fake_cluster.respond("RegisterNode", fleet_pb2.RegisterNodeResponse())
    assert raftalloc("node", "register", "g", "--gpu", "T4").exit_code == Exit.OK
    assert raftalloc("node", "register", "g").exit_code == Exit.USAGE


def test_gpu_count_error_suggests_the_gpu_option(fake_cluster, raftalloc):
    result = raftalloc("node", "register", "big", "gpu=4")
    assert result.exit_code == Exit.USAGE
    assert "--gpu A100:4" in result.stderr
    assert not fake_cluster.calls


def test_wrong_scope_error_suggests_the_provider_option(fake_cluster, raftalloc):
    fake_cluster.respond("ListNodes", Rejected("UNKNOWN_NODE", "there is no node or provider x"))
    fake_cluster.respond("RegisterNode", Rejected("WRONG_SCOPE", "no", remedy="of providers"))
    assert (
        "add --provider: of providers" in raftalloc("node", "register", "x", "api_quota=3").stderr
    )
    result = raftalloc("node", "register", "x", "cpu=3", "--provider")
    assert "omit --provider" in result.stderr


def test_node_does_not_become_a_provider(fake_cluster, raftalloc):
    known = fleet_pb2.Node(node_id="n1", capacity={"cpu": 16_000})
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse(nodes=[known]))
    result = raftalloc("node", "register", "n1", "api_quota=3", "--provider")
    assert result.exit_code == Exit.USAGE
    assert "n1 is already registered as a node" in result.stderr
    assert not fake_cluster.requests("RegisterNode")


@pytest.mark.parametrize("verb", ["cordon", "uncordon", "remove", "drain"])
def test_nodes_are_changed_by_name(verb, fake_cluster, raftalloc):
    method = {"remove": "RemoveNode"}.get(verb, verb.capitalize())
    fake_cluster.respond(method, fleet_pb2.NodeChangeResponse(index=3))
    result = raftalloc("node", verb, "n-1")
    assert result.exit_code == Exit.OK
    assert "n-1" in result.stdout
    assert fake_cluster.only_request(method).node_id == "n-1"


def test_drain_deadline_uses_the_cluster_clock(fake_cluster, raftalloc):
    ahead = 4_000_000_000_000
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse(at_ms=ahead))
    fake_cluster.respond("Drain", fleet_pb2.NodeChangeResponse())
    raftalloc("node", "drain", "n-1", "--deadline", "+10m")
    assert fake_cluster.only_request("Drain").deadline_ms == ahead + 600_000


def test_maintenance_window_says_how_to_cancel_it(fake_cluster, raftalloc):
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse())
    fake_cluster.respond("Drain", fleet_pb2.NodeChangeResponse(reservation_id=7))
    result = raftalloc("node", "drain", "n-1", "--start", "2127-01-09T08:00Z", "--duration", "4h")
    sent = fake_cluster.only_request("Drain")
    assert (sent.start_ms, sent.duration_ms) == (4_955_155_200_000, 4 * 3_600_000)
    assert "reservation cancel 7" in result.stdout


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ("--start +1h", "--duration"),
        ("--duration 0", "--duration"),
        ("--duration 1h --deadline 10m", "--deadline"),
        ("--duration 1h --follow", "--follow"),
    ],
)
def test_conflicting_drain_options_are_named(fake_cluster, raftalloc, options, named):
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse())
    result = raftalloc("node", "drain", "n-1", *options.split())
    assert result.exit_code == Exit.USAGE
    assert named in result.stderr


def test_show_of_an_unknown_node_fails(fake_cluster, raftalloc):
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse())
    result = raftalloc("node", "show", "n-9")
    assert result.exit_code == Exit.FAILURE
    assert "n-9" in result.stderr


def test_node_is_shown_with_its_devices(fake_cluster, raftalloc):
    node = fleet_pb2.Node(
        node_id="n-1",
        state=fleet_pb2.Node.STATE_DRAINING,
        capacity={"cpu": 16_000, "gpu": 1000},
        used={"cpu": 4000},
        devices=[fleet_pb2.Device(model="A100", used=250)],
        drain_deadline_ms=1_796_115_600_000,
    )
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse(nodes=[node]))
    printed = raftalloc("node", "show", "n-1").stdout
    for words in ("DRAINING", "A100", "25 %", "2026-12-01 09:00:00"):
        assert words in printed


def test_heartbeat_for_an_unknown_node_fails(fake_cluster, raftalloc):
    fake_cluster.respond("Heartbeat", fleet_pb2.HeartbeatResponse(unknown_node_ids=["b"]))
    result = raftalloc("node", "heartbeat", "a", "b")
    assert result.exit_code == Exit.FAILURE
    assert "b is unknown" in result.stdout


def test_control_characters_in_names_are_replaced(fake_cluster, raftalloc):
    node = fleet_pb2.Node(node_id="a\u202eb\x1b[2J")
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse(nodes=[node]))
    assert "a?b?[2J" in raftalloc("node", "list").stdout
