"""Compute a limit's token buckets at a given time.

A bucket's level refills at its rate up to its burst. One token is `Bucket.scale` units of level,
chosen so that the level gains exactly `rate` per millisecond.

Refill is lazy, so an idle limit writes nothing. A bucket's rate and burst are not fixed: they
depend on the configuration, the set-aside that is leased to clients for outages (`fallback`), an
AIMD cut after 429 responses (`health`) and the allocations. So each read builds the buckets afresh,
and gives each its stored level plus the refill since then. There are five kinds:

    configured  the operator's rates for a provider, quota or agent
    allocation  the request rate granted to one allocation
    capacity    the provider's registered rate, for the calls under all allocations together
    unreserved  the provider's request rate less that of all allocations, for the other callers
    slowed      after 429s, a pace (`pace`), and for a model a percentage of the provider's rates

Changing a configuration never adds tokens to an existing bucket. For example, a limit of 100 per
minute has 20 tokens left when it is raised to 1,000. It still has 20, but refills ten times as
fast. A removed bucket is retired: it is kept until it is full, so that restoring it gains nothing.

Granted tokens stay in the level as a hold until their use is charged. The exception is a hold's
prepaid part, which the client asked to have charged on admission. A concurrency limit is a bucket
of the dimension `SLOTS`, in which each running call is held.
"""

from collections.abc import Iterable
from typing import Final

from raftalloc.core.model.quantities import DURATION_MS_MAX, Vector
from raftalloc.core.model.throttling.throttle import (
    ALLOCATION_PREFIX,
    CAPACITY_SCOPE,
    COPY_PREFIXES,
    COST_MAX,
    NO_LIMIT_SPEC,
    PROVIDER_SCOPE,
    REQUESTS,
    SLOTS,
    SLOWED_PREFIXES,
    UNRESERVED_SCOPE,
    Circuit,
    LimitSpec,
    add_costs,
    configured_scope,
    cost_dimension,
    subtract_costs,
)
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.buckets import MILLI, RETIRED_MAX, Bucket, Limit
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.core.throttle import fallback
from raftalloc.core.throttle.grants import MINUTE_MS, granted_rates, registered_rate, reserved_rate

_SHARE_PREFIXES: Final = (ALLOCATION_PREFIX, CAPACITY_SCOPE, UNRESERVED_SCOPE)
"""The limits among which the holder of a rate moves; see `held_rates`."""


def current_limit(state: State, provider: Provider, scope: str, now_ms: int) -> Limit:
    """Return a scope's state, refilled up to `now_ms`."""
    limit = provider.limits.get(scope)
    if limit is None:  # A derived limit or a copy is stored only once it is used.
        limit = reconfigure(provider, Limit(scope, updated_ms=now_ms), provider.spec(scope))
    elif provider.copies and scope not in provider.configured:
        limit = stored_limit(provider, scope)
    if limit.spec.rates:
        return _refill_configured(provider, limit, now_ms)
    if scope == UNRESERVED_SCOPE:
        buckets = _unreserved_buckets(state, provider, limit, now_ms)
        return limit._replace(updated_ms=now_ms, buckets=buckets)
    if scope.startswith(ALLOCATION_PREFIX):
        allocation_id = int(scope.removeprefix(ALLOCATION_PREFIX))
        granted = granted_rates(state, allocation_id).get(provider.name, 0)
        return _refill(limit, _allocation_buckets(provider, granted), now_ms)
    if scope == CAPACITY_SCOPE:
        # A supplier can shrink below what it has granted. The cap keeps the level within 64 bits.
        registered = min(registered_rate(state, provider.name), COST_MAX)
        capacity = max(registered, reserved_rate(state, provider.name))
        return _refill(limit, _allocation_buckets(provider, capacity), now_ms)
    if scope.startswith(SLOWED_PREFIXES):
        return _refill(limit, _slowed_buckets(provider, Circuit.from_label(scope)), now_ms)
    return _refill_configured(provider, limit, now_ms)  # It was deleted.


def stored_limit(provider: Provider, scope: str) -> Limit:
    """Return a stored limit as of its last use or change."""
    limit = provider.limits[scope]
    if scope in provider.configured:
        return limit
    return with_changes(provider, limit)


def with_changes(provider: Provider, limit: Limit) -> Limit:
    """Apply the changes of configuration that the record of a copy has missed."""
    if not limit.scope.startswith(COPY_PREFIXES):
        return limit
    copies = provider.copies[configured_scope(limit.scope)]
    if not copies.is_outdated(limit.scope):
        return limit
    limit = copies.read(limit)
    return _refill_configured(provider, limit, copies.repeated_ms) if copies.repeated_ms else limit


def _refill_configured(provider: Provider, limit: Limit, now_ms: int) -> Limit:
    if _is_as_configured(provider, limit):
        buckets = [_carry_over(bucket, limit, now_ms) for bucket in limit.buckets]
        # Every token request gets here, and the constructor is faster than `_replace`.
        fields_after_buckets = limit[4:]
        return Limit(limit.scope, limit.spec, now_ms, tuple(buckets), *fields_after_buckets)
    if limit.leased_spec.rates and limit.leased_spec != limit.spec:
        # Leases from an earlier configuration may still reduce the rate. Refill up to the end of the
        # last one first, which drops them, so that only the time after it gets the restored rate.
        end_ms = max((until_ms for _, until_ms in limit.leases), default=limit.updated_ms)
        limit = _refill(limit, _configured_buckets(provider, limit), min(end_ms, now_ms))
    return _refill(limit, _configured_buckets(provider, limit), now_ms)


def _is_as_configured(provider: Provider, limit: Limit) -> bool:
    """Return whether `_refill` would rebuild the same buckets, so that only their levels change."""
    spec = limit.spec
    # The rate is reduced by a set-aside, present or still leased, or by an AIMD cut.
    is_reduced = spec.fallback_percent or limit.leased_spec.rates or provider.health.percent < 100
    # A limit without rates is deleted or derived.
    if is_reduced or limit.retired or not spec.rates:
        return False
    # The stored buckets may still reflect a reduction that has ended.
    for rate, bucket in zip(spec.rates, limit.buckets, strict=True):
        if (
            bucket.rate != rate.amount * MILLI
            or bucket.burst != rate.burst
            or (rate.dimension == SLOTS and not bucket.is_full)
        ):
            return False
    return True


def _refill(limit: Limit, rebuilt: list[Bucket], now_ms: int) -> Limit:
    """Give a limit its rebuilt buckets as of `now_ms`, and drop its full retired buckets and ended leases."""
    elapsed_ms = now_ms - limit.updated_ms
    buckets = tuple(_carry_over(bucket, limit, now_ms) for bucket in rebuilt)
    retired = [
        bucket.with_level(bucket.level + bucket.rate * elapsed_ms) for bucket in limit.retired
    ]
    leases = tuple((lessee, until_ms) for lessee, until_ms in limit.leases if until_ms > now_ms)
    return limit._replace(
        updated_ms=now_ms,
        buckets=buckets,
        retired=tuple(bucket for bucket in retired if not bucket.is_full),
        leases=leases,
        leased_spec=limit.leased_spec if leases else NO_LIMIT_SPEC,
    )


def _carry_over(bucket: Bucket, limit: Limit, now_ms: int) -> Bucket:
    """Give a rebuilt bucket its stored level plus the refill since then, unless it is new."""
    if bucket.dimension == SLOTS:  # A concurrency bucket is never charged, so it is always full.
        return bucket
    for stored in limit.buckets:
        if stored.period_ms == bucket.period_ms and stored.dimension == bucket.dimension:
            return bucket.with_level(stored.level + bucket.rate * (now_ms - limit.updated_ms))
    return bucket


def reconfigure(provider: Provider, limit: Limit, spec: LimitSpec) -> Limit:
    """Change an up-to-date limit's configuration without adding tokens.

    A bucket with the same dimension and period keeps its level. A new one takes the lowest balance of
    the removed buckets of its dimension, as when 100 per minute becomes 6,000 per hour. Otherwise it
    starts full.
    """
    limit = limit._replace(spec=spec)
    old = {_key(bucket): bucket for bucket in (*limit.retired, *limit.buckets)}
    pairs = [(new, old.pop(_key(new), None)) for new in _configured_buckets(provider, limit)]
    # What remains in `old` has no successor. It matters only while it is partly used or held.
    removed = [bucket for bucket in old.values() if not bucket.is_full or limit.held_in(bucket)]
    buckets = []
    for new, predecessor in pairs:
        if predecessor:
            buckets.append(new.with_level(predecessor.level))
        else:
            replaced = [bucket.tokens for bucket in removed if bucket.dimension == new.dimension]
            buckets.append(new.with_tokens(min(replaced, default=new.burst)))
    # A retired bucket sees no settlements, so it is charged for the current holds now, unless it was
    # retired, and so charged, earlier.
    retired = tuple(
        bucket.charge(limit.held_in(bucket)) if bucket in limit.buckets else bucket
        for bucket in removed
    )
    return limit._replace(buckets=tuple(buckets), retired=retired[-RETIRED_MAX:])


def occupied(record: RateDrawn | None) -> Vector:
    """Return a holder's part of `Limit.held`: its token hold less the prepaid part, and its running calls."""
    if record is None:
        return ()
    if not (record.prepaid or record.running):
        return record.held
    slots = ((SLOTS, record.running),) if record.running else ()
    return add_costs(subtract_costs(record.held, record.prepaid), slots)


def settle_hold(
    limit: Limit, old: RateDrawn | None, new: RateDrawn | None, charged: Vector
) -> Limit:
    """Replace the token hold of `old` with that of `new`, and subtract `charged` from the levels.

    `old` and `new` are one holder's successive records, or None if it has no hold on this limit. A
    prepaid part has already left the levels, so the old one is refunded and the new one is taken.
    """
    held = add_costs(subtract_costs(limit.held, occupied(old)), occupied(new))
    old_prepaid = old.prepaid if old else ()
    new_prepaid = new.prepaid if new else ()
    if not charged and old_prepaid == new_prepaid:
        return limit._replace(held=held)
    debit = dict(add_costs(charged, new_prepaid))
    credit = dict(old_prepaid)
    buckets = tuple(
        bucket.charge(debit.get(bucket.dimension, 0) - credit.get(bucket.dimension, 0))
        for bucket in limit.buckets
    )
    prepaid = add_costs(subtract_costs(limit.prepaid, old_prepaid), new_prepaid)
    return limit._replace(held=held, buckets=buckets, prepaid=prepaid)


def renew_hold(limit: Limit, previous: RateDrawn | None, record: RateDrawn) -> Limit:
    """Replace a holder's previous record with its next one, on a limit that applies to the next."""
    if previous and limit.scope in previous.scopes:
        return settle_hold(limit, previous, record, record.charged)
    is_limiter = record.sequence != 0
    holds_rate = record.held_rate or (previous is not None and previous.held_rate)
    has_changed_share = holds_rate and limit.scope.startswith(_SHARE_PREFIXES)
    if previous and is_limiter and (has_changed_share or limit.scope.startswith(SLOWED_PREFIXES)):
        # Its earlier grant came from another share or predates the cut, so no part of it counts here.
        kept = dict(subtract_costs(record.held, record.granted))
        buckets = tuple(bucket.charge(-kept.get(bucket.dimension, 0)) for bucket in limit.buckets)
        return settle_hold(limit._replace(buckets=buckets), None, record, ())
    return settle_hold(limit, None, record, record.charged)


def lower_levels(limit: Limit, remaining: Vector, age_ms: int) -> Limit:
    """Cap what is available at what the provider had left `age_ms` ago, plus the refill since."""
    left = dict(remaining)

    def lower(bucket: Bucket) -> Bucket:
        # The provider's figure is not applied to buckets with longer periods, such as daily ones.
        if bucket.period_ms > MINUTE_MS or bucket.dimension not in left:
            return bucket
        # Held tokens are part of the level but not available, so they come on top.
        tokens = left[bucket.dimension] + limit.held_in(bucket)
        reported_level = tokens * bucket.scale + bucket.rate * age_ms
        return bucket.with_level(min(bucket.level, reported_level))

    return limit._replace(buckets=tuple(map(lower, limit.buckets)))


def earliest_ms(limits: Iterable[Limit], cost: Vector) -> int:
    """Return the shortest possible wait for `cost`: with all holds refunded, and at the full rate."""
    amounts = dict(cost)
    longest = 0
    for limit in limits:
        if limit.scope == UNRESERVED_SCOPE or limit.scope.startswith(SLOWED_PREFIXES):
            continue  # It grows whenever an allocation ends, or the lowered rate recovers.
        prepaid = dict(limit.prepaid)
        full_rates = {
            (rate.dimension, rate.period_ms): rate.amount * MILLI for rate in limit.spec.rates
        }
        for bucket in limit.buckets:
            if amount := amounts.get(bucket.dimension):
                fastest = bucket._replace(rate=full_rates.get(_key(bucket), bucket.rate))
                # Prepaid tokens return to the level if they go unused.
                needed = amount - prepaid.get(bucket.dimension, 0)
                longest = max(longest, fastest.wait_ms(needed))
    return min(longest, DURATION_MS_MAX)


def max_cost(limit: Limit) -> dict[str, int]:
    """Return the largest admissible cost in each limited dimension, ignoring temporary cuts.

    The unreserved limit has no configured rates, so it bounds nothing: it grows when allocations end.
    """
    if limit.scope.startswith(ALLOCATION_PREFIX):
        return {bucket.dimension: bucket.burst for bucket in limit.buckets}
    largest: dict[str, int] = {}
    for rate in limit.spec.rates:
        burst = rate.burst - fallback.set_aside(limit.spec, rate).burst
        dimension = cost_dimension(rate.dimension)
        largest[dimension] = min(burst, largest.get(dimension, burst))
    return largest


def refill_ms(limits: Iterable[Limit]) -> int:
    """Return the shortest time in which a bucket refills its burst, up to a minute.

    Clients pace their token requests by it, since a full bucket loses its refill until use is reported.
    """
    shortest_ms = MINUTE_MS
    for limit in limits:
        # An allocation or unreserved bucket has its burst rounded down, so it would seem to refill
        # sooner than the provider's. One more token makes up for that.
        extra_tokens = 0 if limit.spec.rates else 1
        for bucket in limit.buckets:
            if bucket.burst and bucket.dimension != SLOTS:
                full_level = (bucket.burst + extra_tokens) * bucket.scale
                fill_ms = -(-full_level // max(bucket.rate, 1))  # Rounded up.
                shortest_ms = min(shortest_ms, fill_ms)
    return shortest_ms


def _key(bucket: Bucket) -> tuple[str, int]:
    return bucket.dimension, bucket.period_ms


def _configured_buckets(provider: Provider, limit: Limit) -> list[Bucket]:
    """Build full buckets from the configuration, less the fallback set-aside and any AIMD cut."""
    # AIMD cuts only the provider's own limit, and only its rate.
    percent = provider.health.percent if limit.scope == PROVIDER_SCOPE else 100
    buckets = []
    for rate in limit.spec.rates:
        # Shares that were leased under an earlier configuration may still be in use.
        configured = fallback.set_aside(limit.spec, rate)
        leased = fallback.set_aside(limit.leased_spec, rate)
        aside_refill = max(configured.refill, leased.refill)
        aside_burst = max(configured.burst, leased.burst)
        # The rate stays positive, because waits and shares are divided by it.
        refill = max(1, (rate.amount * MILLI - aside_refill) * percent // 100)
        burst = max(0, rate.burst - aside_burst)
        buckets.append(Bucket(rate.dimension, rate.period_ms, refill, burst).with_tokens(burst))
    return buckets


def _slowed_buckets(provider: Provider, circuit: Circuit) -> list[Bucket]:
    """Build the buckets that 429s impose on an account or a model. A pace replaces its request rates."""
    buckets = _model_buckets(provider, circuit) if circuit.model and not circuit.quota else []
    pace = provider.health_of(circuit).pace
    if not pace:
        return buckets
    # One second's calls. A burst of one could not refill while its token is held.
    burst = max(2, pace // 60)
    paced = Bucket(REQUESTS, MINUTE_MS, pace * MILLI, burst).with_tokens(burst)
    return [paced, *(bucket for bucket in buckets if bucket.dimension != REQUESTS)]


def is_pace(provider: Provider, scope: str, bucket: Bucket) -> bool:
    """Return whether a bucket of the limit `scope` enforces a pace."""
    is_slowed = bucket.dimension == REQUESTS and scope.startswith(SLOWED_PREFIXES)
    return is_slowed and provider.health_of(Circuit.from_label(scope)).pace > 0


def _model_buckets(provider: Provider, circuit: Circuit) -> list[Bucket]:
    """Build the provider's buckets at a model's lowered rate."""
    whole = provider.limits.get(PROVIDER_SCOPE) or Limit(PROVIDER_SCOPE)
    percent = provider.health_of(circuit).percent
    return [
        bucket._replace(rate=max(1, bucket.rate * percent // 100))
        for bucket in _configured_buckets(provider, whole)
        if bucket.dimension != SLOTS
    ]


def _unreserved_buckets(
    state: State, provider: Provider, limit: Limit, now_ms: int
) -> tuple[Bucket, ...]:
    """Build the provider's request buckets, less the allocations' share of rate and burst."""
    reserved = reserved_rate(state, provider.name)
    buckets = []
    for whole in current_limit(state, provider, PROVIDER_SCOPE, now_ms).buckets:
        if whole.dimension == REQUESTS:
            # `reserved` is per minute, and a bucket's rate is per period.
            rate = max(0, (whole.rate * MINUTE_MS - reserved * whole.period_ms) // MINUTE_MS)
            # The burst shrinks in the same proportion as the rate.
            burst = max(1, whole.burst * rate // whole.rate) if rate else 0
            # A new bucket starts with what remains once the allocations have their full burst.
            reserved_burst = whole.burst - burst
            tokens = max(0, whole.tokens - reserved_burst)
            part = Bucket(REQUESTS, whole.period_ms, rate, burst).with_tokens(tokens)
            part = _carry_over(part, limit, now_ms)
            # Credit above the provider's level would be paid out of the allocations' refill.
            buckets.append(part.with_level(min(part.level, max(0, whole.level))))
    return tuple(buckets)


def _allocation_buckets(provider: Provider, granted: int) -> list[Bucket]:
    """Build the bucket of one allocation, or of all, for a rate in thousandths of a request per minute.

    Its burst is its proportional share of the provider's, up to a minute of its rate. Without a
    request limit on the provider, it is one second of its rate.
    """
    if not granted:
        return []
    # A span is the time in which one of the provider's request buckets refills its burst.
    spans_ms = [
        min(MINUTE_MS, rate.burst * rate.period_ms // rate.amount)
        for rate in provider.spec().rates
        if rate.dimension == REQUESTS
    ]
    # A burst of one cannot refill while its token is held, so use two from 10 requests a minute up.
    smallest = 2 if granted >= 10 * MILLI else 1
    span_ms = min(spans_ms, default=1_000)
    burst = max(smallest, granted * span_ms // (MINUTE_MS * MILLI))
    return [Bucket(REQUESTS, MINUTE_MS, granted, burst).with_tokens(burst)]
