"""React to a provider's responses: circuit breaker, pause, AIMD and billing block."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftalloc.core.model import throttle
from raftalloc.core.model.throttle import CLOSED, HALF_OPEN, OPEN, Feedback, Throttled
from raftalloc.core.model.throttle_events import (
    BreakerChanged,
    CallsReported,
    HealthEvent,
    ProviderBlocked,
    ProviderPaused,
    ProviderResumed,
    RateAdapted,
)
from raftalloc.core.state.throttle import Provider

PAUSE_MS_DEFAULT: Final = 1_000
PAUSE_MS_MAX: Final = 3_600_000
PROBE_POLL_MS: Final = 500


def check(provider: Provider, holder: str, now_ms: int, *, may_probe: bool) -> Throttled | None:
    """Return the reason that the provider takes no call from this holder, if any."""
    health = provider.health
    if health.billing_error:
        return Throttled(throttle.BILLING)
    if health.breaker == OPEN:
        until_ms = max(health.open_until_ms, health.paused_until_ms)
        return Throttled(throttle.BREAKER_OPEN, max(1, until_ms - now_ms))
    if health.paused_until_ms > now_ms:
        return Throttled(throttle.PAUSED, health.paused_until_ms - now_ms)
    if health.breaker == HALF_OPEN:
        probes = health.counts.calls + sum(other != holder for other in health.probers)
        if not may_probe or probes >= provider.spec().breaker.probes:
            return Throttled(throttle.BREAKER_OPEN, PROBE_POLL_MS)
    return None


def report(
    provider: Provider, feedback: Feedback, principal: str, now_ms: int
) -> Iterator[HealthEvent]:
    """Apply the outcomes of calls. Unless the breaker is closed, it counts only probes."""
    if feedback.billing_error and not provider.health.billing_error:
        yield ProviderBlocked(provider.name, feedback.billing_error, principal)
    if feedback.rate_limited or feedback.retry_after_ms:
        yield from _back_off(provider, feedback, principal, now_ms)
    policy = provider.spec().breaker
    is_counting = provider.health.breaker == CLOSED and not policy.disabled
    if is_counting and (feedback.successes or feedback.failures):
        yield CallsReported(provider.name, feedback.successes, feedback.failures)
        counts = provider.health.counts
        calls = counts.calls + counts.earlier_calls
        failures = counts.failures + counts.earlier_failures
        if calls >= policy.minimum_calls and failures * 100 >= calls * policy.failure_percent:
            yield BreakerChanged(provider.name, OPEN, "FAILURES", now_ms + policy.open_ms)


def report_probe(provider: Provider, holder: str, probe: int, now_ms: int) -> Iterator[HealthEvent]:
    """Apply a probe's result, unless the breaker has changed state since it was granted."""
    if holder not in provider.health.probers:
        return
    policy = provider.spec().breaker
    if probe == throttle.PROBE_FAILED:
        yield BreakerChanged(provider.name, OPEN, "PROBE_FAILED", now_ms + policy.open_ms)
    elif probe == throttle.PROBE_SUCCEEDED:
        yield from count_probe_success(provider)


def count_probe_success(provider: Provider) -> Iterator[HealthEvent]:
    if provider.health.breaker == HALF_OPEN:
        yield CallsReported(provider.name, 1)
        if provider.health.counts.calls >= provider.spec().breaker.probes:
            yield BreakerChanged(provider.name, CLOSED, "PROBES_SUCCEEDED")


def on_deadline(provider: Provider, now_ms: int) -> HealthEvent:
    """Start probing an open breaker, or take one additive step toward the full rate."""
    if 0 < provider.health.open_until_ms <= now_ms:
        return BreakerChanged(provider.name, HALF_OPEN, "TIMEOUT")
    percent = provider.health.percent + provider.spec().adaptive.increase_percent
    return _adapt(provider, min(100, percent), "RECOVERY", now_ms)


def on_policy_changed(provider: Provider, now_ms: int) -> Iterator[HealthEvent]:
    """Bring the breaker and the rate within a new configuration."""
    spec, health = provider.spec(), provider.health
    probes_done = health.breaker == HALF_OPEN and health.counts.calls >= spec.breaker.probes
    if probes_done or (spec.breaker.disabled and health.breaker != CLOSED):
        yield BreakerChanged(provider.name, CLOSED, "OPERATOR")
    floor = 100 if spec.adaptive.disabled else spec.adaptive.min_percent
    if health.percent < floor:
        yield _adapt(provider, floor, "OPERATOR", now_ms)


def resume(provider: Provider) -> Iterator[HealthEvent]:
    yield ProviderResumed(provider.name)
    if provider.health.breaker != CLOSED:
        yield BreakerChanged(provider.name, CLOSED, "OPERATOR")
    if provider.health.percent < 100:
        yield RateAdapted(provider.name, 100, "OPERATOR")


def _back_off(
    provider: Provider, feedback: Feedback, principal: str, now_ms: int
) -> Iterator[HealthEvent]:
    until_ms = now_ms + min(feedback.retry_after_ms or PAUSE_MS_DEFAULT, PAUSE_MS_MAX)
    if until_ms > provider.health.paused_until_ms:
        yield ProviderPaused(provider.name, until_ms, principal)
    spec, health = provider.spec(), provider.health
    adapts = spec.rates and not spec.adaptive.disabled
    if feedback.rate_limited and adapts and now_ms >= health.episode_until_ms:
        lowered = health.percent * (100 - spec.adaptive.decrease_percent) // 100
        percent = max(spec.adaptive.min_percent, lowered)
        # Tokens granted before the cut can still be spent, and their 429s say nothing new.
        yield _adapt(provider, percent, "RATE_LIMITED", now_ms, until_ms + throttle.SPEND_MS)


def _adapt(
    provider: Provider, percent: int, cause: str, now_ms: int, episode_until_ms: int = 0
) -> RateAdapted:
    next_ms = max(now_ms, provider.health.paused_until_ms) + provider.spec().adaptive.interval_ms
    return RateAdapted(
        provider.name, percent, cause, next_ms if percent < 100 else 0, episode_until_ms
    )
