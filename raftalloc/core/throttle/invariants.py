"""Consistency checks for the throttling state."""

from __future__ import annotations

from collections.abc import Iterator

from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.throttle import HALF_OPEN, OPEN, add_costs
from raftalloc.core.state.throttle import Provider, Throttle


def check_throttle(throttle: Throttle) -> Iterator[str]:
    """Yield one message per violated invariant."""
    configured = 0
    for name, provider in throttle.providers.items():
        configured += sum(bool(limit.spec.rates) for limit in provider.limits.values())
        for check in (_check_holds, _check_limits, _check_health):
            yield from (f"rate limit {name}: {problem}" for problem in check(provider))
    if configured != throttle.limit_count:
        yield f"{configured} rate limits are configured, but {throttle.limit_count} are counted"
    first = min((timer for timer in throttle.timers() if timer[0]), default=None)
    if throttle.deadlines.first() != first:
        yield f"the rate limit timer {first} is not scheduled"


def _check_holds(provider: Provider) -> Iterator[str]:
    sums: dict[str, Vector] = {}
    for record in provider.holders.values():
        for scope in record.scopes if record.held else ():
            sums[scope] = add_costs(sums.get(scope, ()), record.held)
    totals = {scope: limit.held for scope, limit in provider.limits.items() if limit.held}
    if sums != totals:
        yield f"the holds sum to {sums}, but the limits record {totals}"
    if provider.claimants != {key: each for key, each in provider.holders.items() if each.claim}:
        yield "the index of claimants is out of date"


def _check_limits(provider: Provider) -> Iterator[str]:
    for scope, limit in provider.limits.items():
        if any(bucket.tokens > bucket.burst for bucket in limit.buckets):
            yield f"scope {scope!r} is above its burst"
        if len(limit.leases) > limit.leased_spec.fallback_clients:
            yield f"scope {scope!r} has more fallback leases than shares"
        if bool(limit.spec.rates) == bool(limit.sweep_ms):
            yield f"scope {scope!r} must be either configured or due for a sweep"


def _check_health(provider: Provider) -> Iterator[str]:
    health = provider.health
    if not provider.spec().adaptive.min_percent <= health.percent <= 100:
        yield f"the rate of {health.percent}% is out of bounds"
    if (health.percent < 100) != bool(health.increase_ms):
        yield "the recovery timer does not match the rate"
    if (health.breaker == OPEN) != bool(health.open_until_ms):
        yield "the breaker's timer does not match its state"
    if any(health.breaker != HALF_OPEN or each not in provider.holders for each in health.probers):
        yield "a probe has outlived its holder or the half-open state"
