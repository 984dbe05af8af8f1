"""Waiters sleep until their turn, fail early if it cannot come, and share token requests with their reports."""

import pytest

from raftalloc import CallOutcome, ErrorScope, Priority
from raftalloc.core.invariants import check
from tests.client.throttle.harness import Cluster, passed


def entries_during(cluster, seconds):
    before = cluster.state.index
    cluster.run(seconds)
    return cluster.state.index - before


def start_loops(cluster, count):
    for _ in range(count):
        cluster.client().loop()
    cluster.run(1)


@pytest.mark.slow
@pytest.mark.parametrize(("waiters", "burst"), [(1_000, 10), (100, 1), (100, 600)])
def test_a_long_line_costs_two_entries_per_call(waiters, burst):
    cluster = Cluster(requests="600/min", burst={"requests": burst})
    start_loops(cluster, waiters)
    cluster.run(9)
    assert entries_during(cluster, 20) <= 22 * 20
    assert cluster.admitted(10) >= 0.9 * 10 * 20
    assert cluster.limit().waiters >= waiters - 2
    cluster.assert_bound(10, burst)
    assert check(cluster.state) == []


@pytest.mark.slow
def test_sleepers_get_equal_shares_across_a_failover():
    cluster = Cluster(requests="10/s")
    start_loops(cluster, 40)
    cluster.run(15)
    cluster.fail_over(0.5)
    cluster.run(24)
    assert {client.admitted(8) for client in cluster.clients} <= {8, 9}  # After the burst.
    cluster.assert_bound(10, 10)


def test_a_higher_priority_passes_the_sleepers():
    cluster = Cluster(requests="1/s")
    start_loops(cluster, 30)
    start = cluster.now
    assert passed(cluster.client(Priority.HIGH).acquire())
    assert cluster.now - start < 1.1


def test_a_sleeper_writes_nothing_even_if_woken_in_vain():
    cluster = Cluster(requests="1/min")
    client = cluster.client()
    client.acquire()
    call = client.start()
    cluster.run(1)
    request_count = len(client.request_times)
    client.state.on_wake(client.now, is_turn=True)
    client.wake()
    assert entries_during(cluster, 58) == 0
    assert len(client.request_times) == request_count + 1
    cluster.run(1.1)
    assert passed(call)


@pytest.mark.slow
@pytest.mark.parametrize(("is_frozen", "seconds"), [(False, 3), (True, 8)])
def test_dead_sleepers_do_not_stall_the_others(is_frozen, seconds):
    cluster = Cluster(requests="10/s", burst={"requests": 1})
    start_loops(cluster, 300)
    for client in cluster.clients:
        client.alive = False
        if not is_frozen:
            client.crash()
    call = cluster.client(Priority.LOW).start()
    cluster.run(seconds)
    assert passed(call)
    assert cluster.limit().waiters == 0


def test_a_late_reply_still_gives_a_place_at_the_back_of_the_line():
    cluster = Cluster(requests="1/s")
    start_loops(cluster, 30)
    slow = cluster.client(Priority.LOW)
    slow.reply_delay = 4
    call, impatient = slow.start(), slow.start(timeout=0)
    cluster.run(4.1)
    assert impatient.result.code == "RATE_LIMITED"
    cluster.run(20)
    assert (call.result, slow.state.is_asleep, len(slow.request_times)) == (None, True, 1)


def test_sleepers_that_die_with_the_leader_are_dropped():
    cluster = Cluster(requests="1/s")
    start_loops(cluster, 50)
    for client in cluster.clients:
        client.crash()
    cluster.fail_over(1)
    cluster.run(6)
    assert cluster.limit().waiters == 0


def test_a_refund_or_a_raised_limit_wakes_a_sleeper():
    cluster = Cluster(tokens="1000/day")
    first, second = cluster.client(), cluster.client()
    running, waiting = first.acquire(tokens=900), second.start(tokens=500, timeout=60)
    cluster.run(20)
    first.settle(running, tokens=100)
    cluster.run(0.3)
    assert passed(waiting)
    later = first.start(tokens=900)
    cluster.run(5)
    cluster.set_limit(tokens="10000/s")
    cluster.run(0.3)
    assert passed(later)


@pytest.mark.slow
def test_a_sleeper_moves_from_its_own_limit_to_the_shared_one():
    cluster = Cluster(requests="2/s")
    cluster.set_limit(requests="6/min", burst={"requests": 1}, agent_id="agent_0")
    start_loops(cluster, 6)
    cluster.run(60)
    assert 5 <= cluster.clients[0].admitted() <= 7
    assert cluster.admitted() >= 118


def test_the_line_sleeps_through_a_pause():
    cluster = Cluster(requests="10/s", adaptive=False)
    reporter = cluster.client()
    call = reporter.acquire()
    start_loops(cluster, 100)
    reporter.settle(call, outcome=CallOutcome.RATE_LIMITED, retry_after=20)
    assert entries_during(cluster, 19.9) < 10
    assert cluster.admitted(1.2) == 0
    cluster.run(2)
    assert cluster.admitted(20) >= 25


@pytest.mark.parametrize("scope", [ErrorScope.LIMIT, ErrorScope.QUOTA])
def test_a_billing_error_fails_the_sleepers(scope):
    cluster = Cluster(requests="1/min")
    reporter = cluster.client()
    call = reporter.acquire()
    waiting = [cluster.client().start() for _ in range(100)]
    cluster.run(1)
    reporter.settle(call, outcome=CallOutcome.BILLING_ERROR, scope=scope)
    cluster.run(0.5)
    assert {each.result.code for each in waiting} == {"PROVIDER_BLOCKED"}


def test_one_sleeper_probes_a_long_pause_and_frees_the_rest():
    cluster = Cluster(requests="100/s")
    reporter = cluster.client()
    reporter.settle(reporter.acquire(), outcome=CallOutcome.RATE_LIMITED, retry_after=3600)
    cluster.run(1)
    for _ in range(5):
        cluster.client().loop(duration=15)
    cluster.run(70)
    assert (cluster.admitted(1, 60), cluster.admitted(60)) == (0, 1)
    cluster.run(35)
    assert all(client.admitted() for client in cluster.clients)
    assert cluster.limit().rate_percent == 100


def test_a_call_that_cannot_make_its_deadline_fails_at_once_and_holds_up_no_one():
    cluster = Cluster(tokens="100000/day")
    first, second = cluster.client(), cluster.client()
    first.settle(first.acquire(tokens=60_000))
    large, behind = first.start(tokens=50_000, timeout=25), first.start(tokens=100, timeout=5)
    cluster.run(0.5)
    assert large.result.code == "RATE_LIMITED"
    assert large.result.retry_after == pytest.approx(2.4 * 3600, abs=1)
    assert passed(behind)
    assert passed(second.acquire(tokens=100, timeout=0))


@pytest.mark.parametrize("prepaid", [False, True])
def test_a_sleeper_fails_once_the_refund_that_it_needs_is_ruled_out(prepaid):
    cluster = Cluster(tokens="100000/day")
    first = cluster.client()
    running = first.acquire(tokens=60_000, prepaid=prepaid)
    large = cluster.client().start(tokens=50_000, timeout=600)
    cluster.run(5)
    assert large.result is None
    first.settle(running)
    cluster.run(0.5)
    assert large.result.code == "RATE_LIMITED"


def test_retrying_a_hopeless_call_neither_spins_nor_writes():
    cluster = Cluster(requests="1/day")
    client = cluster.client()
    client.acquire()
    before = cluster.state.index
    assert {client.acquire(timeout=5).result.code for _ in range(40)} == {"RATE_LIMITED"}
    assert 4 < cluster.now < 6
    assert cluster.state.index == before + 1


def test_try_acquire_behind_a_sleeper_returns_at_once():
    cluster = Cluster(requests="1/day")
    client = cluster.client()
    client.acquire()
    client.start()
    cluster.run(5)
    assert client.start(timeout=0).result.code == "RATE_LIMITED"


def test_each_call_of_a_working_agent_takes_one_token_request():
    cluster = Cluster(requests="600000/min", tokens="600000000/min")
    client = cluster.client()
    client.loop(tokens=1000, duration=3)
    cluster.run(59)
    assert len(client.request_times) == client.admitted() == 20


@pytest.mark.parametrize(
    ("outcome", "seconds"), [(CallOutcome.SUCCESS, 1.8), (CallOutcome.FAILURE, 0.01)]
)
def test_usage_is_reported_within_two_seconds_and_an_error_at_once(outcome, seconds):
    cluster = Cluster(tokens="100000/day", frozen=True)
    client = cluster.client()
    client.settle(client.acquire(tokens=1000), tokens=400, outcome=outcome)
    cluster.run(seconds)
    assert cluster.available() == [99_600]
