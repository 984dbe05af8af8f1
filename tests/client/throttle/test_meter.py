"""Real limiters spend budgets in the real core, on a virtual clock and network."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.api.v1 import throttle_pb2
from raftalloc.client.throttle import bill as bills
from raftalloc.client.throttle.pricing.billable import Counts
from raftalloc.client.throttle.pricing.calls import PricedUsage
from raftalloc.client.throttle.usage import TokenUsage
from raftalloc.client.throttle.waiters import WaitQueue
from raftalloc.core.invariants import check
from raftalloc.core.model.commands import Tick
from raftalloc.core.state.throttle import meters
from tests.client.throttle.harness import Cluster, passed
from tests.core.support.budgets import set_quota, spent

counts = st.lists(st.integers(0, 3) | st.integers(0, 1 << 60), min_size=13, max_size=13)


@pytest.mark.slow
@given(counts, counts)
def test_packed_bills_behave_like_lists(a, b):
    pairs, x, y = list(zip(a, b, strict=True)), bills.pack(a), bills.pack(b)
    assert bills.fits(x, y) == all(i <= j for i, j in pairs)
    assert bills.unpack(bills.excess(x, y)) == [max(0, i - j) for i, j in pairs]
    assert bills.count_tokens(x) == sum(a[1:-1])


@pytest.mark.parametrize(
    ("estimate", "given", "billed", "is_estimated"),
    [
        ((900, 0, 0), (70, None, None), (70, 0, 0), False),
        ((900, 0, 0), (None, 50, 20), (0, 50, 20), False),
        ((900, 0, 0), (None, None, None), (900, 0, 0), True),
        ((0, 0, 0), (None, None, None), (0, 0, 0), False),
        ((0, 90, 0), (None, 50, None), (0, 50, 0), False),
        ((900, 50, 850), (None, None, 20), (0, 50, 20), True),
        ((900, 50, 850), (70, None, None), (0, 50, 20), True),
        ((900, 50, 850), (70, None, 30), (0, 40, 30), False),
    ],
)
def test_counts_are_completed_from_the_estimate(estimate, given, billed, is_estimated):
    found = bills.of_counts(bills.of_cost((1, *estimate)), *given)
    assert found == (bills.of_cost((1, *billed)), is_estimated)


def budgeted(tokens, **limit):
    cluster = Cluster(requests="100000/s", **limit)
    cluster.apply(set_quota("agent", budgets={"tokens": f"{tokens}/day"}))
    return cluster


def total(cluster):
    cluster.apply(Tick())
    assert check(cluster.state) == []
    return spent(cluster.state, "agent")[0]


@pytest.mark.slow
def test_twenty_limiters_spend_the_whole_budget_through_three_outages():
    cluster = budgeted(100_000, fallback_percent=50)
    for _ in range(20):
        cluster.client().loop(tokens=100, duration=0.1)
    for seconds in (0.5, 15, 2):
        cluster.run(1)
        cluster.fail_over(seconds)
    assert cluster.admitted() < 1000
    cluster.run(7)
    assert (cluster.admitted(), total(cluster)) == (1000, 100_000)


def test_budget_adds_no_token_requests():
    results = []
    for cluster in (Cluster(requests="100000/s"), budgeted(10**9)):
        cluster.client().loop(tokens=100, duration=0.002)
        cluster.run(3)
        results.append((cluster.clients[0].request_times, cluster.admitted()))
    assert results[0] == results[1]


def test_loop_of_underestimates_overshoots_by_at_most_one_call():
    cluster = budgeted(100_000)
    client = cluster.client()
    while passed(call := client.acquire(tokens=1)):
        client.settle(call, tokens=3000)
    assert (call.result.code, total(cluster)) == ("BUDGET_EXCEEDED", 102_000)


def test_call_waits_for_a_hold_but_not_for_a_spent_budget():
    cluster = budgeted(1000)
    first, second = cluster.client(), cluster.client()
    running = first.acquire(tokens=900)
    large, small = second.start(tokens=800), second.start(tokens=200)
    cluster.run(30)
    assert large.result is small.result is None
    first.settle(running, tokens=300)
    cluster.run(3)
    assert large.result.code == "BUDGET_EXCEEDED"
    assert passed(small)


@pytest.mark.parametrize(("retired_max", "expected"), [(10, 350), (0, 1250)])
def test_expired_hold_is_charged_and_then_corrected(monkeypatch, retired_max, expected):
    monkeypatch.setattr(meters, "RETIRED_MAX", retired_max)
    cluster = budgeted(10_000)
    client = cluster.client()
    client.settle(client.acquire(tokens=50))
    call = client.acquire(tokens=900)
    cluster.run(2)
    client.connected = False
    client.settle(call, tokens=300)
    cluster.run(60)
    assert total(cluster) == 950
    client.connected = True
    cluster.run(10)
    assert total(cluster) == expected


def test_report_whose_reply_was_lost_counts_once():
    cluster = budgeted(10_000)
    client = cluster.client()
    call = client.acquire(tokens=900)
    client.loses_replies = True
    client.settle(call, tokens=300)
    cluster.run(3)
    client.loses_replies = False
    cluster.fail_over(60)
    cluster.run(10)
    assert total(cluster) == 300


COUNTS = {"input": 2, "output": 3, "cache_read": 4, "cache_write": 5, "cache_write_1h": 6}


@pytest.mark.parametrize(("kind", "prefix"), [(TokenUsage, ""), (PricedUsage, "costed_")])
def test_usage_is_packed_into_the_fields_of_its_name(kind, prefix):
    bill = bills.of_usage(1, kind(**COUNTS, cost_nanos=7))
    tokens = {f"{prefix}{name}_tokens": count for name, count in COUNTS.items()}
    expected = throttle_pb2.Bill(requests=1, cost_nanos=7 if prefix else 0, **tokens)
    assert bills.to_proto(bill) == expected


def test_tokens_with_an_own_price_are_packed_into_the_plain_fields():
    bill = bills.of_usage(1, PricedUsage(2, 3, 4, cost_nanos=7, own=Counts(0, 0, 4)))
    assert bills.to_proto(bill) == throttle_pb2.Bill(
        requests=1, costed_input_tokens=2, costed_output_tokens=3, cache_read_tokens=4, cost_nanos=7
    )
    assert bills.without_cost(bill) == bills.of_usage(1, TokenUsage(2, 3, 4))


def test_unmetered_call_is_marked_once():
    def billed():
        cluster.run(3)
        (meter,) = (*cluster.state.meters.active.values(), *cluster.state.meters.retired.values())
        return dict(meter.reported_total)

    cluster = Cluster(requests="1000/s")
    client = cluster.client()
    call = client.acquire()
    client.state.meter.unmetered_calls += 1
    client.settle(call)
    assert billed() == {"requests": 1, "unmetered_requests": 1}
    for requests in (2, 3):
        client.settle(client.acquire())
        assert billed() == {"requests": requests, "unmetered_requests": 1}


def test_reading_has_the_confirmed_unmetered_calls_as_the_baseline_of_a_new_meter():
    cluster = Cluster(requests="1000/s")
    client = cluster.client()
    meter = client.state.meter
    for calls in (1, 2):
        call = client.acquire()
        meter.unmetered_calls += 1
        client.settle(call)
        cluster.run(3)
        reading = meter.read(None, WaitQueue(), 0, 0)
        assert reading.confirmed_reported.unmetered_requests == calls
