"""Real limiters wait for a budget that covers five running calls."""

import pytest

from raftalloc import Priority
from tests.client.throttle.harness import Cluster, passed
from tests.core.support.budgets import set_quota


@pytest.mark.parametrize("limiters", [1, 4])
def test_high_priority_calls_pass_a_backlog(limiters):
    cluster = Cluster(requests="1000/s")
    cluster.apply(set_quota("risk", budgets={"tokens": "5500/day"}))
    order = []

    def send(priority, calls):
        def run(call):
            order.append(priority)
            cluster.after(3, lambda: client.settle(call, tokens=1))

        client = cluster.client(priority)
        client.state.caller.agent_type = "risk"
        for _ in range(calls):
            client.start(tokens=1_000, then=run)

    for priority, calls in (Priority.LOW, 40), (Priority.HIGH, 4):
        for _ in range(limiters):
            send(priority, calls // limiters)
        cluster.run(1)
    cluster.run(45)
    assert order == [Priority.LOW] * 5 + [Priority.HIGH] * 4 + [Priority.LOW] * 35


def contend(*priorities):
    cluster = Cluster(requests="1000/s")
    cluster.apply(set_quota("risk", budgets={"tokens": "5500/day"}))
    for priority in priorities:
        cluster.client(priority).state.caller.agent_type = "risk"
    return cluster, *cluster.clients


@pytest.mark.parametrize("delay", [1, 1.1])
def test_a_waiter_starts_as_soon_as_a_hold_is_released(delay):
    cluster, first, second = contend(Priority.LOW, Priority.LOW)
    running = first.acquire(tokens=3_000)
    waiting = second.start(tokens=3_000)
    cluster.run(delay)
    first.settle(running, tokens=1)
    first.state.flush(first.now)
    first.wake()
    cluster.run(0.02)
    assert passed(waiting)


def test_a_cancelled_call_stops_delaying_lower_priorities():
    cluster, first, high, low = contend(Priority.LOW, Priority.HIGH, Priority.LOW)
    first.acquire(tokens=3_000)
    cancelled = high.start(tokens=3_000)
    small = low.start(tokens=10)
    cluster.run(1)
    assert not passed(small)
    high.state.cancel(cancelled, high.now)
    high.wake()
    cluster.run(0.1)
    assert passed(small)
