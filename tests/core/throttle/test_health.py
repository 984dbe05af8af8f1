"""The breaker, pauses, AIMD and billing blocks."""

import pytest

from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import (
    HOLD_MS,
    AdaptivePolicy,
    BreakerPolicy,
    Feedback,
    ResumeProvider,
    SettlePermit,
    Throttled,
)
from raftalloc.core.model.throttling.throttle_events import BreakerChanged, RateAdapted
from tests.core.support.harness import DAY, MINUTE, SECOND
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, cost, rate


def half_open():
    harness = ThrottleHarness(rate(100), breaker=BreakerPolicy(open_ms=5 * SECOND))
    assert Holder(harness).report(failures=19).reason == ""
    assert Holder(harness).report(failures=1).reason == "BREAKER_OPEN"
    harness.restart()
    assert harness.why() == Throttled("BREAKER_OPEN", 5 * SECOND)
    harness.advance(5 * SECOND)
    holders = [Holder(harness) for _ in range(8)]
    grants = [holder.request_tokens(need=cost(1), want=cost(9)).granted for holder in holders]
    assert grants == [cost(1)] * 2 + [()] * 6
    return harness, holders


def test_probes_close_the_breaker_and_a_dead_prober_is_replaced():
    harness, (first, _dead, third, *_) = half_open()
    assert not first.request_tokens(need=cost(1), probe=throttle.PROBE_RUNNING).granted
    first.request_tokens(probe=throttle.PROBE_SUCCEEDED)
    assert not third.request_tokens(need=cost(1), probe=throttle.PROBE_SUCCEEDED).granted
    harness.advance(HOLD_MS)
    assert harness.admits(permit="p")
    harness.submit(SettlePermit(NAME, "p", feedback=Feedback(successes=1)))
    assert [e.state for e in harness.events(BreakerChanged)] == ["open", "half_open", "closed"]
    harness.assert_replays()


def test_a_failed_probe_reopens_the_breaker():
    harness, (first, second, *_) = half_open()
    first.request_tokens(probe=throttle.PROBE_FAILED)
    second.request_tokens(probe=throttle.PROBE_SUCCEEDED)
    assert harness.why() == Throttled("BREAKER_OPEN", 5 * SECOND)


@pytest.mark.parametrize(("gap_ms", "reason"), [(40 * SECOND, "BREAKER_OPEN"), (MINUTE, "")])
def test_failures_leave_the_window(gap_ms, reason):
    harness = ThrottleHarness(rate(100))
    Holder(harness).report(failures=19)
    harness.advance(gap_ms)
    assert Holder(harness).report(failures=1).reason == reason


def test_simultaneous_429s_cut_the_rate_once_and_it_recovers():
    harness = ThrottleHarness(rate(600, MINUTE))
    for _ in range(20):
        Holder(harness).report(rate_limited=1, retry_after_ms=5 * SECOND)
    assert harness.why() == Throttled("PAUSED", 5 * SECOND)
    harness.advance(5 * SECOND)
    assert harness.exhaust() == 25
    harness.advance(MINUTE)
    changes = [(event.percent, event.cause) for event in harness.events(RateAdapted)]
    assert changes == [(50, "RATE_LIMITED"), *((n, "RECOVERY") for n in range(60, 101, 10))]


def test_the_rate_stays_within_the_configured_bounds():
    harness = ThrottleHarness(rate(100), adaptive=AdaptivePolicy(min_percent=20))
    for _ in range(4):
        Holder(harness).report(rate_limited=1)
        harness.advance(2 * SECOND)
    harness.set(rate(100), adaptive=AdaptivePolicy(disabled=True))
    assert Holder(harness).report(rate_limited=1).reason == "PAUSED"
    assert [event.percent for event in harness.events(RateAdapted)] == [50, 25, 20, 20, 100]


def test_a_billing_error_outlives_its_limit_and_an_operator_can_lift_it():
    harness = ThrottleHarness(rate(100))
    Holder(harness).report(billing_error="insufficient_quota")
    harness.delete()
    harness.advance(DAY)
    harness.set(rate(100))
    assert harness.exhaust() == 1  # The probe.
    assert harness.why() == Throttled("BILLING")
    harness.submit(ResumeProvider(NAME))
    assert harness.why() is None


def test_probes_that_outlast_their_permits_still_close_the_breaker():
    harness = ThrottleHarness(rate(100))
    Holder(harness).report(failures=20)
    harness.advance(BreakerPolicy().open_ms)
    assert [harness.admits(permit=permit) for permit in "pqr"] == [True, True, False]
    harness.advance(2 * HOLD_MS)
    for permit, breaker in (("p", "half_open"), ("p", "half_open"), ("q", "closed")):
        harness.submit(SettlePermit(NAME, permit, feedback=Feedback(successes=1)))
        assert harness.state.throttle.provider(NAME).health.breaker == breaker
