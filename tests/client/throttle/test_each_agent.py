"""Limiters under a limit for each agent, in virtual time."""

import pytest

from raftalloc.core import machine
from raftalloc.core.model.accounting.billing import CallsBilled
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


@pytest.fixture
def count_billed(monkeypatch):
    """Return a function that counts the requests billed so far."""
    bills, apply = [], machine.apply

    def record(*args):
        result = apply(*args)
        bills.extend(each.event for each in result.events if isinstance(each.event, CallsBilled))
        return result

    def total(field):
        return sum(dict(getattr(each, field)).get("requests", 0) for each in bills)

    monkeypatch.setattr(machine, "apply", record)
    return lambda: total("reported") + total("estimated") - total("withdrawn")


@pytest.mark.parametrize("replies_received", range(5))
@pytest.mark.parametrize("call_seconds", [0, 600])
def test_call_is_billed_once_whichever_reply_is_lost(count_billed, replies_received, call_seconds):
    cluster = Cluster(requests=f"{RATE}/s", each_agent=True)
    agent = cluster.client()
    call = agent.acquire()
    cluster.run(call_seconds)
    agent.settle(call)
    last = len(agent.request_times) + replies_received
    draw = cluster.draw

    def draw_then_disconnect(request):
        if len(agent.request_times) > last:
            agent.loses_replies, agent.connected = True, False
        return draw(request)

    cluster.draw = draw_then_disconnect
    cluster.run(900)
    cluster.draw, agent.loses_replies, agent.connected = draw, False, True
    agent.settle(agent.acquire())
    cluster.run(60)
    cluster.limit()  # Fires the timers.

    assert count_billed() == 2
    assert not (cluster.state.meters.active)
    assert not (cluster.state.meters.retired)
