"""The examples of docs/concepts/scheduling.md."""

import pytest

from raftalloc.core.model.events import PREEMPTED, Granted, Preempting
from tests.concepts.cluster import HOUR_S, MINUTE_S, Cluster


def test_priority_goes_before_arrival():
    """A database's only connection is in use. Four teams queue for it, at LOW, MEDIUM, MEDIUM and HIGH.
    The HIGH request gets it first, although it came last. The MEDIUM ones follow in order of arrival, and then LOW.
    """
    submit = "submit db_connections=1 --duration 10m --wait 1d"
    cluster = Cluster(f"""
        register postgres --provider db_connections=1
        {submit} --agent holder
        {submit} --agent low --priority low
        {submit} --agent older
        {submit} --agent newer
        {submit} --agent high --priority high
        advance 1h
    """)
    assert cluster.values(Granted, "agent_id") == ["holder", "high", "older", "newer", "low"]


def winners_of_two_connections(etl_weight):
    cluster = Cluster(f"""
        register postgres --provider db_connections=10
        register box cpu=100
        submit cpu=80 --agent audit-0
        quota etl --weight {etl_weight}
        submit db_connections=1 --agent etl-0 --count 7
        submit db_connections=1 --agent audit-0 --count 3
    """)
    for agent in ("etl-1", "etl-2", "audit-1", "audit-2"):
        cluster.run(f"submit db_connections=1 cpu=1 --agent {agent} --wait 1d")
    cluster.release(*cluster.held_by("etl-0")[:2])
    return [grant.agent_type for grant in cluster.last_events(Granted)]


def test_lower_share_goes_first():
    """A database has 10 connections. `etl` holds 7 and `audit` holds 3. Both teams queue for more, one
    connection per request, and `etl` queued first. Then `etl` releases 2, which leaves it 50% against 30% for
    `audit`. So `audit` gets both connections, although it also holds most of the cores.
    """
    assert winners_of_two_connections(etl_weight=1) == ["audit", "audit"]


def test_weight_divides_the_share():
    """In the same situation, `etl` has a weight of 3. Its 50% counts as 17%, so `etl` gets both."""
    assert winners_of_two_connections(etl_weight=3) == ["etl", "etl"]


@pytest.mark.parametrize(
    ("duration", "starts"), [("--duration 30m", [0]), ("--duration 2h", []), ("", [])]
)
def test_only_work_that_ends_in_time_backfills(duration, starts):
    """An API offers 1,000 requests a minute, and a job holds 600 for another hour. A request for all 1,000
    waits, and is planned to start then. A later request for 400 starts at once if its duration is 30 minutes. If its
    duration is 2 hours, or it has none, it waits behind the large request.
    """
    cluster = Cluster(f"""
        register llm --provider api_quota=1000
        submit api_quota=600 --agent holder --duration 1h
        submit api_quota=1000 --agent large --wait 1d
        submit api_quota=400 --agent later --wait 1d {duration}
        advance 1h
    """)
    assert cluster.starts("later") == starts
    assert cluster.starts("large") == [HOUR_S]


@pytest.mark.parametrize(("priority", "winner"), [("high", "large"), ("medium", "small")])
def test_hold_awaits_lower_priorities(priority, winner):
    """Two MEDIUM jobs without durations each hold 2 of a node's 4 cores. A request for 4 cores queues, and
    then a MEDIUM request for 2. One job ends. If the large request is HIGH, the freed cores stay idle, and it starts
    when the other job ends. If it is MEDIUM, it gets no hold, and the small request takes them.
    """
    cluster = Cluster(f"""
        register box cpu=4
        submit cpu=2 --agent first
        submit cpu=2 --agent second
        advance 1m
        submit cpu=4 --agent large --wait 1d --priority {priority}
        submit cpu=2 --agent small --wait 1d
    """)
    cluster.release(*cluster.held_by("first"))
    cluster.release(*cluster.held_by("second"))
    assert cluster.values(Granted, "agent_id") == ["first", "second", winner]


def test_overdue_request_goes_before_higher_priorities():
    """A backlog of HIGH jobs uses a database's only connection, for 50 minutes each. A LOW request queues as
    the first one starts. After 4 hours it is overdue, so it gets the connection when the fifth job ends.
    """
    cluster = Cluster("""
        register postgres --provider db_connections=1
        submit db_connections=1 --agent high --priority high --duration 50m --count 10 --wait 1d
        submit db_connections=1 --agent low --priority low --wait 1d
        advance 4h
        advance 10m
    """)
    assert cluster.starts("low") == [5 * 50 * MINUTE_S]


def test_youngest_job_of_the_lowest_priority_is_preempted():
    """Two LOW jobs and a MEDIUM job each hold 2 of a database's 6 connections, and have run for several
    minutes. A HIGH request queues for 2. The younger LOW job gets a notice. It is ended 30 seconds later, and the
    HIGH request starts.
    """
    cluster = Cluster("""
        queue --preemption lower_priority
        register postgres --provider db_connections=6
        submit db_connections=2 --agent older --priority low
        advance 1m
        submit db_connections=2 --agent younger --priority low
        submit db_connections=2 --agent medium
        advance 4m
        submit db_connections=2 --agent high --priority high --wait 1h
        advance 1m
    """)
    assert cluster.values(Preempting, "agent_id") == ["younger"]
    assert cluster.ends("younger", PREEMPTED) == [5 * MINUTE_S + 30]
    assert cluster.starts("high") == [5 * MINUTE_S + 30]
