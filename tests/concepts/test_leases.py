"""The examples of docs/concepts/leases.md."""

from raftalloc.core.model.events import DURATION_ENDED, LEASE_EXPIRED
from tests.concepts.cluster import Cluster


def test_lease_expires_one_period_after_the_last_renewal():
    """An agent holds a database's only connection with a lease of 30 seconds, and a second agent waits. The
    first renews after 10 seconds, and then crashes. At 40 seconds its allocation ends as `LEASE_EXPIRED`, and the
    second agent gets the connection.
    """
    cluster = Cluster("""
        register postgres --provider db_connections=1
        submit db_connections=1 --agent etl-0 --lease 30s
        submit db_connections=1 --agent etl-1 --wait 1h
        advance 10s
        renew 1
        advance 1m
    """)
    assert cluster.ends("etl-0", LEASE_EXPIRED) == [40]
    assert cluster.starts("etl-1") == [40]


def test_renewal_does_not_extend_the_duration():
    """An allocation has a lease of 30 seconds and a duration of 45. Although it is renewed after 20 seconds,
    it ends at 45, as `DURATION_ENDED`.
    """
    cluster = Cluster("""
        register postgres --provider db_connections=1
        submit db_connections=1 --agent etl-0 --lease 30s --duration 45s
        advance 20s
        renew 1
        advance 1m
    """)
    assert cluster.ends("etl-0", DURATION_ENDED) == [45]
