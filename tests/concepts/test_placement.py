"""The examples of docs/concepts/placement.md."""

import pytest

from raftalloc.core.model.events import Granted
from raftalloc.core.model.records import GRANTED, REJECTED
from tests.concepts.cluster import Cluster


@pytest.fixture
def cluster():
    return Cluster("""
        register first cpu=8 -a zone=east
        register second cpu=8 -a zone=west
    """)


@pytest.mark.parametrize(
    ("policy", "node", "status"), [("", "first", GRANTED), ("--policy spread", "second", REJECTED)]
)
def test_packing_leaves_room_for_a_large_request(cluster, policy, node, status):
    """Two nodes have 8 cores each, and 4 are in use on the first. By default, a request for 2 goes there too,
    so a later request for 8 fits on the second. Under `spread` it goes to the second node. The request for 8 is then
    rejected, although 10 cores are free in all.
    """
    cluster.run(f"""
        submit cpu=4 --agent etl-0 -c zone=east
        submit cpu=2 --agent etl-1 {policy}
    """)
    assert cluster.values(Granted, "node_id") == ["first", node]
    assert cluster.attempt("submit cpu=8 --agent etl-2").status == status


def test_strict_spread_needs_a_zone_for_each_member(cluster):
    """A fleet has 2 zones. With `--gang --term layout:strict_spread:zone`, a gang of 2 gets one member in
    each, and a gang of 3 is rejected.
    """
    submit = "submit cpu=2 --agent etl-0 --gang --term layout:strict_spread:zone"
    assert cluster.attempt(f"{submit} --count 3").status == REJECTED
    cluster.run(f"{submit} --count 2")
    assert sorted(cluster.values(Granted, "node_id")) == ["first", "second"]
