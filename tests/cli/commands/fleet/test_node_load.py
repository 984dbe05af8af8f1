"""Reporting and displaying a node's measured load."""

import pytest

from raftalloc.api.v1 import events_pb2, fleet_pb2
from raftalloc.cli.output import Exit


def test_measured_load_is_sent_and_shown(fake_cluster, raftalloc):
    fake_cluster.respond("Heartbeat", fleet_pb2.HeartbeatResponse())
    raftalloc("node", "heartbeat", "n-1", "--measure", "cpu=62.5", "--measure", "memory=7")
    (use,) = fake_cluster.only_request("Heartbeat").measured
    assert (use.node_id, dict(use.shares)) == ("n-1", {"cpu": 625, "memory": 70})
    node = fleet_pb2.Node(
        node_id="n-1",
        capacity={"cpu": 16_000, "memory": 1024},
        measured={"cpu": 625},
        measured_until_ms=1_796_115_600_000,
    )
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse(nodes=[node]))
    printed = raftalloc("node", "show", "n-1").stdout
    for words in ("MEASURED", "62.5 %", "valid until 2026-12-01 09:00:00"):
        assert words in printed
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse(nodes=[node]))
    assert "cpu=62.5 %" in raftalloc("node", "list").stdout


@pytest.mark.parametrize("word", ["cpu", "cpu=101", "cpu=-1", "cpu=1.25", "cpu=x", "cpus=1"])
def test_invalid_measurement_is_a_usage_error(fake_cluster, raftalloc, word):
    result = raftalloc("node", "heartbeat", "n-1", "--measure", word)
    assert result.exit_code == Exit.USAGE
    assert "measure" in result.stderr


def test_measure_requires_a_single_node(fake_cluster, raftalloc):
    result = raftalloc("node", "heartbeat", "a", "b", "--measure", "cpu=1")
    assert result.exit_code == Exit.USAGE
    assert "pass one node" in result.stderr


def test_node_events_show_load_retry_time_and_state(fake_cluster, raftalloc):
    details = [
        ("NodeMeasured", '{"node_id":"n1","shares":{"cpu":625},"until_ms":9}'),
        ("DrainTried", '{"node_id":"n1","retry_ms":1796115600000}'),
        ("NodeStateChanged", '{"node_id":"n1","state":4,"deadline_ms":0}'),
    ]
    events = [
        events_pb2.Event(index=4, sequence=n, type=name, node_id="n1", detail_json=detail)
        for n, (name, detail) in enumerate(details)
    ]
    fake_cluster.respond("Read", events_pb2.ReadResponse(events=events, next_index=5, head_index=4))
    printed = raftalloc("events", "read").stdout
    assert "n1 cpu=62.5 %" in printed
    assert "retry at 2026-12-01 09:00:00" in printed
    assert "NodeStateChanged n1 LOST" in printed
