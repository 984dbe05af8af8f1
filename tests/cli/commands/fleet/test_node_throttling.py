"""Node throttling on the command line."""

from raftalloc.api.v1 import fleet_pb2, queue_pb2


def test_set_sends_only_the_given_threshold(fake_cluster, raftalloc):
    settings = queue_pb2.QueueSettings(memory_threshold=85)
    fake_cluster.respond("SetQueue", queue_pb2.SetQueueResponse(settings=settings))
    assert "above 85% memory" in raftalloc("queue", "set", "--cpu-threshold", "0").stdout
    assert fake_cluster.only_request("SetQueue").HasField("cpu_threshold")
    assert not fake_cluster.only_request("SetQueue").HasField("memory_threshold")


def test_throttled_node_is_marked(fake_cluster, raftalloc):
    node = fleet_pb2.Node(node_id="n1", state=fleet_pb2.Node.STATE_READY, throttled={"cpu": 80})
    for words, expected in ((["list"], "READY,THROTTLED"), (["show", "n1"], "exceeded 80%")):
        fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse(nodes=[node]))
        assert expected in raftalloc("node", *words).stdout
