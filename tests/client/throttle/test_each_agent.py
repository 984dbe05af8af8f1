"""Limiters under a limit for each agent, in virtual time."""

import pytest

from tests.client.throttle.harness import Cluster

RATE = BURST = 10
SECONDS = 12


def peak_excess(client):
    """Return the maximum of `calls - RATE * W` over all intervals."""
    excess = peak = previous = 0
    for time, _ in client.calls:
        excess = max(0, excess - RATE * (time - previous)) + 1
        peak, previous = max(peak, excess), time
    return peak


def test_agents_keep_their_rates_beside_a_flood_and_through_a_failover():
    cluster = Cluster(requests=f"{RATE}/s", each_agent=True)
    flooder, *_ = agents = [cluster.client() for _ in range(4)]
    for agent in agents + [flooder] * 200:
        agent.loop()
    cluster.run(SECONDS / 2)
    cluster.fail_over(0.5)
    cluster.run(SECONDS / 2)
    assert min(agent.admitted() for agent in agents) >= 0.9 * (BURST + RATE * cluster.now)
    assert max(map(peak_excess, agents)) <= BURST + RATE / 1000


@pytest.mark.parametrize("round_trip", [0.1, 0.245, 0.4])
def test_one_call_after_another_gets_the_rate_from_a_slow_cluster(round_trip):
    cluster = Cluster(requests=f"{RATE}/s", each_agent=True)
    agent = cluster.client()
    agent.reply_delay = round_trip
    agent.loop(duration=0.02)
    cluster.run(SECONDS)
    assert agent.admitted() >= 0.9 * RATE * SECONDS
