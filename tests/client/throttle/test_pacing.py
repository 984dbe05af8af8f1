"""Throughput, fairness and command rate of busy limiters, on a virtual clock."""

import pytest

from tests.client.throttle.harness import Cluster
from tests.marks import campaign

OTHER_COUNTS = campaign(short=(1, 16), long=(1, 2, 3, 16))
pytestmark = [
    pytest.mark.parametrize("tokens", [0, 70]),
    pytest.mark.parametrize(
        "limiters", [4, *(pytest.param(count, marks=pytest.mark.heavy) for count in OTHER_COUNTS)]
    ),
]


def check_sharing(limiters, tokens, rate, burst, round_trip, seconds):
    """`rate` and `burst` count calls. If calls cost tokens, the limit is on those."""
    dimension, cost = ("tokens", tokens) if tokens else ("requests", 1)
    cluster = Cluster(**{dimension: f"{rate * cost}/s"}, burst={dimension: burst * cost})
    for _ in range(limiters):
        client = cluster.client()
        client.reply_delay = round_trip
        client.loop(tokens)
    cluster.run(1 + seconds)
    shares = [client.admitted(1) for client in cluster.clients]
    assert sum(shares) >= 0.9 * rate * seconds
    assert shares == pytest.approx([rate * seconds / limiters] * limiters, rel=0.15)
    cluster.assert_bound(rate * cost, burst * cost, dimension=1 if tokens else 0)
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rate", "burst", "round_trip"),
    [(100, 10, 0.002), (100, 10, 0.025), (100, 2, 0.002), (500, 25, 0.002)],
)
def test_small_burst_yields_the_rate_in_fair_shares(limiters, tokens, rate, burst, round_trip):
    check_sharing(limiters, tokens, rate, burst, round_trip, seconds=3)


@pytest.mark.slow
def test_burst_of_one_second_takes_at_most_ten_token_requests_per_second(limiters, tokens):
    cluster = check_sharing(limiters, tokens, 100, 100, 0.002, seconds=15)
    for client in cluster.clients:
        assert (
            min(
                b - a for a, b in zip(client.request_times, client.request_times[10:], strict=False)
            )
            > 0.999
        )
