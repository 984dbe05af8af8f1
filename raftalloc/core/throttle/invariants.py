"""Consistency checks for the throttling state."""

from __future__ import annotations

from collections.abc import Iterator

from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.throttle import HALF_OPEN, OPEN, add_costs, split_tenant
from raftalloc.core.state.throttle.limits import Provider, Throttle
from raftalloc.core.state.throttle.sleepers import Sleepers
from raftalloc.core.throttle.buckets import occupied


def check_throttle(throttle: Throttle) -> Iterator[str]:
    """Yield one message per violated invariant."""
    configured = 0
    for name, provider in throttle.providers.items():
        configured += sum(limit.is_configured for limit in provider.limits.values())
        for check in (_check_holds, _check_limits, _check_health):
            yield from (f"rate limit {name}: {problem}" for problem in check(provider))
    if configured != throttle.limit_count:
        yield f"{configured} rate limits are configured, but {throttle.limit_count} are counted"
    first = min((timer for timer in throttle.timers() if timer[0]), default=None)
    if throttle.deadlines.first() != first:
        yield f"the rate limit timer {first} is not scheduled"


def _check_holds(provider: Provider) -> Iterator[str]:
    sums: dict[str, tuple[Vector, Vector]] = {}
    sleepers = Sleepers()
    for record in provider.holders.values():
        for scope in record.scopes if record.held or record.running else ():
            held, prepaid = sums.get(scope, ((), ()))
            sums[scope] = add_costs(held, occupied(record)), add_costs(prepaid, record.prepaid)
        if record.sleeps_for:
            sleepers.add(record)
    totals = {
        key: (each.held, each.prepaid)
        for key, each in provider.limits.items()
        if each.held or each.prepaid
    }
    if sums != totals:
        yield f"the holds sum to {sums}, but the limits record {totals}"
    if provider.sleepers != sleepers:
        yield "the index of sleepers is out of date"
    polling = (each for each in provider.holders.values() if each.claim and not each.sleeps_for)
    if provider.claimants != {each.holder: each for each in polling}:
        yield "the index of claimants is out of date"


def _check_limits(provider: Provider) -> Iterator[str]:
    for scope, limit in provider.limits.items():
        if any(bucket.tokens > bucket.burst for bucket in limit.buckets):
            yield f"scope {scope!r} is above its burst"
        if len(limit.leases) > limit.leased_spec.fallback_clients:
            yield f"scope {scope!r} has more fallback leases than shares"
        if limit.spec != provider.spec(split_tenant(scope)[1]):
            yield f"scope {scope!r} differs from the limit that it copies"
        if limit.is_configured == bool(limit.sweep_ms):
            yield f"scope {scope!r} must be either configured or due for a sweep"


def _check_health(provider: Provider) -> Iterator[str]:
    health = provider.health
    if not provider.spec().adaptive.min_percent <= health.percent <= 100:
        yield f"the rate of {health.percent}% is out of bounds"
    if (health.percent < 100) != bool(health.increase_ms):
        yield "the recovery timer does not match the rate"
    for each in (health, *provider.circuits.values()):
        if (each.breaker == OPEN) != bool(each.open_until_ms):
            yield "the breaker's timer does not match its state"
        is_probed = each.breaker == HALF_OPEN or each.probe_ms
        if any(not is_probed or holder not in provider.holders for holder in each.probers):
            yield "a probe has outlived its holder or the state that it probes"
