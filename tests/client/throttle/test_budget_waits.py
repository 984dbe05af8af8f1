"""Real limiters wait for a budget that covers five running calls."""

import pytest

from raftalloc import Priority
from tests.client.throttle.harness import Cluster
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
