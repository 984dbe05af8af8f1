"""The examples of docs/concepts/pools.md."""

from raftalloc.core.model.commands import MarkLost
from raftalloc.core.model.events import NODE_LOST, Ended, Granted
from raftalloc.core.model.records import REJECTED
from tests.concepts.cluster import Cluster
from tests.core.pools.harness import PoolHarness, elastic, waiting
from tests.core.support.harness import MINUTE

BURST = elastic("burst", cpu=8000, max_nodes=10, cooldown_ms=10 * MINUTE)


def autoscale(harness, minutes):
    harness.scale("burst")
    harness.advance(minutes * MINUTE)
    harness.scale("burst")


def test_dedicated_pool_fills_first_and_is_not_lent():
    """Two API accounts each offer 100 requests a minute. One is in a pool dedicated to `research`, and the
    other is shared. `research` requests 70 twice, and gets first its own account and then the shared one. Another team
    can take the shared account's last 30, but not the 30 that are idle in the pool.
    """
    cluster = Cluster("""
        pool secure --dedicated-to research
        register shared --provider api_quota=100
        register own --provider api_quota=100 -a pool=secure
        submit api_quota=70 --agent research_1
        submit api_quota=70 --agent research_2
        submit api_quota=30 --agent etl_1
    """)
    assert cluster.values(Granted, "suppliers") == [("own",), ("shared",), ("shared",)]
    assert cluster.attempt("submit api_quota=30 --agent etl_2").status == REJECTED


def test_elastic_pool_follows_demand():
    """An empty pool has a template of 8 cores. Five requests for 4 cores queue, so it orders 3 nodes, and
    the requests start when those register. Once the nodes have been empty for the cooldown of 10 minutes, they are
    removed.
    """
    harness = PoolHarness(BURST, *[waiting(cpu=4000)] * 5)
    assert harness.scale("burst") == 3
    assert len(harness.live_grants()) == 5
    harness.release(*harness.values(Granted, "allocation_id"))
    autoscale(harness, minutes=9)
    assert harness.stages("burst") == ["IDLE"] * 3
    autoscale(harness, minutes=1)
    assert harness.stages("burst") == []


def test_removing_a_lost_node_ends_work_without_a_lease():
    harness = PoolHarness(BURST, waiting(cpu=4000))
    harness.scale("burst")
    (node_id,) = harness.placed()
    harness.submit(MarkLost(node_id))
    autoscale(harness, minutes=9)
    assert harness.placed() == [node_id]
    autoscale(harness, minutes=1)
    assert harness.removal_reasons() == ["LOST"]
    assert harness.values(Ended, "reason") == [NODE_LOST]
