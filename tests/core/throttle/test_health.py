"""The breaker, pauses, AIMD and billing blocks."""

import pytest

from raftalloc.core.model import throttle
from raftalloc.core.model.throttle import (
    HOLD_MS,
    AdaptivePolicy,
    BreakerPolicy,
    Feedback,
    ResumeProvider,
    SettlePermit,
    Throttled,
)
from raftalloc.core.model.throttle_events import BreakerChanged, RateAdapted
from tests.core.throttle.harness import DAY, MINUTE, NAME, SECOND, Cluster, Holder, cost, rate


def half_open():
    cluster = Cluster(rate(100), breaker=BreakerPolicy(open_ms=5 * SECOND))
    assert Holder(cluster).report(failures=19).reason == ""
    assert Holder(cluster).report(failures=1).reason == "BREAKER_OPEN"
    cluster.restart()
    assert cluster.why() == Throttled("BREAKER_OPEN", 5 * SECOND)
    cluster.advance(5 * SECOND)
    holders = [Holder(cluster) for _ in range(8)]
    grants = [holder.draw(need=cost(1), want=cost(9)).granted for holder in holders]
    assert grants == [cost(1)] * 2 + [()] * 6
    return cluster, holders


def test_probes_close_the_breaker_and_a_dead_prober_is_replaced():
    cluster, (first, _dead, third, *_) = half_open()
    assert not first.draw(need=cost(1), probe=throttle.PROBE_RUNNING).granted
    first.draw(probe=throttle.PROBE_SUCCEEDED)
    assert not third.draw(need=cost(1), probe=throttle.PROBE_SUCCEEDED).granted
    cluster.advance(HOLD_MS)
    assert cluster.admits(permit="p")
    cluster.submit(SettlePermit(NAME, "p", feedback=Feedback(successes=1)))
    assert [e.state for e in cluster.events(BreakerChanged)] == ["open", "half_open", "closed"]
    cluster.assert_replays()


def test_a_failed_probe_reopens_the_breaker():
    cluster, (first, second, *_) = half_open()
    first.draw(probe=throttle.PROBE_FAILED)
    second.draw(probe=throttle.PROBE_SUCCEEDED)
    assert cluster.why() == Throttled("BREAKER_OPEN", 5 * SECOND)


@pytest.mark.parametrize(("gap_ms", "reason"), [(40 * SECOND, "BREAKER_OPEN"), (MINUTE, "")])
def test_failures_leave_the_window(gap_ms, reason):
    cluster = Cluster(rate(100))
    Holder(cluster).report(failures=19)
    cluster.advance(gap_ms)
    assert Holder(cluster).report(failures=1).reason == reason


def test_simultaneous_429s_cut_the_rate_once_and_it_recovers():
    cluster = Cluster(rate(600, MINUTE))
    for _ in range(20):
        Holder(cluster).report(rate_limited=1, retry_after_ms=5 * SECOND)
    assert cluster.why() == Throttled("PAUSED", 5 * SECOND)
    cluster.advance(5 * SECOND)
    assert cluster.exhaust() == 25
    cluster.advance(MINUTE)
    changes = [(event.percent, event.cause) for event in cluster.events(RateAdapted)]
    assert changes == [(50, "RATE_LIMITED"), *((n, "RECOVERY") for n in range(60, 101, 10))]


def test_the_rate_stays_within_the_configured_bounds():
    cluster = Cluster(rate(100), adaptive=AdaptivePolicy(min_percent=20))
    for _ in range(4):
        Holder(cluster).report(rate_limited=1)
        cluster.advance(2 * SECOND)
    cluster.set(rate(100), adaptive=AdaptivePolicy(disabled=True))
    assert Holder(cluster).report(rate_limited=1).reason == "PAUSED"
    assert [event.percent for event in cluster.events(RateAdapted)] == [50, 25, 20, 20, 100]


def test_a_billing_error_blocks_until_an_operator_resumes():
    cluster = Cluster(rate(100))
    Holder(cluster).report(billing_error="insufficient_quota")
    cluster.delete()
    cluster.advance(DAY)
    cluster.set(rate(100))
    assert cluster.why() == Throttled("BILLING")
    cluster.submit(ResumeProvider(NAME))
    assert cluster.why() is None


def test_probes_that_outlast_their_permits_still_close_the_breaker():
    cluster = Cluster(rate(100))
    Holder(cluster).report(failures=20)
    cluster.advance(BreakerPolicy().open_ms)
    assert [cluster.admits(permit=permit) for permit in "pqr"] == [True, True, False]
    cluster.advance(2 * HOLD_MS)
    for permit, breaker in (("p", "half_open"), ("p", "half_open"), ("q", "closed")):
        cluster.submit(SettlePermit(NAME, permit, feedback=Feedback(successes=1)))
        assert cluster.state.throttle.provider(NAME).health.breaker == breaker
