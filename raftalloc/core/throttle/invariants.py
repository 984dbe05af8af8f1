"""Check the throttling state against itself: totals, indexes and timers.

`state.throttle.limits` describes the fields that are compared here.
"""

from collections.abc import Iterator

from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.throttling.throttle import (
    COPY_PREFIXES,
    HALF_OPEN,
    OPEN,
    add_costs,
    configured_scope,
)
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.budget_queues import BudgetQueues
from raftalloc.core.state.throttle.limits import Provider, Throttle
from raftalloc.core.state.throttle.sleepers import Sleepers
from raftalloc.core.state.throttle.teams import restore_trees, save_trees
from raftalloc.core.throttle.buckets import occupied, stored_limit
from raftalloc.core.throttle.grants import build_index


def check_throttle(throttle: Throttle) -> Iterator[str]:
    """Yield one message per violated invariant."""
    configured = 0
    budget_queues = BudgetQueues()
    for name, provider in throttle.providers.items():
        configured += sum(limit.is_configured for limit in provider.limits.values())
        for check in (_check_holds, _check_teams, _check_limits, _check_health):
            yield from (f"rate limit {name}: {problem}" for problem in check(provider))
        for record in provider.holders.values():
            budget_queues.update(None, record)
    if budget_queues != throttle.budget_queues:
        yield "the index of waiters for budgets is out of date"
    if configured != throttle.limit_count:
        yield f"{configured} rate limits are configured, but {throttle.limit_count} are counted"
    # `timers` recomputes every deadline from the records, with 0 for an unset one. The earliest must
    # be at the top of the heap.
    set_timers = ((at_ms, kind, subject) for at_ms, kind, subject in throttle.timers() if at_ms)
    first = min(set_timers, default=None)
    if throttle.deadlines.first() != first:
        yield f"the rate limit timer {first} is not scheduled"


def check_rate_holders(state: State) -> Iterator[str]:
    index = state.throttle.rate_holders
    if index is not None and index != build_index(state):
        yield "the index of the holders of rates is out of date"


def _check_holds(provider: Provider) -> Iterator[str]:
    """Recompute each scope's held and prepaid totals, and the indexes of waiters, from the holders."""
    recomputed: dict[str, tuple[Vector, Vector]] = {}
    sleepers = Sleepers()
    for record in provider.holders.values():
        # `occupied` is the hold without its prepaid part, plus a slot for each running call.
        if record.held or record.running:
            for scope in record.scopes:
                held, prepaid = recomputed.get(scope, ((), ()))
                held = add_costs(held, occupied(record))
                prepaid = add_costs(prepaid, record.prepaid)
                recomputed[scope] = held, prepaid
        # A waiting holder either sleeps until it is woken, or polls. Each sort has its own index.
        if record.sleeps_for:
            sleepers.add(record)
    totals = {
        scope: (limit.held, limit.prepaid)
        for scope, limit in provider.limits.items()
        if limit.held or limit.prepaid
    }
    if recomputed != totals:
        yield f"the holds sum to {recomputed}, but the limits record {totals}"
    if provider.sleepers != sleepers:
        yield "the index of sleepers is out of date"
    polling = (
        record for record in provider.holders.values() if record.claim and not record.sleeps_for
    )
    if provider.pollers != {record.holder: record for record in polling}:
        yield "the index of pollers is out of date"


def _check_teams(provider: Provider) -> Iterator[str]:
    if provider.trees != restore_trees(save_trees(provider.trees), provider.holders.values()):
        yield "the index of teams is out of date"
    for tree in provider.trees.values():
        if not all(team.holders for team in tree.teams.values()):
            yield f"a team has outlived its holders in scope {tree.scope!r}"


def _check_limits(provider: Provider) -> Iterator[str]:
    indexed = sorted(scope for copies in provider.copies.values() for scope in copies)
    if indexed != sorted(scope for scope in provider.limits if scope.startswith(COPY_PREFIXES)):
        yield "the index of copies is out of date"
    for scope in provider.limits:
        limit = stored_limit(provider, scope)
        if (scope in provider.configured) != limit.is_configured:
            yield f"the index of configured limits is wrong for scope {scope!r}"
        if any(bucket.tokens > bucket.burst for bucket in limit.buckets):
            yield f"scope {scope!r} is above its burst"
        # `leased_spec` is the configuration under which the leases were issued.
        if len(limit.leases) > limit.leased_spec.fallback_clients:
            yield f"scope {scope!r} has more fallback leases than shares"
        if limit.spec != provider.spec(configured_scope(scope)):
            yield f"scope {scope!r} differs from the limit that it copies"
        if (scope in provider.separate_accounts) != (
            limit.is_configured and limit.spec.own_account
        ):
            yield f"the index of separate accounts is wrong for scope {scope!r}"
        has_removal_timer = bool(limit.sweep_ms)
        if limit.is_configured == has_removal_timer:
            yield f"scope {scope!r} must be either configured or due for a sweep"


def _check_health(provider: Provider) -> Iterator[str]:
    """Check that the rate is in bounds, and that timers and probes exist only in their own states."""
    for circuit_health in (provider.health, *provider.circuits.values()):
        if not provider.spec().adaptive.min_percent <= circuit_health.percent <= 100:
            yield f"the rate of {circuit_health.percent}% is out of bounds"
        if (circuit_health.percent < 100) != bool(circuit_health.increase_ms):
            yield "the recovery timer does not match the rate"
        if circuit_health.base_rate and not (circuit_health.pace and circuit_health.increase_ms):
            yield "a pace admits nothing, or would never end"
        if (circuit_health.breaker == OPEN) != bool(circuit_health.open_until_ms):
            yield "the breaker's timer does not match its state"
        # Probes test a half-open breaker, or a block or long pause, which sets `probe_ms`.
        is_probed = circuit_health.breaker == HALF_OPEN or circuit_health.probe_ms
        probers = circuit_health.probers
        has_lost_holder = any(holder not in provider.holders for holder in probers)
        if has_lost_holder or (probers and not is_probed):
            yield "a probe has outlived its holder or the state that it probes"
