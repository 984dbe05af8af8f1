"""Apply feedback without the rule `contained_errors`, which replaces this with `containment`."""

from collections.abc import Iterator

from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import (
    CLOSED,
    OPEN,
    WHOLE_PROVIDER,
    Feedback,
)
from raftalloc.core.model.throttling.throttle_events import (
    BreakerChanged,
    CallsReported,
    HealthEvent,
    ProviderBlocked,
    ProviderPaused,
)
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.throttle.health import count_probe_success, pause_ms
from raftalloc.core.throttle.rules5 import cut_rate


def report(
    provider: Provider, feedback: Feedback, principal: str, now_ms: int
) -> Iterator[HealthEvent]:
    """Apply outcomes to the whole provider."""
    if feedback.billing_error and not provider.health.billing_error:
        yield ProviderBlocked(provider.name, feedback.billing_error, principal)
    if feedback.rate_limited or feedback.retry_after_ms:
        until_ms = now_ms + pause_ms(feedback)
        if until_ms > provider.health.paused_until_ms:
            yield ProviderPaused(provider.name, until_ms, principal)
        if feedback.rate_limited:
            yield from cut_rate(provider, WHOLE_PROVIDER, until_ms, now_ms)
    policy = provider.spec().breaker
    is_counting = provider.health.breaker == CLOSED and not policy.disabled
    if is_counting and (feedback.successes or feedback.failures):
        yield CallsReported(provider.name, feedback.successes, feedback.failures)
        if provider.health.counts.is_failing(policy.failure_percent, policy.minimum_calls):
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
