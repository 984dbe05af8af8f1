"""Apply rate limiting events."""

from dataclasses import replace

from raftalloc.core.evolve import circuits
from raftalloc.core.evolve.team_shares import update_teams
from raftalloc.core.model.throttling import throttle_events as events
from raftalloc.core.model.throttling.throttle import (
    HOLD_MS,
    NO_LIMIT_SPEC,
    PROVIDER_SCOPE,
    UNRESERVED_SCOPE,
    WHOLE_PROVIDER,
    LimitSpec,
    add_costs,
    is_caller_scope,
    subtract_costs,
)
from raftalloc.core.state.deadlines import RateTimerType
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.buckets import Limit
from raftalloc.core.state.throttle.limits import Provider, join_subject
from raftalloc.core.throttle import fallback, pace, tallies
from raftalloc.core.throttle.buckets import (
    current_limit,
    lower_levels,
    reconfigure,
    renew_hold,
    settle_hold,
)
from raftalloc.core.throttle.callers import ALLOCATION_RANK
from raftalloc.core.throttle.copies import reconfigure_copies
from raftalloc.core.throttle.grants import MINUTE_MS
from raftalloc.core.throttle.timers import SWEEP_MS


def apply_throttle_event(state: State, event: events.ThrottleEvent) -> None:
    provider = state.throttle.providers[event.name] = state.throttle.provider(event.name)
    match event:
        case events.RateDrawn():
            _apply_holder_record(state, provider, event)
        case events.HoldExpired():
            _apply_expired(state, provider, event)
        case events.RateLimitSet():
            _configure(state, provider, event.scope, event.spec)
        case events.RateLimitDeleted():
            _configure(state, provider, event.scope, NO_LIMIT_SPEC)
        case events.RateLimitSwept():
            _apply_swept(state, provider, event)
        case events.ClaimDropped():
            _drop_earmark(state, provider, event.holder)
        case events.CircuitRemoved():
            del provider.circuits[events.circuit_of(event)]
        case events.LevelsLowered():
            limit = _load(state, provider, event.scope)
            _store(state, provider, lower_levels(limit, event.remaining, event.age_ms))
        case _:
            _apply_health_event(state, provider, event)
    # An allocation can return to a provider without limits, and must still find it blocked.
    if not (
        provider.limits or provider.holders or provider.circuits or provider.health.billing_error
    ):
        del state.throttle.providers[event.name]


def _load(state: State, provider: Provider, scope: str) -> Limit:
    return current_limit(state, provider, scope, state.now_ms)


def _store(state: State, provider: Provider, limit: Limit) -> None:
    provider.put_limit(limit)
    if not limit.is_configured and not limit.sweep_ms:
        _schedule_sweep(state, provider, limit.scope, state.now_ms + SWEEP_MS)


def _schedule_sweep(state: State, provider: Provider, scope: str, at_ms: int) -> None:
    provider.limits[scope] = provider.limits[scope]._replace(sweep_ms=at_ms)
    state.throttle.schedule(at_ms, RateTimerType.SWEEP, join_subject(provider.name, scope))


def _apply_swept(state: State, provider: Provider, event: events.RateLimitSwept) -> None:
    if event.next_ms:
        _schedule_sweep(state, provider, event.scope, event.next_ms)
    else:
        provider.remove_limit(event.scope)
    if is_caller_scope(event.scope):
        # Only later calls would remove the other records of the agents that have gone.
        tallies.drop_stale(provider, state.now_ms)
        pace.drop_stale(provider, state.now_ms)
        state.meters.release_memory()
        provider.release_memory()


def _configure(state: State, provider: Provider, scope: str, spec: LimitSpec) -> None:
    limit = _load(state, provider, scope)
    state.throttle.limit_count += bool(spec.rates) - bool(limit.spec.rates)
    _store(state, provider, reconfigure(provider, limit, spec)._replace(sweep_ms=0))
    provider.index_spec(provider.limits[scope])
    if scope in provider.copies:
        reconfigure_copies(state, provider, scope, spec)


def _apply_holder_record(state: State, provider: Provider, event: events.RateDrawn) -> None:
    is_reserved = event.rank == ALLOCATION_RANK and PROVIDER_SCOPE in event.scopes
    if is_reserved and UNRESERVED_SCOPE not in provider.limits:
        # Split the burst first, or the allocation's use would count against the other callers.
        _store(state, provider, _load(state, provider, UNRESERVED_SCOPE))
    previous = provider.holders.get(event.holder)
    released = [scope for scope in previous.scopes if scope not in event.scopes] if previous else []
    for scope in event.scopes:
        limit = renew_hold(_load(state, provider, scope), previous, event)
        _store(state, provider, _update_lease(limit, event))
    for scope in released:
        # This limit no longer applies and will see no settlement, so it charges the kept part too.
        charged = add_costs(event.charged, subtract_costs(event.held, event.granted))
        limit = settle_hold(_load(state, provider, scope), previous, None, charged)
        _store(state, provider, limit)
    state.throttle.put_holder(event)
    update_teams(state, provider, previous, event, is_request=True)
    if state.rules.observed_pace:
        pace.count_calls(provider, previous, event, state.now_ms)
    provider.clock = max(provider.clock, event.clock)
    if previous and previous.probe and not event.probe:
        circuits.end_probe(provider, event.holder)
    elif event.probe and event.granted:
        circuits.start_probe(state, provider, event)
    subject = join_subject(event.name, event.holder)
    state.throttle.schedule(event.expires_ms, RateTimerType.HOLD, subject)


def _apply_expired(state: State, provider: Provider, event: events.HoldExpired) -> None:
    record = provider.pop_holder(event.holder)
    update_teams(state, provider, record, None, is_request=False)
    state.throttle.budget_queues.update(record, None)
    state.meters.on_holder_gone((event.name, event.holder), state.now_ms)
    for scope in record.scopes if record.held or record.running else ():
        limit = _load(state, provider, scope)
        limit = settle_hold(limit, record, None, event.charged)
        _store(state, provider, limit)
    if record.probe:
        circuits.end_probe(provider, event.holder)


def _drop_earmark(state: State, provider: Provider, holder: str) -> None:
    """Keep the record for a while, so that a holder that was only slow regains its place."""
    record = provider.holders[holder]
    expires_ms = min(record.expires_ms, state.now_ms + HOLD_MS)
    dropped = replace(
        record, expires_ms=expires_ms, claim=(), claim_depth=0, sleeps_for=(), awaited_budget=""
    )
    state.throttle.put_holder(dropped)
    update_teams(state, provider, record, dropped, is_request=False)
    state.throttle.schedule(expires_ms, RateTimerType.HOLD, join_subject(provider.name, holder))


def _update_lease(limit: Limit, event: events.RateDrawn) -> Limit:
    key = fallback.lessee(event)
    if event.fallback_until_ms and limit.spec.rates:
        leases = {**dict(limit.leases), key: event.fallback_until_ms}
        return limit._replace(leases=tuple(leases.items()), leased_spec=limit.spec)
    if limit.leases and not event.keeps_fallback:
        return limit._replace(leases=tuple(lease for lease in limit.leases if lease[0] != key))
    return limit


def _apply_health_event(state: State, provider: Provider, event: events.HealthEvent) -> None:
    if isinstance(event, events.RateAdapted):
        circuit = events.circuit_of(event)
        scopes = [PROVIDER_SCOPE] if circuit == WHOLE_PROVIDER else []
        if circuit.model or provider.health_of(circuit).base_rate:
            scopes.append(circuit.slowed_scope)
        for scope in scopes:  # Refill at the old rate up to now.
            limit = _load(state, provider, scope)
            _store(state, provider, _drain(limit) if event.episode_until_ms else limit)
    elif isinstance(event, events.ProviderPaused) and PROVIDER_SCOPE not in provider.limits:
        # An empty limit keeps the provider, and its sweep removes both after the pause.
        _store(state, provider, _load(state, provider, PROVIDER_SCOPE))
    circuits.apply_health_event(state, provider, event)


def _drain(limit: Limit) -> Limit:
    """Drop the saved burst, which would hide a rate cut. Hourly and daily allowances are kept."""
    buckets = tuple(
        bucket.with_tokens(min(bucket.tokens, limit.held_in(bucket)))
        if bucket.period_ms <= MINUTE_MS
        else bucket
        for bucket in limit.buckets
    )
    return limit._replace(buckets=buckets)
