"""The token requests that a response waits for, and the bound on those that it does not."""

from unittest import mock

import pytest

from raftalloc.api.v1.throttle_pb2 import Bill, BudgetBalance, CallPricing, ThrottleCaller
from raftalloc.client.throttle import reports
from raftalloc.client.throttle.bill import of_usage
from raftalloc.client.throttle.driver import Driver
from raftalloc.client.throttle.meter import Meter
from raftalloc.client.throttle.reports import Reports, size_of
from raftalloc.client.throttle.state import LimiterState
from raftalloc.client.throttle.usage import TokenUsage
from raftalloc.client.throttle.waiters import WaitQueue
from tests.client.throttle.harness import Cluster

CALLS = 100
WRITE_S = 0.002


def run_loop(duration, *, waits):
    """Make one call after another. Return the time that this takes, and its token requests."""
    cluster = Cluster(requests="1000/s", tokens="100000000/min")
    client = cluster.client()
    client.reply_delay = WRITE_S
    for _ in range(CALLS):
        call = client.acquire(tokens=100)
        cluster.run(duration)
        client.settle(call, tokens=80)
        if waits:
            sequence = client.state.next_sequence
            client.state.report_now()
            client.wake()
            while client.state.token_requests_ended < sequence:
                cluster.step()
    return cluster.now, len(client.request_times)


@pytest.mark.parametrize("duration", [0.005, 0.05, 0.3, 2, 10])
def test_waiting_for_a_report_adds_one_write_to_a_call(duration):
    seconds, requests = run_loop(duration, waits=False)
    seconds_with_waits, requests_with_waits = run_loop(duration, waits=True)
    assert requests_with_waits <= requests + CALLS
    assert seconds_with_waits <= seconds + 1.1 * CALLS * WRITE_S


@pytest.fixture
def limiters(monkeypatch):
    monkeypatch.setattr(reports, "_shared_sizes", {})
    return [Reports(), Reports()]


def test_limiters_of_a_process_share_one_bound(limiters):
    shared = [each.share(1, 0.5) for _ in range(11) for each in limiters]
    assert shared == [True] * 20 + [False] * 2


def test_only_a_confirmed_report_frees_its_part_of_the_bound(limiters):
    first, second = limiters
    assert first.share(1, 6)
    assert first.share(2, 4)
    first.give_up()
    assert not second.share(1, 1)
    first.confirm(1)
    assert [second.share(1, 6), second.share(1, 1)] == [True, False]


def test_collected_limiter_frees_its_part_of_the_bound(limiters):
    assert limiters.pop().share(1, 10)
    assert limiters[0].share(1, 10)


THREE_PER_MILLION = Bill(input_tokens=3_000_000)
TOKEN_BUDGET = BudgetBalance(left=500_000_000, weights=Bill(input_tokens=1_000))


@pytest.mark.parametrize(
    ("pricing", "estimate", "size"),
    [
        (CallPricing(prices=THREE_PER_MILLION), 0, 0.3),
        (CallPricing(prices=THREE_PER_MILLION), 3_000, 0.3),
        (CallPricing(prices=THREE_PER_MILLION), 4_000, 1),
        (CallPricing(prices=THREE_PER_MILLION, balances=[TOKEN_BUDGET]), 0, 2),
        (CallPricing(), 0, 0.1),
    ],
)
def test_size_of_a_thousand_tokens(pricing, estimate, size):
    bill, held = (of_usage(1, TokenUsage(input=each)) for each in (1_000, estimate))
    assert size_of(bill, held, pricing) == pytest.approx(size)


@pytest.mark.usefixtures("limiters")
def test_stock_is_not_billed_after_a_cheap_call():
    state = LimiterState(ThrottleCaller(name="llm"), "holder", outage_timeout=0)
    driver = Driver(state, mock.Mock(), mock.Mock(is_closed=lambda: False))
    cheap, dear = (of_usage(1, TokenUsage(input=each)) for each in (10, 300_000))
    meter = state.meter
    meter.pricing = CallPricing(prices=THREE_PER_MILLION)
    meter.admitted, meter.ceiling, meter.start = cheap, 6 * cheap, dear
    meter.settle(cheap, cheap, False)
    assert driver.report(cheap, cheap) is None
    reading = meter.read(None, WaitQueue(), kept_calls=5, wanted_calls=5)
    assert reading.keep.input_tokens == 50
    assert (reading.accrued, reading.start) == (Bill(requests=5), Bill(requests=1))


def test_calls_requested_ahead_add_nothing_to_the_bill_of_a_waiting_call():
    meter = Meter("")
    meter.reports_first = True
    meter.start = bill = of_usage(1, TokenUsage(input=300_000))
    head = mock.Mock(bill=bill, least=bill)
    reading = meter.read(head, mock.Mock(bill=bill, slack=0), kept_calls=0, wanted_calls=10)
    assert reading.want.input_tokens == 3_000_000
    assert reading.start == Bill(requests=1, input_tokens=30_000)
