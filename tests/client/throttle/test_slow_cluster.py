"""A cluster that takes seconds to reply admits calls slowly, and still within the limit."""

import pytest

from raftalloc import CallOutcome, RateLimited, Unavailable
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


@pytest.mark.parametrize(
    ("rival_delay", "per_minute", "burst"),
    [(1.1, 60, 3), (4.5, 60, 3), (0.002, 12, 1), (0.002, 60, 1), (0.002, 300, 5)],
)
def test_tight_limit_holds_and_serves_every_client(delay, rival_delay, per_minute, burst):
    cluster = Cluster(requests=f"{per_minute}/min", burst={"requests": burst})
    for each in delay, delay, rival_delay:
        slow_client(cluster, each).offer(per_minute / 40)
    cluster.run(60)
    assert all(client.admitted(20) for client in cluster.clients)
    cluster.assert_bound(per_minute / 60, burst)


def test_slow_replies_alone_cause_no_reminders(delay):
    cluster = Cluster(requests="6000/min")
    client = slow_client(cluster, delay)
    client.offer(2)
    cluster.run(30)
    assert client.reminders == 0


def test_calls_without_a_wait_get_the_clusters_answer(delay):
    client = slow_client(Cluster(requests="2/day"), delay)
    first = client.start(timeout=0)
    client.cluster.run(1.2)
    assert passed(client.acquire(timeout=0))
    assert passed(first)
    assert isinstance(client.acquire(timeout=0).result, RateLimited)


def test_call_without_a_wait_fails_within_a_second_once_a_token_request_has_failed(delay):
    client = slow_client(Cluster(requests="2/day"), delay)
    client.connected = False
    client.acquire(timeout=0)
    client.cluster.run(30)
    client.connected = True
    call = client.start(timeout=0)
    client.cluster.run(1.01)
    assert isinstance(call.result, Unavailable)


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


def test_clock_jump_during_a_reply_adds_one_burst(delay):
    """The rate oracle must excuse this for as long as a grant can be late."""
    cluster = Cluster(requests="1/min")
    slow_client(cluster, delay).offer(2)
    cluster.run(0.1)
    cluster.cluster_time += 3600
    cluster.client().offer(2)
    cluster.run(20)
    assert cluster.admitted() == 2
