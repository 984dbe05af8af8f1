"""React to a provider's responses: circuit breaker, pause, billing block and AIMD.

A circuit is stopped by a pause after a 429, by a block after a billing error, or by its breaker.
`check` tells whether a call may go. `containment` decides which circuit an error stops.

A breaker opens when too many calls fail. After `open_ms` it is half-open, and admits a few calls as
probes. It closes once enough of them have succeeded, and opens again if one fails. A probe that
takes as long as `open_ms` makes way for another, since it may hang. Its result still counts.

AIMD adapts the provider's rate to 429s. All the 429s of one *episode* cause a single cut, and the
rate never falls below `min_percent`. For example, with the defaults a 429 halves the rate. Once its
pause is over, the rate regains 10 percentage points every 5 seconds. A model's rate adapts in the same
way, as a percentage of the provider's. `pace` applies the percentage to the observed rate as well.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import (
    CLOSED,
    HALF_OPEN,
    OPEN,
    WHOLE_PROVIDER,
    Circuit,
    Feedback,
    Throttled,
)
from raftalloc.core.model.throttling.throttle_events import (
    BreakerChanged,
    CallsReported,
    CircuitRemoved,
    HealthEvent,
    ProviderResumed,
    RateAdapted,
    RateDrawn,
)
from raftalloc.core.state.throttle.limits import Health, Provider
from raftalloc.core.throttle import pace
from raftalloc.core.throttle.circuits import Membership

PAUSE_MS_DEFAULT: Final = 1_000
"""The pause after a 429 without a Retry-After."""
PAUSE_MS_MAX: Final = 3_600_000
PROBE_POLL_MS: Final = 500
"""How soon a caller asks again while it awaits the result of another's probe."""
_NO_END: Final = 0
"""The `until_ms` of a breaker that is not open."""
_SEVERITY: Final = (throttle.PAUSED, throttle.BREAKER_OPEN, throttle.BILLING)
"""Mildest first. A caller that several circuits stop is given the most severe reason."""


def check(member: Membership, holder: str, now_ms: int, *, may_probe: bool) -> Throttled | None:
    """Return the reason that the provider takes no call from this holder, if any.

    `member` has the caller's circuits. With `may_probe`, None can also mean that the call is let
    through a stop as a probe.
    """
    if member.provider.is_healthy(now_ms):
        return None
    probes_needed = member.provider.spec().breaker.probes if may_probe else 0
    stops = []
    for circuit, health in member.healths():
        others = (member.provider.holders[other] for other in health.probers if other != holder)
        other_probes = sum(has_current_probe(other, now_ms) for other in others)
        if stop := _check_circuit(health, other_probes, probes_needed, now_ms):
            stops.append(replace(stop, scope=circuit.label))
    return max(
        stops, key=lambda stop: (_SEVERITY.index(stop.reason), stop.retry_after_ms), default=None
    )


def has_current_probe(record: RateDrawn, now_ms: int) -> bool:
    """Return whether a holder runs a probe that has not expired."""
    return record.probe and not 0 < record.probe_until_ms <= now_ms


def probe_expiry_ms(member: Membership, now_ms: int) -> int:
    """Return when a probe that starts now expires, or 0 if it never does."""
    if not member.state.rules.expiring_probes:
        return 0
    tests_breaker = any(health.breaker == HALF_OPEN for _, health in member.healths())
    return now_ms + (member.provider.spec().breaker.open_ms if tests_breaker else throttle.PROBE_MS)


def _check_circuit(
    health: Health, other_probes: int, probes_needed: int, now_ms: int
) -> Throttled | None:
    """Return why one circuit stops a call, if it does.

    `probes_needed` successes close a half-open breaker. It is 0 if this call may not probe.
    """
    if not health.is_stopped(now_ms):
        return None
    # A block or a long pause admits one probe at a time, from `health.probe_ms` on. That time is 0 for
    # a short pause, which is never probed.
    is_probe = probes_needed > 0 and not other_probes and health.is_probe_due(now_ms)
    if health.billing_error and not is_probe:
        return Throttled(throttle.BILLING)
    paused_ms = health.paused_until_ms - now_ms
    if health.probe_ms:
        # The next probe may end the pause early. Once that is due, poll for its result.
        until_probe_ms = health.probe_ms - now_ms
        paused_ms = min(paused_ms, until_probe_ms if until_probe_ms > 0 else PROBE_POLL_MS)
    if health.breaker == OPEN:
        return Throttled(throttle.BREAKER_OPEN, max(1, health.open_until_ms - now_ms, paused_ms))
    if paused_ms > 0 and not is_probe:
        return Throttled(throttle.PAUSED, paused_ms)
    # While half-open, `counts.calls` is the probes that have succeeded. Admit no more than are needed.
    if health.breaker == HALF_OPEN and health.counts.calls + other_probes >= probes_needed:
        return Throttled(throttle.BREAKER_OPEN, PROBE_POLL_MS)
    return None


def count_probe_success(
    provider: Provider, circuit: Circuit = WHOLE_PROVIDER
) -> Iterator[HealthEvent]:
    """Count a successful probe of a half-open breaker, and close it after enough of them."""
    if provider.health_of(circuit).breaker == HALF_OPEN:
        yield CallsReported(provider.name, 1, 0, *circuit)  # One success, no failure.
        if provider.health_of(circuit).counts.calls >= provider.spec().breaker.probes:
            yield BreakerChanged(provider.name, CLOSED, "PROBES_SUCCEEDED", _NO_END, *circuit)


def on_deadline(provider: Provider, circuit: Circuit, now_ms: int) -> HealthEvent | CircuitRemoved:
    """Start probing an open breaker, forget an idle circuit, or step toward the full rate.

    A circuit has one timer. Unless it is the breaker's, it is the time to raise a lowered rate, or else
    to remove a circuit other than the whole provider.
    """
    health = provider.health_of(circuit)
    if 0 < health.open_until_ms <= now_ms:
        return BreakerChanged(
            provider.name, HALF_OPEN, "TIMEOUT", _NO_END, *circuit, health.opened_by
        )
    if not health.increase_ms:
        return CircuitRemoved(provider.name, *circuit)
    percent = health.percent + provider.spec().adaptive.increase_percent
    if percent >= 100 and (base_rate := pace.doubled_base(provider, circuit, now_ms)):
        event = adapt(provider, circuit, health.percent, "RECOVERY", now_ms)
        return replace(event, base_rate=base_rate)
    return adapt(provider, circuit, min(100, percent), "RECOVERY", now_ms)


def on_policy_changed(provider: Provider, now_ms: int) -> Iterator[HealthEvent]:
    """Bring the breaker and the rate within a new configuration."""
    spec = provider.spec()
    healths = [(WHOLE_PROVIDER, provider.health), *provider.circuits.items()]
    for circuit, health in healths:
        # The new policy may need fewer successful probes than there have been already.
        probes_done = health.breaker == HALF_OPEN and health.counts.calls >= spec.breaker.probes
        if probes_done or (spec.breaker.disabled and health.breaker != CLOSED):
            yield BreakerChanged(provider.name, CLOSED, "OPERATOR", _NO_END, *circuit)
    floor = 100 if spec.adaptive.disabled else spec.adaptive.min_percent
    for circuit, health in healths:
        if 0 < health.pace < pace.lowest_pace(provider, circuit):
            yield replace(adapt(provider, circuit, floor, "OPERATOR", now_ms), base_rate=0)
        elif health.percent < floor:
            yield adapt(provider, circuit, floor, "OPERATOR", now_ms)


def resume(provider: Provider, circuit: Circuit) -> Iterator[HealthEvent]:
    """Clear a circuit's block, pause, breaker and rate cut, at an operator's request."""
    yield ProviderResumed(provider.name, *circuit)
    if provider.health_of(circuit).breaker != CLOSED:
        yield BreakerChanged(provider.name, CLOSED, "OPERATOR", _NO_END, *circuit)
    if provider.health_of(circuit).percent < 100:
        yield RateAdapted(provider.name, 100, "OPERATOR", **circuit._asdict())


def pause_ms(feedback: Feedback) -> int:
    """Return the length of the pause that a 429 or Retry-After causes."""
    return min(feedback.retry_after_ms or PAUSE_MS_DEFAULT, PAUSE_MS_MAX)


def cut_observed_rate(
    provider: Provider, circuit: Circuit, caller: Circuit, until_ms: int, now_ms: int
) -> Iterator[HealthEvent]:
    """Lower an account's or a model's rate, once for an episode of 429s whose pause ends at `until_ms`."""
    if provider.spec().adaptive.disabled:
        return
    health = provider.health_of(circuit)
    if now_ms >= health.episode_until_ms:
        cut = build_cut(provider, circuit, until_ms, now_ms)
        base_rate = pace.base_after_cut(provider, circuit, cut.percent, now_ms)
        yield replace(cut, base_rate=base_rate, suspect=tuple(caller))
    elif base_rate := pace.corrected_base(provider, circuit, now_ms):
        correction = adapt(provider, circuit, health.percent, "RATE_LIMITED", now_ms)
        yield replace(correction, base_rate=base_rate)


def build_cut(provider: Provider, circuit: Circuit, until_ms: int, now_ms: int) -> RateAdapted:
    """Build the event that lowers a rate and begins an episode."""
    policy = provider.spec().adaptive
    lowered = provider.health_of(circuit).percent * (100 - policy.decrease_percent) // 100
    percent = max(policy.min_percent, lowered)
    # Tokens granted before the cut can be spent for `SPEND_MS`, and their 429s say nothing new.
    episode_until_ms = until_ms + throttle.SPEND_MS
    return adapt(provider, circuit, percent, "RATE_LIMITED", now_ms, episode_until_ms)


def adapt(
    provider: Provider,
    circuit: Circuit,
    percent: int,
    cause: str,
    now_ms: int,
    episode_until_ms: int = 0,
) -> RateAdapted:
    """Build the event that sets the rate and, below 100%, schedules an increase for after any pause."""
    next_ms = 0
    base_rate = 0
    if percent < 100:
        base_rate = provider.health_of(circuit).base_rate
        resumes_ms = max(now_ms, provider.health_of(circuit).paused_until_ms)
        next_ms = resumes_ms + provider.spec().adaptive.interval_ms
    return RateAdapted(
        provider.name,
        percent,
        cause,
        next_ms,
        episode_until_ms,
        base_rate=base_rate,
        **circuit._asdict(),
    )
