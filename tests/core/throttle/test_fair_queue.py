"""Priority and max-min fairness among polling clients."""

import pytest

from raftalloc.core.model.commands import CRITICAL, HIGH, LOW
from raftalloc.core.throttle import fair_queue
from tests.core.support.harness import DAY, SECOND
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost, rate


class Load(Holder):
    """Offers `per_second` requests in calls of `size`, and polls every `poll_ms`."""

    def __init__(self, harness, per_second, *, size=1, poll_ms=250, who=None):
        super().__init__(harness, who)
        self.per_second, self.size, self.poll_ms = per_second, size, poll_ms
        self.backlog = self.spent = self.admitted = 0

    def poll(self):
        self.backlog += self.per_second * self.poll_ms / SECOND
        want = cost(int(self.backlog))
        record = self.request_tokens(
            used=cost(self.spent), need=cost(self.size), want=want, wait=True
        )
        self.spent = dict(record.granted).get("requests", 0) // self.size * self.size
        self.backlog -= self.spent
        self.admitted += self.spent


def measure(harness, loads, seconds):
    before = [load.admitted for load in loads]
    for _ in range(seconds * 20):
        harness.advance(50)
        for position, load in enumerate(loads):
            if (harness.now_ms + 50 * position) % load.poll_ms == 0:
                load.poll()
    return [(load.admitted - start) / seconds for load, start in zip(loads, before, strict=True)]


def steady_rates(harness, *loads):
    measure(harness, loads, 5)
    return measure(harness, loads, 30)


@pytest.fixture
def harness():
    return ThrottleHarness(rate(120, burst=240))


@pytest.mark.slow
def test_shares_are_max_min_fair_and_a_large_call_gets_through(harness):
    loads = [Load(harness, demand) for demand in (1_000, 50, 10)]
    assert steady_rates(harness, *loads) == pytest.approx([60, 50, 10], rel=0.05)
    large = Load(harness, 0, size=200)
    measure(harness, [*loads, large], 10)
    assert large.admitted >= 200


@pytest.mark.parametrize("options", [{"poll_ms": 50}, {"size": 50}])
def test_fast_polling_and_large_calls_gain_nothing(harness, options):
    rates = steady_rates(harness, Load(harness, 500, **options), Load(harness, 500))
    assert rates == pytest.approx([60, 60], rel=0.1)


@pytest.mark.slow
def test_higher_priority_goes_first_and_lower_gets_the_rest(harness):
    low = Load(harness, 500, poll_ms=50, who=caller("l", priority=LOW))
    high = Load(harness, 100, who=caller("h", priority=HIGH))
    assert steady_rates(harness, low, high) == pytest.approx([20, 100], rel=0.1)
    high.per_second = 500
    assert steady_rates(harness, low, high) == pytest.approx([0, 120], abs=2)


def test_a_waiter_blocked_by_its_own_limit_blocks_no_one(harness):
    harness.set(rate(200, DAY), scope="agent:capped")
    capped = caller("capped", priority=CRITICAL)
    assert harness.admits(200, who=capped)
    assert not harness.admits(200, who=capped, wait=True)
    assert harness.exhaust() == 40


def test_an_abandoned_place_lapses(harness):
    harness.acquire(240)
    harness.acquire(240, wait=True)
    harness.advance(2 * SECOND)
    assert harness.why().reason == "QUEUED"
    harness.advance(SECOND)
    assert harness.why() is None


def test_parallel_calls_do_not_multiply_an_agents_share(harness):
    harness.acquire(240)
    for _ in range(20):
        harness.acquire(12, who=caller("many"), wait=True)
    options = {"who": caller("one"), "permit": "p", "wait": True}
    harness.acquire(12, **options)
    harness.advance(200)
    assert harness.admits(12, **options)


def test_full_queue_still_accepts_another_priority(harness, monkeypatch):
    monkeypatch.setattr(fair_queue, "EARMARKS_MAX", 2)
    harness.acquire(240)
    for priority in (LOW, LOW, LOW, HIGH):
        harness.acquire(who=caller(priority=priority), wait=True)
    waiters = harness.state.throttle.provider(NAME).waiters(harness.now_ms)
    assert [each.rank for each in waiters] == [LOW, LOW, HIGH]
