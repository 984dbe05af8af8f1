"""A cluster that takes seconds to reply admits calls slowly, and still within the limit."""

import pytest

from raftalloc import CallOutcome
from tests.client.throttle.harness import Cluster, passed

pytestmark = pytest.mark.parametrize("delay", [1.4, 2, 4.5])


def slow_client(cluster, delay):
    client = cluster.client()
    client.reply_delay = delay
    return client


def test_generous_limit_admits_every_call(delay):
    cluster = Cluster(requests="6000/min")
    client = slow_client(cluster, delay)
    calls = []
    for _ in range(20):
        calls.append(client.start())
        cluster.run(1)
    cluster.run(2 * delay)
    assert all(map(passed, calls))


def test_tight_limit_holds_in_every_interval(delay):
    cluster = Cluster(requests="1/s", burst={"requests": 3})
    clients = [slow_client(cluster, each) for each in (delay, delay, 1.1)]
    for client in clients:
        client.offer(2)
    cluster.run(60)
    assert cluster.admitted(20) > 0
    cluster.assert_bound(1, 3)


def test_tight_limit_serves_every_client(delay):
    cluster = Cluster(requests="1/s", burst={"requests": 3})
    for _ in range(3):
        slow_client(cluster, delay).offer(2)
    cluster.run(60)
    assert all(client.admitted(20) for client in cluster.clients)


def test_late_grant_leaves_no_stock(delay):
    cluster = Cluster(requests="6000/min")
    client = slow_client(cluster, delay)
    cancelled = client.start()
    cluster.run(0.1)
    client.state.cancel(cancelled, client.now)
    cluster.run(delay - 0.09)
    assert client.state.admit(cancelled.cost, client.now) is None


def test_429_pauses_its_caller_at_once_and_others_after_their_next_reply(delay):
    cluster = Cluster(requests="6000/min")
    caller, other = slow_client(cluster, delay), slow_client(cluster, delay)
    refused = caller.acquire()
    for client in caller, other:
        client.offer(2)
    cluster.run(0.5)
    refused_at = cluster.now
    caller.settle(refused, outcome=CallOutcome.RATE_LIMITED, retry_after=20)
    cluster.run(60)
    reported_at = min(time for time in caller.request_times if time >= refused_at)
    assert caller.admitted(refused_at, refused_at + 20) == 0
    assert other.admitted(reported_at + delay + 0.001, refused_at + 20) == 0
    assert cluster.admitted(refused_at + 20) > 0
