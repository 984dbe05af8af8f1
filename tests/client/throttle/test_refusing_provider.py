"""Real limiters share a provider that accepts far fewer calls than their limit allows."""

from collections import Counter

import pytest

from raftalloc import CallOutcome, ErrorScope, Priority
from raftalloc.core.model.throttling.throttle import DeleteRateLimit
from tests.client.throttle.harness import NAME, Cluster
from tests.core.support.budgets import set_quota

ACCEPTED_PER_SECOND = 2
LIMITS = {
    "nearly right": {"requests": "600/min"},
    "far too high": {"requests": "10000/min"},
    "concurrency": {"concurrency": 100},
    "the team's": {"requests": "10000/min", "quota": "risk"},
    "only a budget": None,
}


@pytest.mark.parametrize(
    ("limit", "scope"),
    [*((limit, ErrorScope.MODEL) for limit in LIMITS), ("only a budget", ErrorScope.LIMIT)],
)
def test_few_calls_are_refused_and_high_priority_gets_most(limit, scope):
    cluster = Cluster(requests="1/s")
    cluster.apply(DeleteRateLimit(NAME))
    cluster.run(120)
    cluster.apply(set_quota("risk", budgets={"tokens": "1000000/day"}))
    if LIMITS[limit]:
        cluster.set_limit(**LIMITS[limit])
    sent, served = Counter(), Counter()

    def send(client):
        def answer(call):
            second = int(cluster.now)
            sent[second] += 1
            is_accepted = sent[second] <= ACCEPTED_PER_SECOND
            served[client] += is_accepted
            outcome = CallOutcome.SUCCESS if is_accepted else CallOutcome.RATE_LIMITED
            cluster.after(0.1, lambda: finish(call, outcome))

        def finish(call, outcome):
            client.settle(call, outcome=outcome, scope=scope)
            send(client)

        client.start(then=answer)

    for priority in [Priority.LOW] * 15 + [Priority.HIGH] * 5:
        client = cluster.client(priority)
        client.state.caller.agent_type = "risk"
        client.state.caller.model = "large"
        send(client)
    cluster.run(40)
    high = [served[client] for client in cluster.clients[-5:]]
    assert sent.total() - served.total() <= 90
    assert served.total() >= 45
    assert sum(high) > 0.8 * served.total()
    assert min(high) > 0


@pytest.mark.parametrize("scope", [ErrorScope.MODEL, ErrorScope.LIMIT])
def test_one_caller_that_is_always_refused_does_not_starve_the_others(scope):
    def fail(call):
        refused.settle(call, outcome=CallOutcome.RATE_LIMITED, scope=scope)
        cluster.after(3, lambda: refused.start(then=fail))

    cluster = Cluster(requests="10000/min")
    refused, healthy = cluster.client(Priority.HIGH), cluster.client()
    refused.state.caller.model = healthy.state.caller.model = "large"
    refused.start(then=fail)
    healthy.loop(duration=0.25)
    cluster.run(60)
    assert healthy.admitted(start=30) > 60
