"""Expire token holds, advance breakers and AIMD, and remove limits that no longer matter."""

from __future__ import annotations

from collections.abc import Generator
from typing import Final, assert_never

from raftalloc.core.model.throttle import DAY_MS, PROVIDER_SCOPE, UNRESERVED_SCOPE
from raftalloc.core.model.throttle_events import HoldExpired, RateLimitSwept, ThrottleEvent
from raftalloc.core.state.deadlines import RateTimerType
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Provider, parse_circuit, split_subject
from raftalloc.core.throttle import health
from raftalloc.core.throttle.buckets import current_limit
from raftalloc.core.throttle.grants import reserved_rate

SWEEP_MS: Final = 60_000
FIRED_MAX: Final = 256
"""Maximum timers per log entry. Firing one late never admits an extra call."""


def fire_due(state: State) -> Generator[ThrottleEvent, None, None]:
    for _ in range(FIRED_MAX):
        timer = state.throttle.deadlines.due(state.now_ms)
        if timer is None:
            return
        _, timer_type, subject = timer
        yield fire(state, timer_type, str(subject))


def fire(state: State, timer_type: int, subject: str) -> ThrottleEvent:
    """Return the event for a due timer. Its subject names a provider and a holder, scope or circuit."""
    name, key = split_subject(subject)
    provider = state.throttle.providers[name]
    match RateTimerType(timer_type):
        case RateTimerType.HOLD:
            holder = provider.holders[key]
            return HoldExpired(
                name, key, holder.held, holder.agent_type, holder.workflow, holder.metered
            )
        case RateTimerType.SWEEP:
            return _sweep(state, provider, key)
        case RateTimerType.HEALTH:
            return health.on_deadline(provider, parse_circuit(key), state.now_ms)
        case unknown:
            assert_never(unknown)


def _sweep(state: State, provider: Provider, scope: str) -> RateLimitSwept:
    """Remove a limit that is not configured once it is full and unused, or else schedule another check.

    Such a limit was deleted, derived from allocations, or copied for a tenant. It would come back with
    full buckets, so removing it any earlier would add tokens.
    """
    limit = current_limit(state, provider, scope, state.now_ms)
    buckets = (*limit.buckets, *limit.retired)
    wait_ms = max((bucket.wait_ms(bucket.burst) for bucket in buckets), default=0)
    if scope == PROVIDER_SCOPE:
        wait_ms = max(wait_ms, provider.health.paused_until_ms - state.now_ms)
    in_use = scope == UNRESERVED_SCOPE and provider.holders and reserved_rate(state, provider.name)
    if not (wait_ms or limit.held or limit.prepaid or limit.leases or in_use):
        return RateLimitSwept(provider.name, scope)
    next_sweep_ms = state.now_ms + min(SWEEP_MS + wait_ms, DAY_MS)
    return RateLimitSwept(provider.name, scope, next_sweep_ms)
