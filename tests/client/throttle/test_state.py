"""The limiter and the core together, on a virtual clock."""

import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc import CallOutcome, Priority, Unavailable
from raftalloc.core.model.throttling.throttle import DeleteRateLimit
from tests.client.throttle.harness import NAME, Cluster, passed


def count_passing(client, attempts):
    return sum(passed(client.acquire(timeout=0)) for _ in range(attempts))


def greedy(cluster, count, **options):
    for _ in range(count):
        cluster.client().loop(**options)


def test_bucket_admits_its_burst_and_then_its_refill():
    cluster = Cluster(requests="10/s", burst={"requests": 100}, frozen=True)
    client = cluster.client()
    assert count_passing(client, 150) == 100
    assert client.acquire(timeout=0).result.retry_after == pytest.approx(0.1)
    cluster.run(5)
    cluster.cluster_time += 5
    assert count_passing(client, 150) == 50


def test_requests_and_tokens_are_taken_together():
    cluster = Cluster(requests="60/min", tokens="1000/min", frozen=True)
    client = cluster.client()
    calls = [client.start(tokens=300, timeout=0) for _ in range(5)]
    cluster.run(1)
    assert list(map(passed, calls)) == [True, True, True, False, False]
    assert cluster.available() == [57, 100]
    assert passed(client.acquire(tokens=100, timeout=0))
    assert client.acquire(tokens=1001).result.code == "COST_EXCEEDS_BURST"
    assert cluster.now < 1.01


@pytest.mark.parametrize(("used", "left", "wait"), [(200, 800, 0), (1300, -300, 24)])
def test_estimate_is_held_until_settled(used, left, wait):
    cluster = Cluster(tokens="1000/min")
    client = cluster.client()
    call = client.acquire(tokens=1000)
    cluster.run(60)
    assert cluster.available() == [0]
    client.settle(call, used)
    cluster.run(0.01)
    assert cluster.available() == [left]
    assert passed(client.acquire(tokens=100))
    assert cluster.now == pytest.approx(60 + wait, abs=0.15)


def test_settlement_repeated_after_lost_replies_is_charged_once():
    cluster = Cluster(tokens="1000/day")
    client = cluster.client()
    call = client.acquire(tokens=1000)
    client.loses_replies = True
    client.settle(call, 200)
    cluster.run(5)
    assert len(client.request_times) > 3
    assert cluster.available() == [800]


@pytest.mark.parametrize(
    ("estimate", "used", "left"), [(400, 0, 600), (400, 500, 500), (0, 70, 930)]
)
@pytest.mark.parametrize("reconnected_for", [0, 5])
def test_expired_hold_gets_no_refund_but_pays_its_overrun(estimate, used, left, reconnected_for):
    cluster = Cluster(tokens="1000/day")
    client = cluster.client()
    call = client.acquire(tokens=estimate)
    client.connected = False
    cluster.run(15)
    client.connected = True
    cluster.run(reconnected_for)
    client.settle(call, used)
    cluster.run(5)
    assert cluster.available() == [left]


@pytest.mark.slow
def test_failovers_keep_the_bound_and_the_throughput():
    cluster = Cluster(requests="100/s", burst={"requests": 200})
    greedy(cluster, 8)
    for _ in range(5):
        cluster.run(9)
        cluster.fail_over(1)
    cluster.run(10)
    assert 5400 <= cluster.admitted() <= 6200
    cluster.assert_bound(100, 200)


def test_dead_clients_hold_is_charged_in_full():
    cluster = Cluster(requests="10/s", burst={"requests": 100})
    client = cluster.client()
    client.acquire(40)
    client.alive = False
    for time, available in [(9.99, 60), (10, 60), (12, 80), (14, 100)]:
        cluster.run(time - cluster.now)
        assert cluster.available() == [available]


def test_grant_that_arrives_after_half_of_its_hold_admits_nothing():
    client = Cluster(requests="10/s").client()
    client.reply_delay = 5.1
    assert isinstance(client.acquire().result, Unavailable)


def test_stock_expires_a_second_after_the_token_request_was_sent():
    client = Cluster(requests="1000/s").client()
    client.reply_delay = 0.5
    count_passing(client, 2)
    assert client.state.admit((1, 0, 0, 0), client.request_times[-1] + 0.99)
    assert not client.state.admit((1, 0, 0, 0), client.request_times[-1] + 1)


def test_admission_stops_without_a_quorum():
    cluster = Cluster(requests="100/s", burst={"requests": 200})
    greedy(cluster, 4, duration=0.02)
    cluster.run(2)
    cluster.fail_over(30)
    cluster.run(3)
    assert cluster.admitted(3, 32) == 0
    assert 0 < cluster.admitted(32, 33) <= 300
    cluster.assert_bound(100, 200)


@pytest.mark.slow
def test_clients_get_max_min_fair_shares_and_large_calls_do_not_starve():
    cluster = Cluster(requests="120/s", burst={"requests": 240})
    for demand in (1000, 50, 10):
        cluster.client().offer(demand)
    cluster.run(30)
    rates = [client.admitted(10) / 20 for client in cluster.clients]
    assert rates == pytest.approx([60, 50, 10], rel=0.05)
    assert passed(cluster.client().acquire(200))
    assert cluster.now < 40


def test_higher_priority_goes_first():
    cluster = Cluster(requests="50/s")
    low, high = cluster.client(Priority.LOW), cluster.client(Priority.HIGH)
    low.loop()
    high.offer(40)
    cluster.run(15)
    assert [high.admitted(5), low.admitted(5)] == pytest.approx([400, 100], abs=25)


def open_breaker(**breaker):
    cluster = Cluster(requests="1000/s", breaker=breaker)
    client = cluster.client()
    for failures, state in [(19, "closed"), (1, "open")]:
        for _ in range(failures):
            client.settle(client.acquire(), outcome=CallOutcome.FAILURE)
        cluster.run(0.5)
        assert cluster.limit().breaker_state == state
    cluster.fail_over(1)
    assert client.acquire().result.code == "CIRCUIT_OPEN"
    client.calls.clear()
    return cluster


@pytest.mark.slow
def test_probes_are_shared_and_a_dead_prober_is_replaced():
    cluster = open_breaker(open_for=60)
    cluster.run(55)
    greedy(cluster, 8, duration=1000)
    cluster.run(18)
    assert cluster.admitted() == 2
    next(client for client in cluster.clients if client.calls).alive = False
    cluster.run(7)
    assert cluster.admitted() == 2
    cluster.run(5)
    assert cluster.admitted() == 3


@pytest.mark.parametrize(
    ("outcome", "state"),
    [
        (CallOutcome.SUCCESS, "closed"),
        (CallOutcome.FAILURE, "open"),
        (CallOutcome.UNKNOWN, "half_open"),
    ],
)
def test_probe_results_decide_the_breaker(outcome, state):
    cluster = open_breaker(open_for=5)
    cluster.run(6)
    client = cluster.client()
    client.settle(client.acquire())
    client.settle(client.acquire(), outcome=outcome)
    cluster.run(1)
    assert cluster.limit().breaker_state == state


@pytest.mark.parametrize("is_same_limiter", [False, True])
def test_a_hung_probe_makes_way_for_another(is_same_limiter):
    cluster = open_breaker()
    cluster.run(31)
    hung, other = cluster.client(), cluster.client()
    assert passed(hung.acquire())
    other.settle(other.acquire())
    prober = hung if is_same_limiter else other
    cluster.run(25)
    assert prober.acquire().result.code == "CIRCUIT_OPEN"
    cluster.run(6)
    call = prober.acquire()
    assert passed(call)
    prober.settle(call)
    cluster.run(1)
    assert cluster.limit().breaker_state == "closed"


def test_only_the_needed_probes_start_in_each_period():
    cluster = open_breaker()
    cluster.run(31)
    clients = [cluster.client() for _ in range(5)]
    for _ in range(3):
        assert sum(passed(client.acquire()) for client in clients * 2) == 2
        cluster.run(31)


def test_late_successes_of_one_limiter_close_the_breaker():
    cluster = open_breaker()
    client = cluster.client()
    calls = []
    for _ in range(2):
        cluster.run(31)
        calls.append(client.acquire())
    cluster.run(100)
    for call, state in zip(calls, ("half_open", "closed"), strict=True):
        client.settle(call)
        cluster.run(1)
        assert cluster.limit().breaker_state == state


def test_an_abandoned_probe_does_not_free_the_place_of_its_successor():
    cluster = open_breaker(probes=1)
    client = cluster.client()
    cluster.run(31)
    expired = client.acquire()
    cluster.run(31)
    assert passed(client.acquire())
    client.settle(expired, outcome=CallOutcome.UNKNOWN)
    cluster.run(5)
    assert cluster.client().acquire().result.code == "CIRCUIT_OPEN"


def test_simultaneous_429s_pause_everyone_and_cut_the_rate_once():
    cluster = Cluster(requests="1000/s")
    client = cluster.client()
    greedy(cluster, 2, duration=0.05)
    calls = [client.start() for _ in range(20)]
    cluster.run(1)
    for call in calls:
        client.settle(call, outcome=CallOutcome.RATE_LIMITED, retry_after=5)
    cluster.run(4.9)
    assert (cluster.admitted(1.5), cluster.limit().rate_percent) == (0, 50)
    assert passed(client.acquire())
    assert 6 <= cluster.now < 6.2


@pytest.mark.slow
def test_at_most_ten_token_requests_per_second_and_none_when_idle():
    cluster = Cluster(requests="1000000/s")
    client = cluster.client()
    while cluster.now < 2:
        for _ in range(100):
            client.settle(client.acquire(tokens=2000))
        cluster.run(0.01)
    assert client.admitted(1) >= 9900, "requesting ahead should avoid all waiting"
    cluster.set_limit(requests="100/s")
    while cluster.now < 6:
        client.settle(client.acquire())
    assert (
        min(b - a for a, b in zip(client.request_times, client.request_times[10:], strict=False))
        > 0.999
    )
    cluster.run(2)
    assert client.state.next_poll(client.now) == math.inf
    assert cluster.limit().buckets[0].held == 0


def test_occasional_caller_requests_nothing_ahead():
    cluster = Cluster(requests="100/day")
    client = cluster.client()
    for used in range(1, 4):
        client.settle(client.acquire())
        for _ in range(20):
            cluster.run(0.1)
            assert cluster.available() == [100 - used]


def test_non_waiting_call_does_not_wait_behind_a_moving_queue():
    cluster = Cluster(requests="100/s")
    client = cluster.client()
    client.offer(500)
    cluster.run(3)
    assert client.acquire(timeout=0).result.code == "RATE_LIMITED"
    assert cluster.now < 3.15


def test_cancelled_calls_release_their_tokens_and_their_place():
    cluster = Cluster(tokens="100/day")
    client = cluster.client()
    admitted, waiting = client.acquire(tokens=60), client.start(tokens=60)
    cluster.run(1)
    for call, available in [(waiting, 40), (admitted, 100)]:
        client.state.cancel(call, client.now)
        client.wake()
        cluster.run(0.3)
        assert (cluster.limit().waiters, cluster.available()) == (0, [available])


def test_oversized_calls_fail_together_without_affecting_others():
    cluster = Cluster(tokens="100/day")
    client = cluster.client()
    calls = [client.start(tokens=tokens) for tokens in range(200, 99, -1)]
    cluster.run(0.1)
    assert passed(calls.pop())
    assert {call.result.code for call in calls} == {"COST_EXCEEDS_BURST"}


def test_deleting_the_limit_fails_its_waiters():
    cluster = Cluster(tokens="100/day")
    client = cluster.client()
    _, *waiting = [client.start(tokens=100) for _ in range(4)]
    cluster.run(1)
    cluster.apply(DeleteRateLimit(NAME, ""))
    cluster.run(1.1)
    assert {call.result.code for call in waiting} == {"UNKNOWN_RATE_LIMIT"}
    assert client.state.next_poll(client.now) == math.inf


@pytest.mark.slow
def test_fallback_shares_admit_their_rate_until_the_lease_ends():
    cluster = Cluster(requests="20/s", fallback_percent=20, fallback_clients=2)
    greedy(cluster, 3)
    cluster.run(2)
    cluster.fail_over(320)
    cluster.run(7)
    assert [client.admitted(10, 60) for client in cluster.clients] == [100, 100, 0]
    assert cluster.admitted(302, 322) == 0
    assert cluster.admitted(325) == pytest.approx(4 * 16, abs=8)
    cluster.assert_bound(20, 20)


def test_429_pauses_the_fallback_rate():
    cluster = Cluster(requests="100/s", fallback_percent=80)
    client = cluster.client()
    client.acquire()
    client.connected = False
    client.settle(client.acquire(), outcome=CallOutcome.RATE_LIMITED, retry_after=20)
    assert client.acquire(timeout=0).result.retry_after == pytest.approx(20)
    assert passed(client.acquire())
    assert cluster.now == pytest.approx(21, abs=0.01)


FAULTS = st.tuples(
    st.integers(0, 2),
    st.sampled_from(
        [
            ("connected", False),
            ("loses_replies", True),
            ("reply_delay", 0.9),
            ("reply_delay", 4.9),
            ("reply_delay", 12),
        ]
    ),
    st.sampled_from([0.3, 2, 12]),
)


@pytest.mark.heavy
@settings(max_examples=8)
@given(st.lists(FAULTS, min_size=2, max_size=5), st.sampled_from([0, 30]))
def test_network_faults_never_break_the_bound(faults, fallback_percent):
    cluster = Cluster(requests="40/s", tokens="2000/s", fallback_percent=fallback_percent)
    for tokens in (10, 70, 200):
        client = cluster.client()
        for duration in (0, 0.3, 14):
            client.loop(tokens, duration)
    for index, (fault, value), seconds in faults:
        cluster.run(0.7)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(cluster.clients[index], fault, value)
            cluster.run(seconds)
    cluster.run(16)
    assert all(client.admitted(cluster.now - 4) for client in cluster.clients)
    cluster.assert_bound(40, 40)
    cluster.assert_bound(2000, 2000, dimension=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rate", "burst", "clients", "duration"),
    [(1, 1, 1, 0.5), (10, 1, 1, 0), (10, 1, 1, 0.05), (10, 1, 8, 0.3), (100, 10, 1, 0)],
)
def test_small_burst_gets_close_to_the_rate(rate, burst, clients, duration):
    cluster = Cluster(requests=f"{rate}/s", burst={"requests": burst})
    greedy(cluster, clients, duration=duration)
    cluster.run(13)
    assert cluster.admitted(3) >= 0.95 * rate * 10
    cluster.assert_bound(rate, burst)


@pytest.mark.slow
def test_token_requests_stay_bounded_however_small_the_burst():
    cluster = Cluster(requests="100000/s", burst={"requests": 1})
    greedy(cluster, 1)
    cluster.run(6)
    assert sum(time > 5 for time in cluster.clients[0].request_times) <= 102


@pytest.mark.parametrize("timeout", [None, 600])
def test_long_outage_fails_calls_whatever_their_timeout(timeout):
    cluster = Cluster(requests="10/s")
    client = cluster.client()
    cluster.has_quorum = False
    for fails_at in (10, 11):
        assert isinstance(client.acquire(timeout=timeout).result, Unavailable)
        assert cluster.now == pytest.approx(fails_at, abs=0.01)
    cluster.has_quorum = True
    cluster.run(60)
    call = client.start(timeout=timeout)
    cluster.fail_over(3)
    cluster.run(2)
    assert passed(call), "a later election is a new outage"
