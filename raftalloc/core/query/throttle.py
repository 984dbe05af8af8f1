"""Read rate limits, and explain why a caller is throttled."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.accounting.billing import BUDGET_HELD
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import (
    WHOLE_PROVIDER,
    AcquirePermit,
    Caller,
    Circuit,
    Throttled,
    describe_limit,
)
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.buckets import Limit
from raftalloc.core.state.throttle.limits import HEALTHY, Health, Provider
from raftalloc.core.throttle import health
from raftalloc.core.throttle.agent_buckets import find_full_limits
from raftalloc.core.throttle.billing import FundedCalls
from raftalloc.core.throttle.buckets import current_limit
from raftalloc.core.throttle.callers import check_cost, find_route, provider_name
from raftalloc.core.throttle.circuits import Membership, quota_chain
from raftalloc.core.throttle.copies import most_used
from raftalloc.core.throttle.fair_queue import FairQueue
from raftalloc.core.throttle.grants import reserved_rate
from raftalloc.core.throttle.held_rates import choose_route
from raftalloc.core.throttle.tallies import is_succeeding

_MESSAGES: Final = {
    throttle.RATE: "rate limit {limit} has too few {dimension} left",
    throttle.CONCURRENCY: "rate limit {limit} already has its maximum of calls in flight",
    throttle.QUEUED: "the {dimension} left on rate limit {limit} are kept for callers ahead in line",
    throttle.RESERVED: (
        "the remaining {dimension} of {name} are reserved for allocations or fallback shares"
    ),
    throttle.PAUSED: "{limit} is paused because it returned a 429 or Retry-After",
    # The SDK wrapper and the proxy recognize a running probe by "is half-open after".
    throttle.BREAKER_OPEN: "the circuit breaker for {limit} is {breaker} after repeated failures",
    throttle.BILLING: (
        "{limit} is blocked by the billing error {error!r}; "
        "fix the account, then wait up to a minute or run `raftalloc limit resume {name}`"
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
    stopped: list[tuple[Circuit, Health]]
    rejects_new_agents: bool


@dataclass(frozen=True, slots=True)
class Explanation:
    """The decision that a new call would get, and the configured limits that apply to it."""

    name: str
    throttled: Throttled | None
    limits: list[LimitStatus]


@dataclass(frozen=True, slots=True)
class ProviderSample:
    """One provider's gauge values. `lowest_percent` also covers its models and separate accounts."""

    name: str
    percent: int
    breaker_open: bool
    blocked: bool
    waiters: int
    lowest_percent: int = 100


def sample_providers(state: State) -> tuple[ProviderSample, ...]:
    return tuple(
        ProviderSample(
            name,
            provider.health.percent,
            any(
                each.breaker != throttle.CLOSED
                for each in (provider.health, *provider.circuits.values())
            ),
            any(each.billing_error for each in (provider.health, *provider.circuits.values())),
            len(provider.waiters(state.now_ms)),
            _lowest_percent(provider),
        )
        for name, provider in state.throttle.providers.items()
    )


def _lowest_percent(provider: Provider) -> int:
    """Count a breaker or block as 0 only if it stops all teams."""
    lowest = 100
    for circuit, found in ((WHOLE_PROVIDER, provider.health), *provider.circuits.items()):
        if not circuit.quota and (found.billing_error or found.breaker != throttle.CLOSED):
            return 0
        lowest = min(lowest, found.percent)
    return lowest


def limit_statuses(
    state: State,
    name: str,
    now_ms: int,
    scopes: tuple[str, ...] | None = None,
    is_visible: Callable[[Circuit], bool] | None = None,
    *,
    with_copies: bool = True,
) -> list[LimitStatus]:
    """Return a provider's configured limits among `scopes`, or all of them.

    With `with_copies`, a limit has the levels of the tenant or agent that has used its copy most.
    """
    provider = state.throttle.provider(name)
    waiters: dict[str, int] = {}
    for record in work.counted(provider.waiters(now_ms), 1):
        for scope in record.scopes:
            listed = throttle.configured_scope(scope) if with_copies else scope
            waiters[listed] = waiters.get(listed, 0) + 1
    stopped: dict[str, list[tuple[Circuit, Health]]] = {}
    for circuit, found in work.counted(provider.circuits.items(), 5):
        is_restricted = found.is_stopped(now_ms) or found.percent < 100
        if is_restricted and (is_visible is None or is_visible(circuit)):
            quotas = quota_chain(state, circuit.quota) if circuit.quota else ()
            for scope in (
                throttle.PROVIDER_SCOPE,
                throttle.AGENT_PREFIX + circuit.agent,
                *(throttle.QUOTA_PREFIX + each for each in quotas),
                *(throttle.EACH_AGENT_PREFIX + each for each in quotas),
            ):
                stopped.setdefault(scope, []).append((circuit, found))
    read_limit = most_used if with_copies else current_limit
    if scopes is None:
        scopes = tuple(sorted(provider.configured))
    each_agent_scopes = [each for each in scopes if each.startswith(throttle.EACH_AGENT_PREFIX)]
    full_scopes = dict.fromkeys(find_full_limits(state, provider, each_agent_scopes))

    def status(scope: str) -> LimitStatus:
        configured = throttle.configured_scope(scope)
        return LimitStatus(
            name,
            read_limit(state, provider, scope, now_ms)._replace(scope=configured),
            _health_under(provider, configured, stopped.get(configured, []), now_ms),
            reserved_rate(state, name) if scope == throttle.PROVIDER_SCOPE else 0,
            waiters.get(scope, 0),
            stopped.get(configured, []),
            scope in full_scopes,
        )

    return [status(scope) for scope in scopes if provider.spec(scope).rates]


def _health_under(
    provider: Provider, scope: str, stopped: list[tuple[Circuit, Health]], now_ms: int
) -> Health:
    """Combine the stops that bind all callers of a limit, or every breaker while no call succeeds."""
    total = HEALTHY if provider.spec(scope).own_account else provider.health
    is_down = not is_succeeding(provider, WHOLE_PROVIDER, now_ms)
    for circuit, found in stopped:
        binds_all = scope == (circuit._replace(quota="") if circuit.agent else circuit).label
        if binds_all:
            total = total._replace(
                billing_error=found.billing_error or total.billing_error,
                paused_until_ms=max(found.paused_until_ms, total.paused_until_ms),
            )
        if (
            (binds_all or is_down)
            and found.breaker != throttle.CLOSED
            and total.breaker != throttle.OPEN
        ):
            total = total._replace(breaker=found.breaker, open_until_ms=found.open_until_ms)
    return total


def explain(
    state: State,
    caller: Caller,
    cost: Vector,
    principal: str,
    now_ms: int,
    is_visible: Callable[[Circuit], bool] | None = None,
) -> Explanation | Rejection:
    """Decide a new call without taking tokens."""
    name = provider_name(state, caller)
    route = find_route(state, name, caller, principal)
    if isinstance(route, Rejection):
        return route
    call = AcquirePermit(caller, "", cost)
    route = choose_route(state, route, call, principal, now_ms)
    limits = route.limits(state, now_ms)
    funded = FundedCalls(state, route, call, principal, now_ms)
    if rejection := check_cost(name, limits, cost) or funded.rejection:
        return rejection
    throttled = (
        health.check(Membership(state, route, principal), "", now_ms, may_probe=True)
        or funded.blocked
        or FairQueue(state, route, limits, "", now_ms, principal=principal)
        .take(cost, cost, wait=False)
        .throttled
    )
    statuses = limit_statuses(state, name, now_ms, route.scopes, is_visible, with_copies=False)
    return Explanation(name, throttled, statuses)


def describe(state: State, name: str, throttled: Throttled) -> str:
    """Explain a reason in one sentence."""
    if throttled.reason == BUDGET_HELD:
        quota = throttled.scope.removeprefix(throttle.QUOTA_PREFIX)
        return (
            f"the rest of a {throttled.dimension} budget of quota {quota} is held for other calls"
        )
    provider = state.throttle.provider(name)
    is_model = throttled.scope.startswith(throttle.MODEL_PREFIX)
    names_circuit = throttled.scope.startswith(throttle.SLOWED_PREFIXES) or not throttled.dimension
    status = provider.health_of(
        Circuit.from_label(throttled.scope) if names_circuit else WHOLE_PROVIDER
    )
    message = _MESSAGES[throttled.reason].format(
        name=name,
        limit=describe_limit(name, throttled.scope),
        dimension=throttled.dimension.replace("_", " "),
        breaker="half-open" if status.breaker == throttle.HALF_OPEN else "open",
        error=status.billing_error,
    )
    if throttled.dimension and status.percent < 100:
        owner = "model" if is_model else "provider"
        rate = f"{status.pace} calls a minute" if status.pace else f"{status.percent}%"
        return f"{message}; 429s have lowered the {owner}'s rate to {rate}"
    return message
