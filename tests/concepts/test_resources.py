"""The examples of docs/concepts/resources.md."""

from tests.concepts.cluster import Cluster


def test_request_gets_all_its_resources_or_none():
    """A node has 8 cores, and an API offers 1,000 requests a minute, of which 800 are taken. An agent queues
    for 4 cores and 300 requests a minute. It holds no cores while it waits, and gets both when the 800 are released.
    """
    cluster = Cluster("""
        register box cpu=8
        register llm --provider api_quota=1000
        submit api_quota=800 --agent etl-0
        submit cpu=4 api_quota=300 --agent audit-0 --wait 1h
    """)
    assert cluster.held_by("audit-0") == []
    cluster.release(*cluster.held_by("etl-0"))
    (grant,) = cluster.live_grants()
    assert sorted(grant.suppliers) == ["box", "llm"]
