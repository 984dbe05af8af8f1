"""The examples of docs/concepts/quotas.md."""

import re

import pytest

from raftalloc.core.model.events import DURATION_ENDED, Granted
from raftalloc.core.model.records import GRANTED, QUEUED
from tests.concepts.cluster import HOUR_S, MINUTE_S, Cluster
from tests.core.support.commands import code_of
from tests.doc_examples import CONCEPTS, read


def test_request_must_fit_its_quota_and_the_parent():
    """`risk` and `audit` may each hold 16 connections, and their parent 24. While `risk` holds 12, `audit`
    can get 12. Its request for 14 is rejected with `QUOTA_EXCEEDED`, or queues if it has a `wait`. A request for 17
    could never fit, so it is rejected even with a `wait`.
    """
    cluster = Cluster("""
        register postgres --provider db_connections=100
        quota compliance db_connections=24
        quota risk db_connections=16 --parent compliance
        quota audit db_connections=16 --parent compliance
        submit db_connections=12 --agent risk-0
    """)
    submit = "submit --agent audit-0"
    assert cluster.attempt(f"{submit} db_connections=12").status == GRANTED
    cluster.release(*cluster.held_by("audit-0"))
    assert code_of(cluster.attempt(f"{submit} db_connections=14")) == "QUOTA_EXCEEDED"
    assert cluster.attempt(f"{submit} db_connections=14 --wait 1h").status == QUEUED
    assert code_of(cluster.attempt(f"{submit} db_connections=17 --wait 1h")) == "QUOTA_EXCEEDED"


def test_agents_get_the_types_in_the_table():
    types = dict(re.findall(r"(?m)^\| `(.+?)` \| `(.+?)` \|", read(CONCEPTS / "quotas.md")))
    assert types
    cluster = Cluster("""
        register box cpu=16
        quota risk cpu=4
        quota risk_eu cpu=4
        quota policy_analyzer cpu=4
    """)
    for agent in types:
        cluster.run(f"submit cpu=1 --agent {agent}")
    assert {grant.agent_id: grant.agent_type for grant in cluster.live_grants()} == types


@pytest.fixture
def borrowed():
    return Cluster("""
        register postgres --provider db_connections=10
        quota risk --nominal db_connections=6
        quota audit --nominal db_connections=4
        submit db_connections=1 --agent audit-0 --count 10
        advance 5m
    """)


def test_owner_waits_and_then_goes_first(borrowed):
    """A database has 10 connections. The nominal of `risk` is 6, and that of `audit` is 4. While `risk` is
    idle, 10 jobs of `audit` take one connection each, and another queues. Then `risk` queues for one. No job is ended
    for it, but it gets the first connection that is released.
    """
    borrowed.run("""
        submit db_connections=1 --agent audit-1 --wait 1h
        submit db_connections=1 --agent risk-0 --wait 1h
        advance 5m
    """)
    assert len(borrowed.held_by("audit-0")) == 10
    borrowed.release(borrowed.held_by("audit-0")[0])
    assert borrowed.starts("risk-0") == [10 * MINUTE_S]


@pytest.mark.parametrize(("amount", "starts", "kept"), [(6, [5 * MINUTE_S + 30], 4), (7, [], 10)])
def test_owner_reclaims_up_to_its_nominal(borrowed, amount, starts, kept):
    """Again, MEDIUM jobs of `audit` have held all 10 connections for some minutes. `risk` queues a LOW
    request for 6. After 30 seconds it has them, and `audit` keeps 4. A request for 7 would exceed the nominal of
    `risk`, so it would end nothing and wait.
    """
    borrowed.run(f"""
        queue --reclaim own
        submit db_connections={amount} --agent risk-0 --priority low --wait 1h
        advance 1m
    """)
    assert borrowed.starts("risk-0") == starts
    assert len(borrowed.held_by("audit-0")) == kept


def test_burst_admits_urgent_work_for_a_while():
    """`compliance` is at its limit of 24 connections, and HIGH requests may burst to 1.5 times that for an
    hour. A MEDIUM request for 6 more is rejected, but a HIGH one is granted. After the hour, the team still holds 30,
    and another HIGH request for 6 is rejected.
    """
    cluster = Cluster("""
        register postgres --provider db_connections=100
        quota compliance db_connections=24 --burst 1.5 --burst-for 1h --burst-priority high
        submit db_connections=24 --agent compliance-0
    """)
    submit = "submit db_connections=6 --agent compliance-1"
    assert code_of(cluster.attempt(submit)) == "QUOTA_EXCEEDED"
    assert cluster.attempt(f"{submit} --priority high").status == GRANTED
    cluster.run("advance 70m")
    assert cluster.live_grants() == cluster.events(Granted)
    assert code_of(cluster.attempt(f"{submit} --priority high")) == "QUOTA_EXCEEDED"


def test_quota_supplies_and_limits_durations():
    """With a default of 1 hour and a maximum of 4, a job without a duration ends after an hour. A request
    for 5 hours is rejected.
    """
    cluster = Cluster("""
        register box cpu=4
        quota lab --default-duration 1h --max-duration 4h
        submit cpu=1 --agent lab-0
        advance 2h
    """)
    assert cluster.ends("lab-0", DURATION_ENDED) == [HOUR_S]
    too_long = cluster.attempt("submit cpu=1 --agent lab-0 --duration 5h")
    assert code_of(too_long) == "DURATION_EXCEEDED"
