"""Read rate limits, and explain why a caller is throttled."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftalloc.core.model import throttle
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttle import Caller, Throttled, describe_limit
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle import Health, Limit
from raftalloc.core.throttle import health
from raftalloc.core.throttle.buckets import current_limit
from raftalloc.core.throttle.callers import check_cost, find_route, provider_name
from raftalloc.core.throttle.fair_queue import Line
from raftalloc.core.throttle.grants import reserved_rate

_MESSAGES: Final = {
    throttle.RATE: "rate limit {limit} has too few {dimension} left",
    throttle.QUEUED: "the {dimension} left on rate limit {limit} are kept for callers ahead in line",
    throttle.RESERVED: (
        "the remaining {dimension} of {name} are reserved for allocations or fallback shares"
    ),
    throttle.PAUSED: "{name} is paused because it returned a 429 or Retry-After",
    throttle.BREAKER_OPEN: "the circuit breaker for {name} is {breaker} after repeated failures",
    throttle.BILLING: (
        "{name} is blocked by the billing error {error!r}; "
        "fix the account, then run `raftalloc limit resume {name}`"
    ),
}


@dataclass(frozen=True, slots=True)
class LimitStatus:
    """A configured limit. `reserved` is in thousandths of a request per minute."""

    name: str
    limit: Limit
    health: Health
    reserved: int
    waiters: int


@dataclass(frozen=True, slots=True)
class Explanation:
    """The decision that a new call would get, and the configured limits that apply to it."""

    name: str
    throttled: Throttled | None
    limits: list[LimitStatus]


@dataclass(frozen=True, slots=True)
class ProviderSample:
    """One provider's gauge values."""

    name: str
    percent: int
    breaker_open: bool
    blocked: bool
    waiters: int


def sample_providers(state: State) -> tuple[ProviderSample, ...]:
    return tuple(
        ProviderSample(
            name,
            provider.health.percent,
            provider.health.breaker != throttle.CLOSED,
            bool(provider.health.billing_error),
            len(provider.waiters(state.now_ms)),
        )
        for name, provider in state.throttle.providers.items()
    )


def limit_statuses(
    state: State, name: str, now_ms: int, scopes: tuple[str, ...] | None = None
) -> list[LimitStatus]:
    """Return a provider's configured limits among `scopes`, or all of them."""
    provider = state.throttle.provider(name)
    waiters: dict[str, int] = {}
    for record in provider.waiters(now_ms):
        for scope in record.scopes:
            waiters[scope] = waiters.get(scope, 0) + 1
    return [
        LimitStatus(
            name,
            current_limit(state, provider, scope, now_ms),
            provider.health,
            reserved_rate(state, name) if scope == throttle.PROVIDER_SCOPE else 0,
            waiters.get(scope, 0),
        )
        for scope in (sorted(provider.limits) if scopes is None else scopes)
        if provider.spec(scope).rates
    ]


def explain(
    state: State, caller: Caller, cost: Vector, principal: str, now_ms: int
) -> Explanation | Rejection:
    """Decide a new call without taking tokens."""
    name = provider_name(state, caller)
    route = find_route(state, name, caller, principal)
    if isinstance(route, Rejection):
        return route
    limits = route.limits(state, now_ms)
    if rejection := check_cost(name, limits, cost):
        return rejection
    throttled = (
        health.check(route.provider, "", now_ms, may_probe=True)
        or Line(route, limits, "", now_ms).take(cost, cost, wait=False).throttled
    )
    return Explanation(name, throttled, limit_statuses(state, name, now_ms, route.scopes))


def describe(state: State, name: str, throttled: Throttled) -> str:
    """Explain a reason in one sentence."""
    status = state.throttle.provider(name).health
    message = _MESSAGES[throttled.reason].format(
        name=name,
        limit=describe_limit(name, throttled.scope),
        dimension=throttled.dimension.replace("_", " "),
        breaker="half-open" if status.breaker == throttle.HALF_OPEN else "open",
        error=status.billing_error,
    )
    if throttled.dimension and status.percent < 100:
        return f"{message}; 429s have lowered the provider's rate to {status.percent}%"
    return message
