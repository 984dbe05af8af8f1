"""Expire token holds, advance breakers and AIMD, and remove limits that no longer matter.

There are three types of timer:

    HOLD    a holder did not renew in time, so it is removed and charged for all that it held
    SWEEP   a limit that is not configured is checked for removal
    HEALTH  a circuit's breaker, rate or record is due to change (see `health.on_deadline`)
"""

from collections.abc import Generator
from typing import Final, assert_never

from raftalloc.core.model.throttling.throttle import (
    DAY_MS,
    PROVIDER_SCOPE,
    UNRESERVED_SCOPE,
    is_caller_scope,
)
from raftalloc.core.model.throttling.throttle_events import (
    HoldExpired,
    RateLimitSwept,
    ThrottleEvent,
)
from raftalloc.core.state.deadlines import RateTimerType
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Provider, parse_circuit, split_subject
from raftalloc.core.throttle import agent_buckets, health
from raftalloc.core.throttle.buckets import current_limit, stored_limit
from raftalloc.core.throttle.grants import reserved_rate

SWEEP_MS: Final = 60_000
"""The minimum time between two checks of a limit for removal."""
FIRED_MAX: Final = 256
"""Maximum timers per log entry. Firing one late never admits an extra call."""


def fire_due(state: State) -> Generator[ThrottleEvent]:
    """Yield an event for each due timer. The caller must apply it, which clears or moves that timer."""
    for _ in range(FIRED_MAX):
        timer = state.throttle.deadlines.due(state.now_ms)
        if timer is None:
            return
        _, timer_type, subject = timer
        yield fire(state, timer_type, str(subject))


def fire(state: State, timer_type: int, subject: str) -> ThrottleEvent:
    """Return the event for a due timer. Its subject names a provider and a holder, scope or circuit."""
    name, key = split_subject(subject)  # `key` is the holder, scope or circuit.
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

    Such a limit was deleted, derived from allocations, or copied. It would come back with
    full buckets, so removing it any earlier would add tokens. A configured limit never gets here,
    because `evolve.throttle` sets this timer only on the others, and clears it on configuration.

    The event covers both results: a `next_ms` of 0 removes the limit, and any other keeps it.
    """
    limit = current_limit(state, provider, scope, state.now_ms)
    # Retired buckets were dropped from the configuration, and must refill too in case they return.
    buckets = (*limit.buckets, *limit.retired)
    wait_ms = max((bucket.wait_ms(bucket.burst) for bucket in buckets), default=0)
    if scope == PROVIDER_SCOPE:
        # Removing the last limit can remove the provider, and its pause would be lost with it.
        wait_ms = max(wait_ms, provider.health.paused_until_ms - state.now_ms)
    # The unreserved limit is the rate that allocations leave to other callers. Keep it while any
    # allocation has a rate and anyone requests tokens.
    in_use = scope == UNRESERVED_SCOPE and provider.holders and reserved_rate(state, provider.name)
    # Held tokens may yet be charged, prepaid ones refunded, and leased fallback shares spent.
    if wait_ms or limit.held or limit.prepaid or limit.leases or in_use:
        return RateLimitSwept(provider.name, scope, state.now_ms + min(SWEEP_MS + wait_ms, DAY_MS))
    if is_caller_scope(scope):
        idle_at_ms = stored_limit(provider, scope).updated_ms + agent_buckets.idle_ms(provider)
        if idle_at_ms > state.now_ms:
            # Round up to a second, so that many agents share the log entry that removes them.
            return RateLimitSwept(provider.name, scope, idle_at_ms + -idle_at_ms % 1_000)
    return RateLimitSwept(provider.name, scope, next_ms=0)
