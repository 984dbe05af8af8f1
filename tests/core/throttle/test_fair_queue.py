"""Priority and max-min fairness among polling clients."""

import pytest

from raftalloc.core.model.commands import CRITICAL, HIGH, LOW
from raftalloc.core.throttle import fair_queue
from tests.core.throttle.harness import DAY, NAME, SECOND, Cluster, Holder, caller, cost, rate


class Load(Holder):
    """Offers `per_second` requests in calls of `size`, and polls every `poll_ms`."""

    def __init__(self, cluster, per_second, *, size=1, poll_ms=250, who=None):
        super().__init__(cluster, who)
        self.per_second, self.size, self.poll_ms = per_second, size, poll_ms
        self.backlog = self.spent = self.admitted = 0

    def poll(self):
        self.backlog += self.per_second * self.poll_ms / SECOND
        want = cost(int(self.backlog))
        record = self.draw(used=cost(self.spent), need=cost(self.size), want=want, wait=True)
        self.spent = dict(record.granted).get("requests", 0) // self.size * self.size
        self.backlog -= self.spent
        self.admitted += self.spent


def measure(cluster, loads, seconds):
    before = [load.admitted for load in loads]
    for _ in range(seconds * 20):
        cluster.advance(50)
        for position, load in enumerate(loads):
            if (cluster.now_ms + 50 * position) % load.poll_ms == 0:
                load.poll()
    return [(load.admitted - start) / seconds for load, start in zip(loads, before, strict=True)]


def steady_rates(cluster, *loads):
    measure(cluster, loads, 5)
    return measure(cluster, loads, 30)


@pytest.fixture
def cluster():
    return Cluster(rate(120, burst=240))


def test_shares_are_max_min_fair_and_a_large_call_gets_through(cluster):
    loads = [Load(cluster, demand) for demand in (1_000, 50, 10)]
    assert steady_rates(cluster, *loads) == pytest.approx([60, 50, 10], rel=0.05)
    large = Load(cluster, 0, size=200)
    measure(cluster, [*loads, large], 10)
    assert large.admitted >= 200


@pytest.mark.parametrize("options", [{"poll_ms": 50}, {"size": 50}])
def test_fast_polling_and_large_calls_gain_nothing(cluster, options):
    rates = steady_rates(cluster, Load(cluster, 500, **options), Load(cluster, 500))
    assert rates == pytest.approx([60, 60], rel=0.1)


def test_higher_priority_goes_first_and_lower_gets_the_rest(cluster):
    low = Load(cluster, 500, poll_ms=50, who=caller("l", priority=LOW))
    high = Load(cluster, 100, who=caller("h", priority=HIGH))
    assert steady_rates(cluster, low, high) == pytest.approx([20, 100], rel=0.1)
    high.per_second = 500
    assert steady_rates(cluster, low, high) == pytest.approx([0, 120], abs=2)


def test_a_waiter_blocked_by_its_own_limit_blocks_no_one(cluster):
    cluster.set(rate(200, DAY), scope="agent:capped")
    capped = caller("capped", priority=CRITICAL)
    assert cluster.admits(200, who=capped)
    assert not cluster.admits(200, who=capped, wait=True)
    assert cluster.exhaust() == 40


def test_an_abandoned_place_lapses(cluster):
    cluster.acquire(240)
    cluster.acquire(240, wait=True)
    cluster.advance(2 * SECOND)
    assert cluster.why().reason == "QUEUED"
    cluster.advance(SECOND)
    assert cluster.why() is None


def test_parallel_calls_do_not_multiply_an_agents_share(cluster):
    cluster.acquire(240)
    for _ in range(20):
        cluster.acquire(12, who=caller("many"), wait=True)
    options = {"who": caller("one"), "permit": "p", "wait": True}
    cluster.acquire(12, **options)
    cluster.advance(200)
    assert cluster.admits(12, **options)


def test_a_full_line_still_has_room_for_another_priority(cluster, monkeypatch):
    monkeypatch.setattr(fair_queue, "CLAIMS_MAX", 2)
    cluster.acquire(240)
    for priority in (LOW, LOW, LOW, HIGH):
        cluster.acquire(who=caller(priority=priority), wait=True)
    waiters = cluster.state.throttle.provider(NAME).waiters(cluster.now_ms)
    assert [each.rank for each in waiters] == [LOW, LOW, HIGH]
