"""Build the responses of the Throttle service. `throttle_requests` defines the terms."""

from dataclasses import asdict
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import throttle_pb2 as pb
from raftalloc.core.model.rejections import NUMBER_MAX
from raftalloc.core.model.throttling import throttle
from raftalloc.core.query.throttle import describe, limit_statuses
from raftalloc.core.state.throttle.buckets import MILLI
from raftalloc.core.throttle import fallback
from raftalloc.core.throttle.buckets import max_cost, refill_ms, stored_limit
from raftalloc.core.throttle.grants import MINUTE_MS
from raftalloc.server.convert.bills import grant_to_proto
from raftalloc.server.convert.throttle_requests import parse_key

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.records import Outcome
    from raftalloc.core.model.throttling.throttle_events import RateDrawn
    from raftalloc.core.query.throttle import LimitStatus
    from raftalloc.core.state.root import State
    from raftalloc.core.state.throttle.buckets import Limit
    from raftalloc.core.state.throttle.limits import Health

REPORT_MS_MAX: Final = 4_000
REPORTS_PER_REFILL: Final = 4
STOPPED_MAX: Final = 100


def set_limit_response(
    request: pb.SetLimitRequest, outcome: Outcome, state: State
) -> pb.SetLimitResponse:
    name, scope = parse_key(request.limit)
    statuses = limit_statuses(state, name, state.now_ms, (scope,))
    status = status_to_proto(statuses[0]) if statuses else None
    return pb.SetLimitResponse(status=status, index=outcome.index)


def draw_response(
    state: State, record: RateDrawn, index: int, cluster: str = ""
) -> pb.DrawResponse:
    """Describe a token request: the tokens granted, or why none were, and the holder's timing rules."""
    provider = state.throttle.provider(record.name)
    limits = [stored_limit(provider, scope) for scope in record.scopes if scope in provider.limits]
    throttled = throttle.Throttled(
        record.reason,
        record.retry_after_ms,
        record.limiting_scope,
        record.limiting_dimension,
        record.earliest_ms,
    )
    fill_ms = refill_ms(limits)
    # A call that is too large for a held rate can still take another route.
    bounding = [limit for limit in limits if limit.spec.rates or not record.held_rate]
    response = pb.DrawResponse(
        granted=pb.Cost(**dict(record.granted)),
        spend_ms=throttle.SPEND_MS,
        hold_ms=throttle.HOLD_MS,
        throttled=throttled_to_proto(state, record.name, throttled if record.reason else None),
        fresh=record.fresh,
        billing=grant_to_proto(state, record, cluster),
        probe=record.probe and bool(record.granted),
        max_cost=_largest_cost(bounding),
        refill_ms=min(fill_ms, throttle.SPEND_MS),
        report_ms=_report_interval_ms(fill_ms),
        asleep=bool(record.sleeps_for),
        counts_running=any(limit.spec.concurrency for limit in limits),
        name=record.name,
        index=index,
    )
    if record.fallback_until_ms:
        response.fallback_ms = throttle.FALLBACK_MS
        for limit in limits:
            response.fallback.extend(map(_rate_to_proto, fallback.share(limit.leased_spec)))
    return response


def _largest_cost(limits: Sequence[Limit]) -> pb.Cost:
    """Return the largest cost of one call that all of these limits could admit."""
    largest: dict[str, int] = {}
    for limit in limits:
        for dimension, amount in max_cost(limit).items():
            largest[dimension] = min(amount, largest.get(dimension, amount))
    return pb.Cost(**largest)


def _report_interval_ms(fill_ms: int) -> int:
    """Return how long a holder may leave small amounts of use unreported.

    `fill_ms` is the time that the token buckets take to refill. If that is short, return 0, which
    tells the holder to go by `DrawResponse.refill_ms` instead.
    """
    if fill_ms <= throttle.SPEND_MS:
        return 0
    return min(fill_ms // REPORTS_PER_REFILL, REPORT_MS_MAX)


def throttled_to_proto(
    state: State, name: str, throttled: throttle.Throttled | None
) -> pb.Throttled | None:
    if throttled is None:
        return None
    scope = throttle.configured_scope(throttled.scope)
    return pb.Throttled(
        reason=throttled.reason,
        retry_after_ms=throttled.retry_after_ms,
        message=describe(state, name, throttled),
        scope=scope,
        dimension=throttled.dimension,
        earliest_ms=throttled.earliest_ms,
    )


def status_to_proto(status: LimitStatus) -> pb.RateLimitStatus:
    limit = status.limit
    message = pb.RateLimitStatus(
        limit=_limit_to_proto(status.name, limit.scope, limit.spec),
        provider=_health_to_proto(status.health, limit.updated_ms),
        stopped_count=len(status.stopped),
        rejects_new_agents=status.rejects_new_agents,
        waiters=status.waiters,
        fallback_leases=len(limit.leases),
    )
    # A provider's errors can stop single quotas, agents or models, each with its own health.
    for (quota, agent, model), health in status.stopped[:STOPPED_MAX]:
        message.stopped.add(
            quota=quota,
            agent_id=agent,
            model=model,
            status=_health_to_proto(health, limit.updated_ms),
        )
    for rate, bucket in zip(limit.spec.rates, limit.buckets, strict=True):
        if rate.dimension == throttle.SLOTS:  # The concurrency limit.
            message.in_flight = limit.held_in(bucket)
            continue
        # Allocations of `api_quota` reserve thousandths of a request per minute.
        reserved = status.reserved if rate.dimension == throttle.REQUESTS else 0
        reserved_per_period = reserved * rate.period_ms // (MINUTE_MS * MILLI)
        # Held tokens are granted to a holder but not yet charged, so `tokens` still includes them.
        message.buckets.add(
            rate=_rate_to_proto(rate),
            available=bucket.tokens - limit.held_in(bucket),
            held=limit.held_in(bucket),
            effective_amount=bucket.rate // MILLI,
            reserved_amount=min(reserved_per_period, NUMBER_MAX),
        )
    return message


def _health_to_proto(health: Health, now_ms: int) -> pb.ProviderStatus:
    return pb.ProviderStatus(
        breaker=health.breaker,
        open_until_ms=health.open_until_ms,
        rate_percent=health.percent,
        pace=health.pace,
        paused_until_ms=health.paused_until_ms if health.paused_until_ms > now_ms else 0,
        billing_error=health.billing_error,
    )


def _limit_to_proto(name: str, scope: str, spec: throttle.LimitSpec) -> pb.RateLimit:
    message = pb.RateLimit(
        name=name,
        rates=[_rate_to_proto(rate) for rate in spec.rates if rate.dimension != throttle.SLOTS],
        concurrency=spec.concurrency,
        own_account=spec.own_account,
        nested=spec.nested or None,
        fallback_percent=spec.fallback_percent,
        fallback_clients=spec.fallback_clients,
    )
    if quota := throttle.quota_of(scope):
        message.quota = quota
        message.each_agent = scope.startswith(throttle.EACH_AGENT_PREFIX)
    elif scope.startswith(throttle.AGENT_PREFIX):
        message.agent_id = scope.removeprefix(throttle.AGENT_PREFIX)
    else:  # Only the limit of a whole provider has these policies.
        message.breaker.CopyFrom(pb.BreakerPolicy(**asdict(spec.breaker)))
        message.adaptive.CopyFrom(pb.AdaptivePolicy(**asdict(spec.adaptive)))
    return message


def _rate_to_proto(rate: throttle.Rate) -> pb.BucketRate:
    return pb.BucketRate(
        dimension=rate.dimension, amount=rate.amount, period_ms=rate.period_ms, burst=rate.burst
    )
