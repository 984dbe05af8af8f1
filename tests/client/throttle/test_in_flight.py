"""Calls in flight: concurrency slots, prepaid estimates and the provider's own count."""

import pytest

from raftalloc import CallOutcome
from raftalloc.core.invariants import check
from raftalloc.core.model.rules import RULES, RULES_2
from tests.client.throttle.harness import Cluster, passed


def most_at_once(cluster, duration):
    starts = [time for client in cluster.clients for time, _ in client.calls]
    return max(sum(other <= time < other + duration for other in starts) for time in starts)


@pytest.mark.slow
@pytest.mark.parametrize(("clients", "tasks", "duration"), [(12, 1, 1), (1, 12, 0.2), (3, 4, 25)])
def test_slots_stay_busy_and_are_never_exceeded(clients, tasks, duration):
    cluster = Cluster(concurrency=4)
    for client in [cluster.client() for _ in range(clients)] * tasks:
        client.loop(duration=duration)
    cluster.run(30 * duration)
    assert most_at_once(cluster, duration) == 4
    assert min(client.admitted() for client in cluster.clients) >= 0.85 * 120 / clients
    assert check(cluster.state) == []


def test_a_dead_callers_slot_expires():
    cluster = Cluster(concurrency=1, requests="1000/s")
    dead = cluster.client()
    dead.acquire()
    call = cluster.client().start(timeout=100)
    cluster.run(30)
    assert (call.result, cluster.limit().in_flight) == (None, 1)
    dead.crash()
    cluster.run(10.5)
    assert passed(call)


@pytest.mark.parametrize("seconds", [1, 30])
def test_a_running_call_keeps_its_slot_through_an_outage(seconds):
    cluster = Cluster(concurrency=1)
    cluster.client().acquire()
    cluster.fail_over(seconds)
    call = cluster.client().start()
    cluster.run(30)
    assert call.result is None


def test_a_call_for_more_slots_than_exist_is_rejected():
    assert Cluster(concurrency=2).client().acquire(requests=3).result.code == "COST_EXCEEDS_BURST"


@pytest.mark.slow
def test_prepaid_calls_do_not_stop_the_refill():
    cluster = Cluster(tokens="10000/5s")
    client = cluster.client()
    for _ in range(200):
        client.start(
            tokens=1000,
            prepaid=True,
            then=lambda call: cluster.after(15, lambda: client.settle(call)),
        )
    cluster.run(60)
    assert 128 <= cluster.admitted() <= 130
    cluster.assert_bound(2000, 10_000, dimension=1)


@pytest.mark.parametrize("rules", [each for each in RULES if each >= RULES_2])
@pytest.mark.parametrize(("used", "left"), [(50, 49_950), (None, 0), (70_000, -20_000)])
def test_a_prepaid_estimate_is_capped_and_then_corrected(rules, used, left):
    cluster = Cluster(tokens="50000/min", frozen=True, rules=rules)
    client = cluster.client()
    call = client.acquire(tokens=60_050, prepaid=True)
    cluster.run(5)
    cluster.fail_over(0)
    assert cluster.available() == [0]
    client.settle(call, tokens=used)
    cluster.run(2)
    assert cluster.available() == [left]
    assert client.acquire(tokens=60_050).result.code == "COST_EXCEEDS_BURST"


def test_a_dead_callers_prepaid_estimate_is_charged_once():
    cluster = Cluster(tokens="1000/day")
    client = cluster.client()
    client.acquire(tokens=400, prepaid=True)
    cluster.run(5)
    client.crash()
    cluster.run(15)
    assert cluster.available() == [600]
    assert check(cluster.state) == []


@pytest.mark.parametrize(("remaining", "left"), [(0, 100), (1000, 1100), (9000, 5900)])
def test_the_providers_count_lowers_the_level_allowing_for_its_age(remaining, left):
    cluster = Cluster(tokens=["6000/min", "50000/day"], frozen=True)
    client = cluster.client()
    call = client.acquire(tokens=100)
    cluster.run(1)
    client.state.report_remaining({"tokens": remaining}, client.now - 1)
    client.settle(call)
    client.wake()
    cluster.run(2)
    assert cluster.available() == [left, 49_900]


@pytest.mark.parametrize("duration", [3, 4.1, 4.8, 6, 8.5])
def test_a_slow_first_call_that_succeeds_closes_the_breaker_of_an_impatient_caller(duration):
    cluster = Cluster(requests="6000/min")
    impatient, patient = cluster.client(), cluster.client()
    slow = patient.acquire(tokens=100)
    for call in [impatient.acquire() for _ in range(21)]:
        impatient.settle(call, outcome=CallOutcome.FAILURE)
    patient.reply_delay = 0.2  # At 4.1 s, the reply to the hold's renewal is on its way.
    cluster.run(duration - cluster.now)
    patient.settle(slow)
    assert passed(patient.acquire(tokens=100))
    assert passed(cluster.client().acquire())
    assert impatient.acquire().result.code == "CIRCUIT_OPEN"
